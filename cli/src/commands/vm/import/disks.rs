//! Finds, measures and sends the data of the disks of an imported VM.

use super::iso::environment_image;
use crate::commands::ImportDisk;
use crate::commands::common::task::UploadStep;
use crate::commands::vm::ovf::Content;
use crate::commands::vm::ovf::Image;
use crate::context::Context;
use crate::output::Failure;
use crate::transfer::import::Entry;
use crate::transfer::import::ImageFormat;
use crate::transfer::import::Inspection;
use crate::transfer::import::Package;
use crate::transfer::import::invalid_package;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::text::quoted;
use sdm_proto::vm::capacity_note;
use sdm_proto::wire::v1;

/// The size of an empty disk whose descriptor declares none.
const EMPTY_BYTES: u64 = 1 << 20;

pub fn request_of(image: &Image) -> v1::ImportedDisk {
    let empty = matches!(image.content, Content::Empty);
    let size = image.capacity.unwrap_or(if empty { EMPTY_BYTES } else { 0 });
    v1::ImportedDisk {
        name: image.name.clone(),
        size,
        empty,
        seed: matches!(image.content, Content::Seed),
        ..Default::default()
    }
}

pub struct NewDisk {
    image: Image,
    /// `None` for a disk without data from the client.
    entry: Option<Entry>,
    thin: bool,
}

impl NewDisk {
    /// Finds the disk's data. Blocks.
    pub fn open(
        image: &Image,
        package: &mut Package,
        thin: bool,
        notes: &mut Vec<String>,
    ) -> Result<Self, sdm_client::Error> {
        let entry = match &image.content {
            Content::Empty | Content::Seed => None,
            Content::Environment(text) => {
                let iso = std::io::Cursor::new(environment_image(text.as_bytes()));
                Some(Entry::saved("ovf-env.iso", Box::new(iso))?)
            }
            Content::File(file) => {
                let entry = package.file(&file.href, file.chunk_size)?;
                if let Some(declared) = file.size.filter(|declared| *declared != entry.size()) {
                    let fact = format!(
                        "{} has {} bytes instead of the declared {declared}",
                        quoted(&entry.name),
                        entry.size()
                    );
                    // The sizes in edited descriptors are often stale, and an image's own structure shows a truncation.
                    let has_structure = !image.is_raw && file.chunk_size.is_none() && entry.has_signature();
                    if entry.size() < declared && !has_structure {
                        return Err(invalid_package(format!("it is truncated: {fact}")).into());
                    }
                    notes.push(fact);
                }
                Some(entry)
            }
        };
        Ok(Self { image: image.clone(), entry, thin: thin && !image.is_medium })
    }

    fn import_of(&self, entry: &Entry) -> ImportDisk {
        let format = self.image.is_raw.then_some(ImageFormat::Raw);
        let is_compressed = matches!(&self.image.content, Content::File(file) if file.is_compressed);
        ImportDisk::entry(entry.clone(), format, is_compressed, &self.image.name)
    }

    /// Puts into the request the space that the disk certainly needs. Only a conversion would show more.
    pub async fn estimate(&self, context: &Context, request: &mut v1::ImportedDisk) -> Result<(), Failure> {
        let Some(entry) = &self.entry else { return Ok(()) };
        if self.thin {
            return Ok(());
        }
        if self.import_of(entry).open_input(context).await?.format == ImageFormat::Qcow2 {
            request.file_size = entry.size();
            request.allocated_bytes = entry.size();
        } else {
            request.file_size = request.size;
        }
        Ok(())
    }

    /// Reads the data for a dry run, and puts its size into the request.
    pub async fn measure(
        &self,
        context: &Context,
        request: &mut v1::ImportedDisk,
        notes: &mut Vec<String>,
    ) -> Result<(), Failure> {
        let Some(entry) = &self.entry else { return Ok(()) };
        let options = self.import_of(entry).input_options(context)?;
        let Inspection { is_qcow2, virtual_bytes, allocated_bytes } = Inspection::of(entry.clone(), options).await?;
        notes.extend(self.image.capacity.and_then(|capacity| capacity_note(&self.image.name, virtual_bytes, capacity)));
        request.file_size = if is_qcow2 || self.thin { allocated_bytes } else { virtual_bytes.max(request.size) };
        request.allocated_bytes = allocated_bytes;
        Ok(())
    }

    pub async fn upload(&self, context: &Context, step: UploadStep) -> Result<v1::Transaction, Failure> {
        let Some(entry) = &self.entry else {
            let message = format!("the cluster asks for the data of the empty disk {}", self.image.name);
            return Err(Failure::new(Class::Internal, Reason::TaskExpectsNoData, message));
        };
        let import = self.import_of(entry);
        let import = if self.thin { import.for_guest(true) } else { import };
        import.upload(context, step).await
    }
}
