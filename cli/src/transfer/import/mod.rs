//! Turns what a user names into the source of an import.
//!
//! - `local_file` opens a file or a block device. `download` reads a `url`, through the `proxy` for it.
//! - `checksum`, `compression`, `gzip`, `ova`: verify, decompress and extract the bytes on the way.
//! - `known_image` recognizes formats, and `input` combines all of these.
//! - `conversion` turns other formats and chains into one image. `chain` and `vmdk` decide which files it reads, and
//!   `qemu_img` runs the tool. `temporary` has the files in between.
//! - `inspection` reads an image for a dry run.

mod chain;
mod checksum;
mod compression;
mod conversion;
mod download;
mod gzip;
mod increment_base;
mod input;
mod inspection;
mod known_image;
mod local_file;
mod ova;
mod proxy;
pub mod qemu_img;
pub(super) mod temporary;
mod url;
mod vmdk;

pub use checksum::Checksum;
pub use compression::Compression;
pub use conversion::Conversion;
pub use input::Input;
pub use input::InputOptions;
pub use input::Location;
pub use inspection::Inspection;
pub use known_image::ImageFormat;
pub(super) use local_file::descriptor_path;
pub use ova::Entry;
pub use ova::Package;
pub use ova::invalid_package;

use sdm_client::Error;
use sdm_client::Refusal;
use sdm_client::transfer::Reader;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use std::io;

/// Makes a reader of a `read` function.
fn reader_of(read: impl FnMut(&mut [u8]) -> io::Result<usize> + Send + 'static) -> Reader {
    struct Function<F>(F);
    impl<F: FnMut(&mut [u8]) -> io::Result<usize>> io::Read for Function<F> {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            if buffer.is_empty() { Ok(0) } else { self.0(buffer) }
        }
    }
    Box::new(Function(read))
}

/// Wraps a refusal, so that it passes through other readers unchanged.
fn io_error(refusal: impl Into<Error>) -> io::Error {
    io::Error::other(refusal.into())
}

/// Whether a decoder's error is that of the reader below it.
fn is_from_source(error: &io::Error) -> bool {
    error.raw_os_error().is_some() || error.get_ref().is_some_and(|inner| inner.is::<Error>())
}

/// Runs blocking work on another thread, so that Ctrl-C and `--timeout` still end the command.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T, Error> + Send + 'static) -> Result<T, Error> {
    let failed = |error| Refusal::new(Class::Internal, Reason::TransferFailed, format!("the reader failed: {error}"));
    tokio::task::spawn_blocking(work).await.map_err(failed)?
}
pub use chain::qcow2_has_data_file;
pub use temporary::temporary_directory;
pub use temporary::unwritable;
