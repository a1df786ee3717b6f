//! Creates small files that must appear complete and must never replace a file with content, however late a call takes
//! effect. They are staged in `dom_md`, which keeps unknown names out of image directories.

use std::collections::BTreeSet;

use sdm_host_io::driver::DomainDriver;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::driver::EntryPath;
use sdm_host_io::driver::OpenHow;
use sdm_host_io::driver::StorageError;
use sdm_host_io::driver::StorageErrorKind;

use super::atomic_replace::clear;
use super::atomic_replace::is_staging_name;
use super::atomic_replace::staging_name;
use super::whole_file::remove;
use crate::domain::DomainError;
use crate::domain::file::FILE_MODE;

/// How many files are written before the first sync, so that one journal commit covers them. They stay open until then.
const BATCH_FILES: usize = 128;

/// A file with `data` at `offset`, and holes up to `file_bytes`.
#[derive(Debug)]
pub(crate) struct NewFile {
    pub directory: EntryPath,
    pub name: String,
    pub offset: u64,
    pub data: Vec<u8>,
    pub file_bytes: u64,
}

impl NewFile {
    /// Creates the file directly, in a directory that is not published yet. The caller syncs both.
    pub async fn write_unsynced<D: DomainDriver>(&self, driver: &D) -> Result<D::File, DomainError> {
        Ok(self.write_to(driver, &self.directory.join(&self.name)?).await?)
    }

    async fn write_to<D: DomainDriver>(&self, driver: &D, path: &EntryPath) -> Result<D::File, StorageError> {
        let file = driver.open(path, OpenHow::create(FILE_MODE)).await?;
        file.extend_to(self.file_bytes)?;
        file.write_at(&self.data, self.offset)?;
        file.begin_sync();
        Ok(file)
    }

    /// The start of the staging names that all attempts use for this file.
    fn stem(&self) -> String {
        format!("{}.{}", self.directory.as_str().replace('/', "."), self.name)
    }
}

/// Durably creates each file that is missing or empty. Idempotent.
pub(crate) async fn create_missing<D: DomainDriver>(
    driver: &D,
    files: &[NewFile],
    attempt: &str,
) -> Result<(), DomainError> {
    let dom_md = EntryPath::parse("dom_md")?;
    for batch in files.chunks(BATCH_FILES) {
        let mut written = Vec::new();
        for file in batch {
            if size(driver, &file.directory.join(&file.name)?).await?.is_none_or(|bytes| bytes == 0) {
                let staged = dom_md.join(&staging_name(&file.stem(), attempt)?)?;
                remove(driver, &staged).await?;
                written.push((file, file.write_to(driver, &staged).await?, staged));
            }
        }
        // NFS renames an open file instead of unlinking it, so each file is closed here.
        let synced = written.into_iter().map(|(file, open, staged)| open.sync().map(|()| (file, staged)));
        for (file, staged) in synced.collect::<Result<Vec<_>, _>>()? {
            publish(driver, file, &dom_md, &staged).await?;
        }
        // Also if nothing was written: an earlier call may have died before its sync.
        for directory in batch.iter().map(|file| &file.directory).collect::<BTreeSet<_>>() {
            driver.sync_directory(directory).await?;
        }
    }
    Ok(())
}

async fn publish<D: DomainDriver>(
    driver: &D,
    file: &NewFile,
    dom_md: &EntryPath,
    staged: &EntryPath,
) -> Result<(), DomainError> {
    let target = file.directory.join(&file.name)?;
    match driver.link(staged, &target).await {
        Err(error) if error.is(StorageErrorKind::AlreadyExists) => {
            if size(driver, &target).await? == Some(0) {
                // Only a rename replaces the empty file. Each attempt stages its file, removes those of the others,
                // and then checks again. So of two attempts, one has lost its file or sees the result of the other.
                let stem = file.stem();
                let own = staged.split_last().map(|(_, name)| name);
                clear(driver, dom_md, |name| Some(name) != own && is_staging_name(name, &stem)).await?;
                if size(driver, &target).await? == Some(0) {
                    return Ok(driver.rename(staged, &target).await?);
                }
            }
        }
        linked => linked?,
    }
    Ok(remove(driver, staged).await?)
}

/// Opens the file, because an NFS client may answer `stat` from its cache.
async fn size<D: DomainDriver>(driver: &D, path: &EntryPath) -> Result<Option<u64>, StorageError> {
    match driver.open(path, OpenHow::READ).await {
        Err(error) if error.is(StorageErrorKind::NotFound) => Ok(None),
        opened => Ok(Some(opened?.stat()?.bytes)),
    }
}
