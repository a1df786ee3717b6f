//! Stores a placement's stamps as further names of its mark, which take no block and no inode.

use crate::domain::DomainError;
use crate::domain::error::Optional;
use crate::domain::file::formats::names::MARK;
use sdm_host_io::driver::DomainDriver;
use sdm_host_io::driver::EntryPath;
use sdm_host_io::driver::StorageErrorKind;
use sdm_proto::stamp::Stamp;

pub(crate) async fn read_stamps<D: DomainDriver>(driver: &D, directory: &EntryPath) -> Result<Vec<Stamp>, DomainError> {
    let entries = driver.list(directory).await.optional()?.unwrap_or_default();
    Ok(entries.iter().filter_map(|entry| entry.name.parse().ok()).collect())
}

pub(crate) async fn replace_stamps<D: DomainDriver>(
    driver: &D,
    directory: &EntryPath,
    old: &[Stamp],
    new: Stamp,
) -> Result<(), DomainError> {
    match driver.link(&directory.join(MARK)?, &directory.join(&new.to_string())?).await {
        // A retransmitted link can report that although it succeeded.
        Err(error) if error.is(StorageErrorKind::AlreadyExists) => {}
        linked => linked?,
    }
    // The old stamps go after the sync, so that no crash leaves the placement without one.
    driver.sync_directory(directory).await?;
    for stamp in old {
        driver.unlink(&directory.join(&stamp.to_string())?).await.optional()?;
    }
    Ok(())
}
