//! Opens the file of an import, and checks who else uses it and what it looks like.

use super::image_locks::in_use;
use super::known_image::HEAD_BYTES;
use super::known_image::known_image;
use sdm_client::Error;
use sdm_client::transfer::SourceFile;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_storage_worker::driver;
use std::io;
use std::os::fd::AsFd;
use std::path::Path;

/// Opens the file, and refuses `-`.
pub fn open(path: &Path) -> Result<SourceFile, Error> {
    if path != Path::new("-") {
        return SourceFile::open(path);
    }
    let message = "standard input cannot be imported: the length must be known in advance, and an interrupted transfer \
                   restarts at the first byte";
    let hint = "write it to a file first (cat > web.img), then: \
                sdm disk import web.img --name NAME --domain DOMAIN --format raw";
    Err(Refusal::new(Class::Invalid, Reason::NotAFile, message).hint(hint).into())
}

/// Takes QEMU's locks of a reader that allows no writer, until `source` is dropped. Returns the error of a file system
/// that does not support locks, which is no reason to refuse the file.
pub fn lock_against_writers(source: &SourceFile) -> Result<Option<io::Error>, Error> {
    match driver::lock_against_writers(source.as_fd()) {
        Err(error) if driver::is_lock_conflict(&error) => {
            let hint = "stop the virtual machine or program that writes the file, then import it again; \
                        --force-share imports it now, but the copy may be inconsistent";
            Err(in_use(source.path(), source.as_fd(), hint))
        }
        result => Ok(result.err()),
    }
}

/// Names the processes that use the image if one of them has it open for writing. Takes no lock.
pub fn writer(source: &SourceFile) -> Option<String> {
    driver::has_writer(source.as_fd()).unwrap_or(false).then(|| driver::holders_text(source.as_fd()))
}

/// Returns the image format that the first bytes suggest, if it is not raw. The transfer reports read errors.
pub fn looks_like(source: &SourceFile) -> Option<&'static str> {
    let mut head = [0; HEAD_BYTES];
    let read = rustix::io::pread(source, &mut head[..], 0).unwrap_or(0);
    known_image(head.get(..read).unwrap_or_default())
}
