//! Chooses the file for each disk of an exported VM, and receives its data.

use crate::commands::common::submit::begin;
use crate::commands::disk::disk_of;
use crate::commands::vm::ovf::select;
use crate::context::Begun;
use crate::context::Context;
use crate::output::Failure;
use crate::output::Progress;
use crate::transfer::StagedFile;
use crate::transfer::show_transfer;
use clap::ValueEnum;
use roxmltree::Document;
use sdm_client::EventWatch;
use sdm_client::services;
use sdm_client::transfer::Hashing;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::vm::OWNER_LABEL;
use sdm_proto::wire::v1;
use sdm_vm_xml::Template;
use strum::Display;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Display)]
#[strum(serialize_all = "lowercase")]
pub enum FileFormat {
    /// Compressed, as VMware and VirtualBox expect; needs qemu-img
    Vmdk,
    /// Uncompressed, and imported by sdm without a conversion
    Qcow2,
    #[value(skip)]
    Iso,
}

pub struct DiskFile {
    pub disk: v1::Disk,
    /// Such as `disk1` or `cd1`.
    pub id: String,
    pub name: String,
    pub format: FileFormat,
    pub capacity: u64,
    /// The file's length, once it is received.
    pub size: u64,
    /// Empty for the current content.
    snapshot: String,
    read_only: bool,
}

/// The files for a definition that names its disks by their ids.
pub async fn plan(
    context: &Context,
    definition: &Document<'_>,
    stem: &str,
    snapshot: &str,
    disk_format: FileFormat,
    notes: &mut Vec<String>,
) -> Result<Vec<DiskFile>, Failure> {
    let mut drives = select(definition.root_element(), "devices/disk");
    drives.retain(|drive| drive.attribute("device") == Some("cdrom"));
    let media: Vec<_> =
        drives.iter().flat_map(|drive| select(*drive, "source")).filter_map(|source| source.attribute("sdm")).collect();
    let mut references = Template::parse(definition.input_text()).map_err(Refusal::from)?.disks();
    // The VM cannot start while a writable disk is exported, so those follow each other.
    references.sort_by_key(|reference| reference.read_only);
    let mut files = Vec::<DiskFile>::new();
    for reference in references {
        let disk = match disk_of(context, &reference.disk).await {
            Err(failure) if failure.refusal.class == Class::NotFound && !snapshot.is_empty() => {
                notes.push(format!("left out: disk {}, which the catalog no longer has", reference.disk));
                continue;
            }
            found => found?,
        };
        if reference.read_only && !snapshot.is_empty() {
            notes.push(format!("the read-only disk {} has its current content", disk.name));
        }
        if !disk.snapshots.is_empty() {
            notes.push(format!("left out: the snapshot history of disk {}", disk.name));
        }
        if disk.labels.keys().any(|key| key != OWNER_LABEL) {
            notes.push(format!("left out: the labels of disk {}", disk.name));
        }
        let snapshot = if reference.read_only { String::new() } else { snapshot.to_owned() };
        let taken = disk.snapshots.iter().find(|taken| !snapshot.is_empty() && taken.name == snapshot);
        let capacity = taken.map_or(disk.virtual_size, |taken| taken.virtual_size);
        // The name may come to mean another snapshot during the export.
        let snapshot = taken.map_or(snapshot, |taken| taken.id.clone());
        let is_medium = media.contains(&reference.disk.as_str());
        let (kind, format) = if is_medium { ("cd", FileFormat::Iso) } else { ("disk", disk_format) };
        let id = format!("{kind}{}", files.iter().filter(|file| file.format == format).count() + 1);
        let (name, read_only) = (format!("{stem}-{id}.{format}"), reference.read_only);
        files.push(DiskFile { name, disk, id, format, capacity, size: 0, snapshot, read_only });
    }
    Ok(files)
}

impl DiskFile {
    /// How the descriptor refers to it.
    pub fn reference(&self) -> String {
        let kind = if self.format == FileFormat::Iso { "file" } else { "disk" };
        format!("ovf:/{kind}/{}", self.id)
    }

    async fn request(
        &self,
        context: &Context,
        header: v1::MutationHeader,
    ) -> Result<v1::ExportDiskResponse, sdm_client::Error> {
        let format = if self.format == FileFormat::Iso { v1::DiskFormat::Raw } else { v1::DiskFormat::Qcow2 };
        let request = v1::ExportDiskRequest {
            header: Some(header),
            disk: self.disk.id.clone(),
            snapshot: self.snapshot.clone(),
            collapse: true,
            format: format.into(),
            ..Default::default()
        };
        context.cluster.call(async |link| services::disks(link).export_disk(request.clone()).await).await
    }

    pub async fn check(&self, context: &Context) -> Result<(), Failure> {
        self.request(context, v1::MutationHeader { dry_run: true, ..Default::default() }).await?;
        Ok(())
    }

    pub async fn receive(&self, context: &Context, header: v1::MutationHeader) -> Result<StagedFile, Failure> {
        let begun = Begun::Transfer { id: header.request_id.clone(), is_id_given: false };
        let txn = begin(context, &header, begun, self.request(context, header.clone())).await?.unwrap_or_default();
        let progress = show_transfer(&self.label(), "all bytes received", context.printer.format);
        let name = self.name.clone();
        let create = move |size| StagedFile::new(name, size);
        let (_, received) =
            sdm_client::transfer::export(&context.cluster, txn, create, Hashing::DigestOnly, progress).await?;
        let Some(received) = received else {
            let message =
                format!("this request has already exported disk {}, and sends its data only once", self.disk.name);
            let hint = "export again, without --request-id or with a new one";
            return Err(Refusal::new(Class::Precondition, Reason::ExportIsOver, message).hint(hint).into());
        };
        Ok(received.sink)
    }

    /// Whether the current content is exported, and may have changed after this revision of the catalog. An export locks
    /// only the disk that it reads.
    pub async fn may_have_changed(&self, context: &Context, revision: u64) -> Result<bool, Failure> {
        if !self.snapshot.is_empty() {
            return Ok(false);
        }
        let now = disk_of(context, &self.disk.id).await?;
        let leaf = |disk: &v1::Disk| disk.volumes.last().map(|volume| volume.id.clone());
        if leaf(&now) != leaf(&self.disk) || now.name != self.disk.name {
            return Ok(true);
        }
        Ok(!self.read_only && was_attached(context, &now.name, revision).await?)
    }

    /// Gives the received data its format.
    pub async fn convert(&mut self, context: &Context, mut staged: StagedFile) -> Result<StagedFile, Failure> {
        if self.format == FileFormat::Vmdk {
            let mut progress = Progress::begin(&self.label(), context.printer.format);
            progress.state("converting with qemu-img");
            staged = staged.into_vmdk().await?;
        }
        self.size = staged.size;
        Ok(staged)
    }

    fn label(&self) -> String {
        format!("export {}", self.disk.name)
    }
}

async fn was_attached(context: &Context, disk: &str, revision: u64) -> Result<bool, Failure> {
    let object = format!("disk/{disk}");
    let request = v1::WatchEventsRequest {
        since_index: Some(revision),
        kind: "attachment-made".to_owned(),
        object: object.clone(),
        once: true,
        allow_gaps: true,
        ..Default::default()
    };
    let mut watch = EventWatch::new(&context.cluster, request);
    while let Some(response) = watch.next().await? {
        if response.events.iter().any(|event| event.object == object) {
            return Ok(true);
        }
    }
    Ok(false)
}
