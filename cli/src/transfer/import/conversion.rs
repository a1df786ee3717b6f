//! Converts an input to one raw or qcow2 image.

use super::ImageFormat;
use super::Input;
use super::Location;
use super::blocking;
use super::chain::Chain;
use super::local_file::LocalFile;
use super::local_file::descriptor_path;
use super::qemu_img;
use super::qemu_img::Node;
use super::temporary::save;
use super::temporary::temporary_file;
use crate::output::Progress;
use crate::output::bytes_text;
use sdm_client::Error;
use sdm_client::transfer::Source;
use sdm_client::transfer::SourceFile;
use sdm_client::transfer::read_error;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::Duration;

const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// An image that is ready to be converted: a qcow2 chain to qcow2, and by default any other format to raw.
pub struct Conversion {
    /// Raw or qcow2.
    pub target: ImageFormat,
    virtual_bytes: u64,
    chain: Chain,
    image: Node,
    progress: Progress,
}

impl Conversion {
    /// Opens and checks all files of the image.
    pub async fn open(input: Input, mut progress: Progress) -> Result<Self, Error> {
        let plain_file = input.plain_file();
        let Input { format, member, origin, mut reader, .. } = input;
        qemu_img::require_installed(&origin.name, format).await?;
        let name = origin.name.clone();
        let file = match plain_file {
            Some(file) if origin.options.checksum.is_none() => file,
            Some(file) => {
                progress.state("verifying the checksum");
                blocking(move || io::copy(&mut reader, &mut io::sink()).map_err(|error| read_error(&name, error)))
                    .await?;
                file
            }
            // qemu-img needs to seek.
            None => {
                let saved = Arc::new(temporary_file()?);
                let target = Arc::clone(&saved);
                let saving = blocking(move || save(&name, reader, &target));
                show_growth(&mut progress, "saving a temporary copy", &saved, saving).await?;
                LocalFile::unlocked(descriptor_path(&saved).as_ref())?
            }
        };
        // The files beside an OVA are not part of its image.
        let is_in_package = member.is_some() || matches!(origin.location, Location::Entry(_));
        let path = if !is_in_package { origin.file.as_ref().map(|file| file.path.as_path()) } else { None };
        let mut chain = Chain::new(origin.options.clone(), path);
        let image = chain.open(&origin.name, file, format).await?;
        let virtual_bytes = image.virtual_bytes().await?;
        let is_qcow2 = format == ImageFormat::Qcow2 || origin.options.needs_qcow2(virtual_bytes);
        let target = if is_qcow2 { ImageFormat::Qcow2 } else { ImageFormat::Raw };
        Ok(Self { target, virtual_bytes, chain, image, progress })
    }

    /// Estimates the length and the allocated bytes of the result.
    pub async fn estimate(self) -> Result<(u64, u64), Error> {
        let required = self.image.measure().await?["required"].as_u64().unwrap_or(0);
        let size = if self.target == ImageFormat::Qcow2 { required } else { self.virtual_bytes };
        Ok((size, required.min(size)))
    }

    pub async fn run(mut self) -> Result<Source, Error> {
        let target = temporary_file()?;
        let path = descriptor_path(&target);
        show_growth(&mut self.progress, "converting with qemu-img", &target, self.image.convert(self.target, &path))
            .await?;
        self.chain.check_unchanged()?;
        Ok(Arc::new(SourceFile::open(path.as_ref())?).into())
    }
}

/// Shows the space that `file` takes until `work` is done.
async fn show_growth<T>(progress: &mut Progress, phase: &str, file: &File, work: impl Future<Output = T>) -> T {
    tokio::pin!(work);
    loop {
        if let Ok(result) = tokio::time::timeout(PROGRESS_INTERVAL, &mut work).await {
            return result;
        }
        let written = file.metadata().map_or(0, |metadata| metadata.blocks() * 512);
        progress.count(&format!("{phase} ({} written)", bytes_text(written)));
    }
}
