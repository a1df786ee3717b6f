//! The switch mark `.sdm.switch`, which records whether a guest has switched to the placement that holds it.
//!
//! The first link to its name decides, and the file is never replaced or removed before the placement is. So a host that
//! switches and a worker that settles the VM's death always agree, and no cached lookup can mislead either.

use tonic::async_trait;
use uuid::Uuid;

use crate::domain::Domain;
use crate::domain::SwitchMark;
use crate::domain::Winner;
use crate::domain::error::Optional;
use sdm_host_io::driver::DomainDriver;
use sdm_host_io::driver::EntryPath;
use sdm_host_io::driver::StorageErrorKind;

use crate::domain::DomainError;
use crate::domain::file::formats::names::MARK;
use crate::domain::file::formats::names::SWITCH_MARK;
use crate::domain::file::open::FileDomain;
use crate::domain::file::small_files::atomic_replace::clear;
use crate::domain::file::small_files::atomic_replace::is_staging_name;
use crate::domain::file::small_files::atomic_replace::staging_name;
use crate::domain::file::small_files::whole_file::read_text;
use crate::domain::file::small_files::whole_file::remove;
use crate::domain::file::small_files::whole_file::write_new;

const NEW: &str = "new\n";
const OLD: &str = "old\n";

/// Whether the mark says that the guest has switched. `None` if the placement has no mark.
pub(crate) async fn has_switched<D: DomainDriver>(
    driver: &D,
    directory: &EntryPath,
) -> Result<Option<bool>, DomainError> {
    Ok(read_text(driver, &directory.join(SWITCH_MARK)?).await.optional()?.map(|text| text == NEW))
}

/// A claim that is ready to be made with one link.
#[derive(Debug)]
pub struct FileSwitchMark<D> {
    domain: FileDomain<D>,
    directory: EntryPath,
    wanted: Winner,
    /// The durable file to link. `None` if the mark exists already.
    staged: Option<EntryPath>,
}

impl<D: DomainDriver> FileSwitchMark<D> {
    pub async fn stage(
        domain: FileDomain<D>,
        placement: Uuid,
        wanted: Winner,
        attempt: &str,
    ) -> Result<Self, DomainError> {
        let driver = domain.driver();
        let directory = domain.placement(placement)?;
        let mark = directory.join(SWITCH_MARK)?;
        let path = directory.join(&staging_name(SWITCH_MARK, attempt)?)?;
        let overlap = driver.overlap();
        let look_up = overlap.both(driver.stat(&mark), driver.stat(&path));
        let (verified, (found_mark, found_staged)) =
            overlap.both(domain.require_placement(placement, ""), look_up).await;
        verified?;
        if found_mark?.is_some() {
            return Ok(Self { domain, directory, wanted, staged: None });
        }
        if found_staged?.is_some() {
            remove(driver, &path).await?;
        }
        let text = if wanted == Winner::New { NEW } else { OLD };
        let staged = match write_new(driver, &path, text.as_bytes()).await {
            Ok(()) => path,
            // A full target must not keep the VM from starting again. Any file that does not say "new" will do.
            Err(error)
                if wanted == Winner::Old
                    && matches!(error.kind, StorageErrorKind::NoSpace | StorageErrorKind::Quota) =>
            {
                directory.join(MARK)?
            }
            Err(error) => return Err(error.into()),
        };
        Ok(Self { domain, directory, wanted, staged: Some(staged) })
    }
}

#[async_trait]
impl<D: DomainDriver> SwitchMark for FileSwitchMark<D> {
    async fn claim(&self) -> Result<Winner, DomainError> {
        let driver = self.domain.driver();
        let mark = self.directory.join(SWITCH_MARK)?;
        let linked = match &self.staged {
            Some(staged) => driver.link(staged, &mark).await.map_err(Some),
            None => Err(None),
        };
        let winner = match linked {
            Ok(()) => self.wanted,
            // Whatever the link's error was, an existing mark decides.
            Err(cause) => match read_text(driver, &mark).await {
                Ok(text) if text == NEW => Winner::New,
                Ok(_) => Winner::Old,
                Err(error) => return Err(cause.map_or(error, Into::into)),
            },
        };
        driver.sync_directory(&self.directory).await?;
        Ok(winner)
    }

    async fn remove_staged(&self) {
        if let Err(error) =
            clear(self.domain.driver(), &self.directory, |name| is_staging_name(name, SWITCH_MARK)).await
        {
            tracing::debug!(%error, "leaving a staging file until its placement is deleted");
        }
    }
}
