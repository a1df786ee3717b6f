//! Temporary files. They have no names, so they disappear however the command ends.

use super::local_file::LocalFile;
use super::local_file::descriptor_path;
use sdm_client::Error;
use sdm_client::transfer::Reader;
use sdm_client::transfer::read_error;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::fs::File;
use std::io;
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

/// The unit in which zeros become holes.
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// Writes a stream to a sparse file.
pub(super) fn save(name: &str, mut reader: Reader, target: &File) -> Result<(), Error> {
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

pub(super) fn save_copy(name: &str, reader: Reader) -> Result<LocalFile, Error> {
    let file = temporary_file()?;
    save(name, reader, &file)?;
    if file.metadata().is_ok_and(|saved| saved.len() == 0) {
        return Err(Error::local(Class::Invalid, Reason::EmptyFile, format!("{name} is empty")));
    }
    LocalFile::unlocked(descriptor_path(&file).as_ref())
}

/// /tmp is often in memory, and too small for a disk.
pub fn temporary_directory() -> PathBuf {
    std::env::var_os("TMPDIR").filter(|path| !path.is_empty()).map_or_else(|| "/var/tmp".into(), PathBuf::from)
}

pub fn temporary_file() -> Result<File, Error> {
    tempfile::tempfile_in(temporary_directory()).map_err(|error| unwritable(&error))
}

/// Returns the error for a temporary file that cannot be written.
pub fn unwritable(error: &io::Error) -> Error {
    let (class, reason) = match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => (Class::Exhausted, Reason::NoSpace),
        io::ErrorKind::PermissionDenied => (Class::Denied, Reason::FileNotWritable),
        _ => (Class::Precondition, Reason::FileNotWritable),
    };
    let message = format!("a temporary file in {} cannot be written: {error}", temporary_directory().display());
    Refusal::new(class, reason, message).hint("set TMPDIR to a directory with room for the disk's data").into()
}
