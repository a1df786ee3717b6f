//! Decides whether the volumes of an image that oVirt created are a complete disk.
//!
//! The qcow2 headers decide the chain and the sizes, because they are what a guest sees. A `.meta` text gives the
//! format, which is never probed.

use super::DomainError;
use super::file::Legality;
use super::file::VolumeMetadata;
use super::file::is_plain_uuid;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::driver::EntryStat;
use sdm_host_io::order::VolumeFormat;
use sdm_host_io::order::VolumeRole;
use sdm_host_io::volume::qcow2;
use sdm_host_io::volume::qcow2::Qcow2Error;
use sdm_proto::ovirt::DiskType;
use sdm_proto::ovirt::OvirtImage;
use sdm_proto::ovirt::OvirtVolume;
use uuid::Uuid;

/// The most volumes of one image. A placement cannot hold more, and a page must fit in one frame.
pub(crate) const VOLUMES_MAX: usize = 64;

/// Limits for the texts of one image, for the same reason.
const NOTES_MAX: usize = 6;
const TEXT_CHARS_MAX: usize = 200;

/// A transliteration can be several times as long as its text, and must still fit in a name.
const ASCII_NAME_CHARS_MAX: usize = 88;

/// An image as it was read.
pub(crate) struct ReadImage {
    pub image: OvirtImage,
    /// Volumes whose backing file name has the old form `../IMAGE/VOLUME`, each with its parent.
    pub old_backing_names: Vec<(Uuid, Uuid)>,
}

/// An entry of `images/` that is not a disk.
pub(crate) fn skipped(name: &str, why: &str) -> ReadImage {
    let image = OvirtImage { name: name.to_owned(), problem: Some(cut(why)), ..OvirtImage::default() };
    ReadImage { image, old_backing_names: Vec::new() }
}

fn cut(text: &str) -> String {
    text.chars().take(TEXT_CHARS_MAX).collect()
}

/// Splits a backing file name into its image, if it has one, and its volume. `None` if oVirt writes no such name.
pub(crate) fn parse_backing(name: &str) -> Option<(Option<Uuid>, Uuid)> {
    let id = |text: &str| if is_plain_uuid(text) { text.parse::<Uuid>().ok() } else { None };
    match name.strip_prefix("../").and_then(|rest| rest.split_once('/')) {
        Some((image, volume)) => Some((Some(id(image)?), id(volume)?)),
        None => Some((None, id(name)?)),
    }
}

pub(crate) struct Layer {
    pub id: Uuid,
    pub metadata: VolumeMetadata,
    pub stat: EntryStat,
    pub virtual_bytes: u64,
    pub parent: Option<Uuid>,
    /// The image in a backing file name of the old form.
    parent_image: Option<Uuid>,
    /// The parent's format according to this volume's header.
    parent_format: Option<String>,
    pub problem: Option<String>,
    /// The parent's id as the header has it.
    pub named_parent: Option<Uuid>,
    dirty: bool,
}

impl Layer {
    /// `original` undoes the replacement of an id. The inner error says why the volume is half made.
    pub fn read(
        id: Uuid,
        metadata: VolumeMetadata,
        file: &dyn DomainFile,
        original: impl Fn(Uuid) -> Uuid,
    ) -> Result<Result<Self, String>, DomainError> {
        let stat = file.stat()?;
        let parent = metadata.parent;
        let mut layer = Layer {
            id,
            metadata,
            stat,
            virtual_bytes: stat.bytes,
            parent,
            parent_image: None,
            parent_format: None,
            problem: None,
            named_parent: None,
            dirty: false,
        };
        if layer.metadata.format == VolumeFormat::Raw {
            layer.parent = None;
        } else {
            let read = qcow2::read_foreign_header(file)
                .and_then(|header| qcow2::read_backing_format(file, &header).map(|format| (header, format)));
            match read {
                Ok((header, format)) => {
                    layer.parent_format = format;
                    layer.virtual_bytes = header.virtual_bytes;
                    layer.dirty = header.dirty;
                    match header.backing.as_deref().map(|name| parse_backing(name).ok_or(name)) {
                        None => layer.parent = None,
                        Some(Ok((image, volume))) => {
                            layer.parent_image = image;
                            layer.named_parent = Some(volume);
                            layer.parent = Some(original(volume));
                        }
                        Some(Err(name)) => layer.problem = Some(format!("has the backing file {name:?}")),
                    }
                }
                Err(Qcow2Error::Storage(error)) => return Err(error.into()),
                Err(error) => {
                    layer.virtual_bytes = layer.metadata.virtual_bytes;
                    layer.problem = Some(format!("is damaged: {error}"));
                }
            }
        }
        if layer.parent != parent {
            layer.problem = Some("has another parent than its .meta file says, as during a merge".to_owned());
        }
        Ok(if layer.virtual_bytes == 0 { Err("its file is empty".to_owned()) } else { Ok(layer) })
    }
}

