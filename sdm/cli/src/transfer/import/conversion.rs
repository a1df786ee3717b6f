//! Converts an input to one raw or qcow2 image. The temporary files have no names, so they disappear however the command
//! ends.

use super::ImageFormat;
use super::Input;
use super::blocking;
use super::chain::Chain;
use super::local_file::LocalFile;
use super::local_file::descriptor_path;
use super::qemu_img;
use super::qemu_img::Node;
use crate::output::Progress;
use crate::output::bytes_text;
use sdm_client::Error;
use sdm_client::transfer::Reader;
use sdm_client::transfer::Source;
use sdm_client::transfer::SourceFile;
use sdm_client::transfer::read_error;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::fs::File;
use std::io;
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// The unit in which zeros become holes.
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// An image that is ready to be converted: a qcow2 chain to qcow2, and any other format to raw.
pub struct Conversion {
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
        let path = if member.is_none() { origin.file.as_ref().map(|file| file.path.as_path()) } else { None };
        let mut chain = Chain::new(origin.options, path);
        let image = chain.open(&origin.name, file, format).await?;
        Ok(Self { chain, image, progress })
    }

    /// Estimates the length and the allocated bytes of the result.
    pub async fn estimate(self) -> Result<(u64, u64), Error> {
        let required = self.image.measure().await?["required"].as_u64().unwrap_or(0);
        let size = match self.image.format {
            ImageFormat::Qcow2 => required,
            _ => self.image.info().await?["virtual-size"].as_u64().unwrap_or(0),
        };
        Ok((size, required.min(size)))
    }

    pub async fn run(mut self) -> Result<Source, Error> {
        let target = temporary_file()?;
        let path = descriptor_path(&target);
        let format = if self.image.format == ImageFormat::Qcow2 { ImageFormat::Qcow2 } else { ImageFormat::Raw };
        show_growth(&mut self.progress, "converting with qemu-img", &target, self.image.convert(format, &path)).await?;
        self.chain.check_unchanged()?;
        Ok(Arc::new(SourceFile::open(path.as_ref())?).into())
    }
}

/// Writes a stream to a sparse file.
fn save(name: &str, mut reader: Reader, target: &File) -> Result<(), Error> {
    let mut block = Vec::new();
    let mut offset = 0;
    loop {
        block.clear();
        reader.by_ref().take(ZEROS.len() as u64).read_to_end(&mut block).map_err(|error| read_error(name, error))?;
        if block.is_empty() {
            return target.set_len(offset).map_err(|error| unwritable(&error));
        }
        if !ZEROS.starts_with(&block) {
            target.write_all_at(&block, offset).map_err(|error| unwritable(&error))?;
        }
        offset += block.len() as u64;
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

/// /tmp is often in memory, and too small for a disk.
fn temporary_directory() -> PathBuf {
    std::env::var_os("TMPDIR").filter(|path| !path.is_empty()).map_or_else(|| "/var/tmp".into(), PathBuf::from)
}

pub(super) fn temporary_file() -> Result<File, Error> {
    tempfile::tempfile_in(temporary_directory()).map_err(|error| unwritable(&error))
}

/// Returns the error for a temporary file that cannot be written.
pub(super) fn unwritable(error: &io::Error) -> Error {
    let (class, reason) = match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => (Class::Exhausted, Reason::NoSpace),
        io::ErrorKind::PermissionDenied => (Class::Denied, Reason::FileNotWritable),
        _ => (Class::Precondition, Reason::FileNotWritable),
    };
    let message = format!("a temporary file in {} cannot be written: {error}", temporary_directory().display());
    Refusal::new(class, reason, message).hint("set TMPDIR to a directory with room for the disk's data").into()
}
