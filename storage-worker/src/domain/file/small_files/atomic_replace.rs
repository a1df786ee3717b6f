//! Replaces a small file atomically: the new content is written under a name unique to the attempt, then renamed over
//! the file.
//!
//! A hung rename can still land after a newer attempt's. This module does not prevent that: the cluster has the file
//! written again once no late rename is possible.

use sdm_host_io::driver::DomainDriver;
use sdm_host_io::driver::EntryKind;
use sdm_host_io::driver::EntryPath;
use sdm_host_io::driver::StorageError;
use sdm_host_io::driver::StorageErrorKind;

use super::whole_file::remove;
use super::whole_file::write_new;
use crate::domain::DomainError;
use crate::domain::file::formats::names::TemporaryName;

/// The suffix of staging files; vdsm uses the same one.
const SUFFIX: &str = ".new";

/// Whether `name` is a staging name of the file `of`.
pub(crate) fn is_staging_name(name: &str, of: &str) -> bool {
    let rest = name.strip_prefix(of).and_then(|rest| rest.strip_prefix(SUFFIX));
    rest.is_some_and(|rest| {
        rest.is_empty() || rest.strip_prefix('-').is_some_and(|token| temporary_name(token).is_ok())
    })
}

/// The name under which an attempt stages the file `of`.
pub(crate) fn staging_name(of: &str, attempt: &str) -> Result<String, DomainError> {
    temporary_name(attempt)?;
    Ok(format!("{of}{SUFFIX}-{attempt}"))
}

/// Validates an attempt's token by the rules for temporary names.
fn temporary_name(token: &str) -> Result<TemporaryName, DomainError> {
    Ok(format!(".sdm-{token}").parse()?)
}

/// A file's new content, under an attempt's staging name.
#[derive(Debug)]
pub(crate) struct StagedFile {
    path: EntryPath,
    target: EntryPath,
}

impl StagedFile {
    pub fn of(directory: &EntryPath, name: &str, attempt: &str) -> Result<Self, DomainError> {
        Ok(Self { path: directory.join(&staging_name(name, attempt)?)?, target: directory.join(name)? })
    }

    /// Writes the staging file, replacing what an interrupted run of the same attempt left.
    pub async fn write<D: DomainDriver>(&self, driver: &D, bytes: &[u8]) -> Result<(), DomainError> {
        let written = match write_new(driver, &self.path, bytes).await {
            Err(error) if error.is(StorageErrorKind::AlreadyExists) => {
                driver.unlink(&self.path).await?;
                write_new(driver, &self.path, bytes).await
            }
            written => written,
        };
        Ok(written?)
    }

    /// Hard-links the complete file to its target name, or fails with `AlreadyExists`. `clear` removes the staging
    /// name.
    pub async fn claim<D: DomainDriver>(&self, driver: &D) -> Result<(), StorageError> {
        driver.link(&self.path, &self.target).await
    }

    /// Renames the file over its target if `allowed` is `Ok`, and otherwise deletes it. The caller syncs the directory.
    pub async fn publish<D: DomainDriver>(
        &self,
        driver: &D,
        allowed: Result<(), DomainError>,
    ) -> Result<(), DomainError> {
        if let Err(refusal) = allowed {
            self.discard(driver).await;
            return Err(refusal);
        }
        Ok(driver.rename(&self.path, &self.target).await?)
    }

    pub async fn discard<D: DomainDriver>(&self, driver: &D) {
        if let Err(error) = driver.unlink(&self.path).await {
            tracing::debug!(%error, "leaving a staging file for the next attempt to remove");
        }
    }
}

/// Removes other attempts' staging files, so that a late rename finds nothing.
pub(crate) async fn clear<D: DomainDriver>(
    driver: &D,
    directory: &EntryPath,
    is_left: impl Fn(&str) -> bool,
) -> Result<(), DomainError> {
    clear_if(driver, directory, is_left, async { Ok(()) }).await
}

/// Like `clear`, but only if `allowed` is `Ok` after the listing. A file that was listed before a check of the domain's
/// owner cannot be that of a later owner.
pub(crate) async fn clear_if<D: DomainDriver>(
    driver: &D,
    directory: &EntryPath,
    is_left: impl Fn(&str) -> bool,
    allowed: impl Future<Output = Result<(), DomainError>>,
) -> Result<(), DomainError> {
    let mut entries = driver.list(directory).await?;
    entries.retain(|entry| entry.kind == EntryKind::File && is_left(&entry.name));
    if !entries.is_empty() {
        allowed.await?;
    }
    for entry in entries {
        remove(driver, &directory.join(&entry.name)?).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn temporary_names_are_per_attempt_and_recognized() {
        let directory = EntryPath::root();
        let staged =
            |attempt: &str| StagedFile::of(&directory, "metadata", attempt).map(|staged| staged.path.to_string());
        assert_eq!(staged("1-7-0").ok().as_deref(), Some("metadata.new-1-7-0"));
        assert_ne!(staged("1-7-0").ok(), staged("1-8-0").ok());
        for bad in ["", "..", "1/2", "1 2", &"1".repeat(65)] {
            assert!(staged(bad).is_err(), "{bad:?}");
            assert!(bad.is_empty() || !is_staging_name(&format!("metadata.new-{bad}"), "metadata"), "{bad:?}");
        }
        assert!(is_staging_name("metadata.new", "metadata") && is_staging_name("metadata.new-1-7-0", "metadata"));
        assert!(!is_staging_name("metadata", "metadata") && !is_staging_name("metadata.newer", "metadata"));
    }
}
