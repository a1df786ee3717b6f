//! Resolves a drive's reference to the disk that the import creates for it.

use super::element::Element;
use super::element::parse_bytes;
use super::properties::Properties;
use crate::transfer::import::invalid_package;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::quoted;

/// A file with a larger capacity has a number of bytes beside a larger unit. That capacity is left out.
const CAPACITY_BYTES_LIMIT: u64 = 1 << 50;

/// A disk that the import creates.
#[derive(Clone)]
pub struct Image {
    pub name: String,
    pub content: Content,
    /// The size that the descriptor declares. An empty disk has one.
    pub capacity: Option<u64>,
    /// A raw disk can start with any bytes, so its format must not be detected.
    pub is_raw: bool,
    pub is_medium: bool,
}

#[derive(Clone)]
pub enum Content {
    Empty,
    File(FileReference),
    /// A CD-ROM with this text as `ovf-env.xml`.
    Environment(String),
    /// A new cloud-init seed, which a worker writes.
    Seed,
}

#[derive(Clone)]
pub struct FileReference {
    pub href: String,
    pub size: Option<u64>,
    pub chunk_size: Option<u64>,
    pub is_compressed: bool,
}

/// The `<Disk>` or `<File>` that a `HostResource` names. oVirt may name a disk by its file.
pub fn find_resource<'a>(root: Element<'a>, resource: &str) -> Option<Element<'a>> {
    if let Some(id) = resource.trim_start_matches("ovf:").trim_start_matches('/').strip_prefix("file/") {
        return root.all("Disk").find(|disk| disk.peek("fileRef") == Some(id)).or_else(|| find_file(root, id));
    }
    let is_named = |id: &str| !id.is_empty() && (id == resource || resource.ends_with(&format!("/{id}")));
    ["diskId", "fileRef"].iter().find_map(|key| root.all("Disk").find(|disk| disk.peek(key).is_some_and(is_named)))
}

fn find_file<'a>(root: Element<'a>, id: &str) -> Option<Element<'a>> {
    ["id", "href"].iter().find_map(|key| root.all("File").find(|file| file.peek(key) == Some(id)))
}

fn positive(text: &str) -> Option<u64> {
    text.parse().ok().filter(|number| *number > 0)
}

impl FileReference {
    fn read(file: Element<'_>) -> Self {
        Self {
            href: file.attribute("href").unwrap_or_default().to_owned(),
            size: file.attribute_as("size", positive),
            chunk_size: file.attribute_as("chunkSize", positive),
            is_compressed: file.attribute("compression").is_some_and(|method| method != "identity"),
        }
    }
}

impl Image {
    /// `resource` is a result of [`find_resource`], or an item that has only a size.
    pub(super) fn read<'a>(
        name: String,
        resource: Element<'a>,
        is_cdrom: bool,
        properties: &Properties<'a>,
    ) -> Result<Self, Refusal> {
        if resource.is_item() {
            let units = resource.field("AllocationUnits").unwrap_or("byte");
            let capacity = resource.field_as("VirtualQuantity", |text| parse_bytes(text, units));
            if capacity.is_none() {
                return Err(invalid_package(format!("{} has neither a disk nor a capacity", resource.label())));
            }
            return Ok(Self { name, content: Content::Empty, capacity, is_raw: false, is_medium: is_cdrom });
        }
        if resource.name() == "File" {
            let content = Content::File(FileReference::read(resource));
            return Ok(Self { name, content, capacity: None, is_raw: is_cdrom, is_medium: is_cdrom });
        }
        let id = quoted(resource.attribute("diskId").unwrap_or_default());
        if resource.attribute("parentRef").is_some() {
            return Err(invalid_package(format!("the disk {id} is a snapshot")).hint("export the VM without snapshots"));
        }
        // The import measures the data itself.
        resource.mark_attributes(&["populatedSize", "actual_size"]);
        let units = resource.attribute("capacityAllocationUnits").unwrap_or("byte");
        let limit = if resource.peek("fileRef").is_some() { CAPACITY_BYTES_LIMIT } else { u64::MAX };
        let parse = |text| parse_bytes(properties.resolve(text), units).filter(|bytes| (1..limit).contains(bytes));
        let capacity = resource.attribute_as("capacity", parse);
        // oVirt names the format and the size that the disk had in its domain, although it exports qcow2.
        let volume_format = resource.attribute("volume-format");
        let is_qcow2 = resource.attribute("format").is_some_and(|format| format.contains("qcow"));
        let content = match resource.attribute("fileRef") {
            Some(file_id) => {
                let missing = || invalid_package(format!("it lacks the file {}", quoted(file_id)));
                let mut file = FileReference::read(find_file(resource.root(), file_id).ok_or_else(missing)?);
                if volume_format.is_some() {
                    file.size = None;
                }
                Content::File(file)
            }
            None if capacity.is_some() => Content::Empty,
            None => {
                let text = quoted(resource.peek("capacity").unwrap_or_default());
                let cause =
                    format!("the empty disk {id} has the capacity {text} in {}, which is no size", quoted(units));
                return Err(invalid_package(cause).hint("if that names a property, set it with --property KEY=VALUE"));
            }
        };
        Ok(Self { name, content, capacity, is_raw: volume_format == Some("RAW") && !is_qcow2, is_medium: is_cdrom })
    }

    /// The name and the origin, for a note.
    pub(super) fn label(&self) -> String {
        match &self.content {
            Content::Empty => format!("{} (empty)", self.name),
            Content::File(file) => format!("{} (from {})", self.name, quoted(&file.href)),
            Content::Environment(_) => format!("{} (the properties)", self.name),
            Content::Seed => format!("{} (a new seed)", self.name),
        }
    }
}
