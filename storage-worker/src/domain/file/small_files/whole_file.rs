//! Reads and writes a domain's small files in one piece, with a size limit.

use sdm_host_io::driver::DomainDriver;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::driver::EntryPath;
use sdm_host_io::driver::OpenHow;
use sdm_host_io::driver::StorageError;
use sdm_host_io::driver::StorageErrorKind;

use crate::domain::DomainError;
use crate::domain::file::FILE_MODE;

/// Longest small file that is read: `metadata` and marks are a few hundred bytes, a mark's volumes a few KiB.
const SMALL_FILE_BYTES_MAX: u64 = 256 * 1024;

/// Reads of a file that another host replaces meanwhile. A file is replaced at most a few times in a row.
const READ_TRIES: usize = 4;

/// Writes a new file and syncs it. Its name is durable only once its directory is synced.
pub(crate) async fn write_new<D: DomainDriver>(driver: &D, path: &EntryPath, bytes: &[u8]) -> Result<(), StorageError> {
    let file = driver.open(path, OpenHow::create(FILE_MODE)).await?;
    file.write_at(bytes, 0)?;
    file.sync()
}

/// Writes a new file; the caller syncs it, and its directory.
pub(crate) async fn write_unsynced<D: DomainDriver>(
    driver: &D,
    path: &EntryPath,
    bytes: &[u8],
) -> Result<D::File, StorageError> {
    let file = driver.open(path, OpenHow::create(FILE_MODE)).await?;
    file.write_at(bytes, 0)?;
    file.begin_sync();
    Ok(file)
}

/// Replaces a file atomically. `staged` is a name in the same directory that only this function uses; a leftover file
/// there is replaced. The caller syncs the directory.
pub(crate) async fn replace<D: DomainDriver>(
    driver: &D,
    path: &EntryPath,
    staged: &EntryPath,
    bytes: &[u8],
) -> Result<(), StorageError> {
    let written = match write_new(driver, staged, bytes).await {
        Err(error) if error.is(StorageErrorKind::AlreadyExists) => {
            driver.unlink(staged).await?;
            write_new(driver, staged, bytes).await
        }
        written => written,
    };
    written?;
    driver.rename(staged, path).await
}

/// Removes a file if it exists.
pub(crate) async fn remove<D: DomainDriver>(driver: &D, path: &EntryPath) -> Result<(), StorageError> {
    match driver.unlink(path).await {
        Err(error) if error.is(StorageErrorKind::NotFound) => Ok(()),
        answer => answer,
    }
}

pub(crate) async fn read_text<D: DomainDriver>(driver: &D, path: &EntryPath) -> Result<String, DomainError> {
    read_text_up_to(driver, path, SMALL_FILE_BYTES_MAX).await
}

pub(crate) async fn read_text_up_to<D: DomainDriver>(
    driver: &D,
    path: &EntryPath,
    bytes_max: u64,
) -> Result<String, DomainError> {
    for _ in 1..READ_TRIES {
        // On NFS an open file becomes stale when another host replaces it.
        match read_whole(&driver.open(path, OpenHow::READ).await?, bytes_max) {
            Err(error) if error.is_storage(StorageErrorKind::Stale) => {}
            text => return text,
        }
    }
    read_whole(&driver.open(path, OpenHow::READ).await?, bytes_max)
}

fn read_whole<F: DomainFile>(file: &F, bytes_max: u64) -> Result<String, DomainError> {
    let corrupt = |reason: &str| DomainError::corrupt(file.entry(), reason);
    let bytes = file.stat()?.bytes;
    if bytes > bytes_max {
        return Err(corrupt("the file exceeds the size limit"));
    }
    let length = usize::try_from(bytes).map_err(|_| corrupt("the file has an invalid size"))?;
    let mut buffer = vec![0; length];
    let read = file.read_at(&mut buffer, 0)?;
    buffer.truncate(read);
    String::from_utf8(buffer).map_err(|_| corrupt("the file is not UTF-8 text"))
}
