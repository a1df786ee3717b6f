//! Changes the name or the pool in `dom_md/metadata`.

use sdm_host_io::driver::DomainDriver;
use sdm_host_io::driver::EntryPath;
use sdm_host_io::driver::Storage;
use sdm_host_io::order::RenameDomain;

use crate::domain::DomainError;
use crate::domain::file::formats::metadata::Checksum;
use crate::domain::file::formats::metadata::edited;
use crate::domain::file::formats::names::DOMAIN_METADATA;
use crate::domain::file::open::FileDomain;
use crate::domain::file::small_files::atomic_replace::StagedFile;
use crate::domain::file::small_files::atomic_replace::clear_if;
use crate::domain::file::small_files::atomic_replace::is_staging_name;
use crate::domain::file::small_files::whole_file::read_text;

/// Writes a domain's name. Idempotent.
pub async fn rename_domain<S: Storage>(storage: &S, order: &RenameDomain) -> Result<(), DomainError> {
    let domain = FileDomain::open(storage, &order.domain).await?;
    let changes = [("DESCRIPTION", order.description.clone())];
    let form = Checksum::of(order.ovirt_checksum);
    let Some(staged) = stage_metadata(domain.driver(), &changes, form, &order.attempt, domain.require_ours()).await?
    else {
        return synced(domain.driver()).await;
    };
    // The domain may have been detached or adopted since it was read.
    staged.publish(domain.driver(), domain.require_ours().await).await?;
    synced(domain.driver()).await
}

/// Durably replaces the metadata file with these keys changed. No other attempt may run concurrently.
pub(crate) async fn change_metadata<D: DomainDriver>(
    driver: &D,
    changes: &[(&str, String)],
    form: Checksum,
    attempt: &str,
) -> Result<(), DomainError> {
    if let Some(staged) = stage_metadata(driver, changes, form, attempt, async { Ok(()) }).await? {
        staged.publish(driver, Ok(())).await?;
    }
    synced(driver).await
}

/// Stages the metadata file with these keys changed; `None` if it already has these values.
async fn stage_metadata<D: DomainDriver>(
    driver: &D,
    changes: &[(&str, String)],
    form: Checksum,
    attempt: &str,
    may_clear: impl Future<Output = Result<(), DomainError>>,
) -> Result<Option<StagedFile>, DomainError> {
    let dom_md = EntryPath::root().join("dom_md")?;
    let path = dom_md.join(DOMAIN_METADATA)?;
    clear_if(driver, &dom_md, |name| is_staging_name(name, DOMAIN_METADATA), may_clear).await?;
    let text = read_text(driver, &path).await?;
    let changed = edited(&text, changes, form).map_err(|error| DomainError::corrupt(&path, error))?;
    if changed == text {
        return Ok(None);
    }
    let staged = StagedFile::of(&dom_md, DOMAIN_METADATA, attempt)?;
    staged.write(driver, changed.as_bytes()).await?;
    Ok(Some(staged))
}

/// Needed even if nothing was written: an earlier call may have died between its rename and its sync.
async fn synced<D: DomainDriver>(driver: &D) -> Result<(), DomainError> {
    Ok(driver.sync_directory(&EntryPath::root().join("dom_md")?).await?)
}