/// `chain` is that of `layers`, and `is_shared` says whether its top volume is a template's.
pub(crate) fn assess(
    image: Uuid,
    layers: &[Layer],
    chain: &[&Layer],
    is_shared: bool,
    mut problems: Vec<String>,
    notes: Vec<String>,
) -> ReadImage {
    let template = is_shared && chain.len() == 1;
    if let Some(top) = chain.last().filter(|top| !template && (is_shared || top.metadata.role != VolumeRole::Leaf)) {
        problems.push(format!("its top volume {} is not a leaf", top.id));
    }
    let outside = layers.iter().filter(|layer| chain.iter().all(|member| member.id != layer.id));
    problems.extend(outside.map(|layer| {
        format!("volume {} is not in its chain, as during a merge or the preview of a snapshot", layer.id)
    }));
    describe(image, chain, template, problems, notes)
}

/// The chain under the volume that a guest would use, base first.
pub(crate) fn chain_of(layers: &[Layer]) -> Result<Vec<&Layer>, String> {
    let tops = layers.iter().filter(|layer| layers.iter().all(|child| child.parent != Some(layer.id)));
    let rank = |layer: &&Layer| {
        let metadata = &layer.metadata;
        (metadata.legality == Legality::Legal, metadata.role == VolumeRole::Leaf, metadata.created_at_s)
    };
    let mut chain: Vec<&Layer> = tops.max_by_key(rank).into_iter().collect();
    while chain.len() <= layers.len()
        && let Some(parent) = chain.last().and_then(|layer| layer.parent)
    {
        let found = layers.iter().find(|layer| layer.id == parent);
        chain.push(found.ok_or_else(|| format!("volume {parent} is missing from its chain"))?);
    }
    if chain.len() > layers.len() || chain.is_empty() != layers.is_empty() {
        return Err("the parents of its volumes form a cycle".to_owned());
    }
    chain.reverse();
    Ok(chain)
}

/// Why QEMU may read a volume's parent in another format than sdm does. A guest can write a qcow2 header into a raw
/// volume, and that header can name any file of the host.
fn format_problem(layer: &Layer, parent: &Layer) -> Option<String> {
    match (layer.parent_format.as_deref(), parent.metadata.format) {
        (Some("raw"), VolumeFormat::Raw) | (Some("qcow2") | None, VolumeFormat::Qcow2) => None,
        (None, VolumeFormat::Raw) => Some("does not state that its backing file is raw".to_owned()),
        (Some(format), _) => {
            Some(format!("has the backing format {format:?}, which contradicts its parent's .meta file"))
        }
    }
}

fn describe(
    id: Uuid,
    chain: &[&Layer],
    template: bool,
    mut problems: Vec<String>,
    mut notes: Vec<String>,
) -> ReadImage {
    let mut image = OvirtImage { name: id.to_string(), template, ..OvirtImage::default() };
    let mut old_backing_names = Vec::new();
    let mut lower = None::<&Layer>;
    for (at, layer) in chain.iter().enumerate() {
        let volume = layer.id;
        let metadata = &layer.metadata;
        let is_linked = metadata.role == VolumeRole::Shared || layer.stat.links > 1;
        let is_shared = is_linked && at + 1 < chain.len() && metadata.image != id;
        let problem = layer.problem.clone().or_else(|| format_problem(layer, lower?));
        problems.extend(problem.map(|problem| format!("volume {volume} {problem}")));
        if let Some((named, parent)) = layer.parent_image.zip(lower) {
            if named == id || named == parent.metadata.image {
                old_backing_names.push((volume, parent.id));
                notes.push(format!("the backing file name of volume {volume} loses its directory"));
            } else {
                problems.push(format!("volume {volume} has its backing file in image {named}"));
            }
        }
        if metadata.virtual_bytes != layer.virtual_bytes {
            image.stale_metadata = true;
            let stated = metadata.virtual_bytes;
            let found = layer.virtual_bytes;
            notes.push(format!("volume {volume} has {found} bytes, but its .meta file says {stated}"));
        }
        if layer.dirty {
            notes.push(format!("volume {volume} was not closed; its data is intact"));
        }
        if !is_shared {
            image.disk_type = DiskType::from_code(&metadata.disk_type);
            // oVirt often leaves the description of a new leaf empty.
            if !metadata.disk_name.is_empty() || (image.alias.is_empty() && !metadata.disk_description.is_empty()) {
                image.alias.clone_from(&metadata.disk_name);
                image.description.clone_from(&metadata.disk_description);
            }
        }
        image.chain.push(OvirtVolume {
            id: volume,
            owner: if is_shared { metadata.image } else { id },
            qcow2: metadata.format == VolumeFormat::Qcow2,
            virtual_size: layer.virtual_bytes,
            file_size: layer.stat.bytes,
            allocated_bytes: layer.stat.allocated_bytes,
            preallocated: metadata.preallocated,
            illegal: metadata.legality == Legality::Illegal,
            created_unix_s: metadata.created_at_s,
        });
        lower = Some(layer);
    }
    let label = if image.alias.is_empty() { &image.description } else { &image.alias };
    if !label.is_ascii() {
        image.ascii_name = deunicode::deunicode_with_tofu(label, " ").chars().take(ASCII_NAME_CHARS_MAX).collect();
    }
    image.problem = problems.first().map(|problem| cut(problem));
    image.notes = problems.iter().skip(1).chain(&notes).take(NOTES_MAX).map(|note| cut(note)).collect();
    ReadImage { image, old_backing_names }
}
