//! Brings `images/` into the form that oVirt expects when a domain is detached, and back when it is attached.
//!
//! oVirt cannot delete an image directory that holds a file of sdm. So a detach removes the marks, and an attach writes
//! them again from the catalog. Every function here is idempotent.

use std::collections::BTreeMap;

use uuid::Uuid;

use sdm_host_io::driver::DomainDriver;
use sdm_host_io::driver::EntryKind;
use sdm_host_io::driver::EntryPath;
use sdm_host_io::driver::StorageErrorKind;
use sdm_host_io::lease::format::DEFAULT_IO_TIMEOUT_S;
use sdm_proto::stamp::StampOrder;

use crate::domain::DomainError;
use crate::domain::PlacementMark;
use crate::domain::file::audit::catalog_comparison::catalog_placements;
use crate::domain::file::formats::location::Location;
use crate::domain::file::formats::names::MARK;
use crate::domain::file::formats::names::PlacementFile;
use crate::domain::file::formats::names::TemporaryName;
use crate::domain::file::formats::names::is_plain_uuid;
use crate::domain::file::formats::names::volume_of;
use crate::domain::file::formats::stored_catalog::StoredCatalog;
use crate::domain::file::open::FileDomain;
use crate::domain::file::open::images;
use crate::domain::file::placement::stamps::replace_stamps;
use crate::domain::file::placement::template::read_template;
use crate::domain::file::small_files::atomic_replace::clear;
use crate::domain::file::small_files::atomic_replace::staging_name;
use crate::domain::file::small_files::lease_files::ensure_domain_leases;
use crate::domain::file::small_files::lease_files::lease_name;
use crate::domain::file::small_files::new_files::NewFile;
use crate::domain::file::small_files::new_files::create_missing;
use crate::domain::file::small_files::whole_file::read_text;
use crate::domain::file::small_files::whole_file::remove;
use crate::domain::file::small_files::whole_file::write_new;

/// Writes each mark into its directory, unless the directory has a mark or is missing. Every attach gives directories
/// their marks through this function.
/// An attach also stamps each placement.
pub(crate) async fn give_marks<D: DomainDriver>(
    domain: &FileDomain<D>,
    marks: &[PlacementMark],
    attempt: &str,
) -> Result<(), DomainError> {
    let mut files = Vec::new();
    for mark in marks {
        let directory = domain.placement(mark.placement)?;
        if domain.driver().stat(&directory).await?.is_some_and(|found| found.kind == EntryKind::Directory) {
            let data = serde_json::to_vec(mark).map_err(|error| DomainError::corrupt(MARK, error))?;
            files.push(NewFile { directory, name: MARK.to_owned(), offset: 0, file_bytes: data.len() as u64, data });
        }
    }
    create_missing(domain.driver(), &files, attempt).await?;
    let order = domain.root().stamps.as_ref().filter(|order| order.placement == StampOrder::ALL);
    if let Some(stamp) = order.and_then(|order| order.new) {
        for file in &files {
            replace_stamps(domain.driver(), &file.directory, &[], stamp).await?;
        }
    }
    Ok(())
}

/// Gives marks to the placements of one section of a catalog.
pub(crate) async fn give_catalog_marks<D: DomainDriver>(
    domain: &FileDomain<D>,
    catalog: &str,
    attempt: &str,
) -> Result<(), DomainError> {
    let marks = StoredCatalog::parse(catalog).map(|catalog| catalog.marks(domain.root()));
    give_marks(domain, &marks.unwrap_or_default(), attempt).await
}

/// The prefix of an orphan's directory while it is in `dom_md`.
const ORPHAN: &str = ".sdm-orphan.";

/// Moves the directories that sdm created and that are not in the catalog to `dom_md`, and returns the others. oVirt
/// would offer an orphan as a disk, and an audit after the next attach would then collect what a guest wrote to it.
pub(crate) async fn set_orphans_aside<D: DomainDriver>(
    domain: &FileDomain<D>,
    found: Vec<Image>,
) -> Result<Vec<Image>, DomainError> {
    let listed = match catalog_placements(domain).await {
        // An attach that failed on a damaged catalog must still release the domain.
        Err(DomainError::Corrupt { .. }) => return Ok(found),
        listed => listed?,
    };
    let driver = domain.driver();
    let dom_md = EntryPath::parse("dom_md")?;
    let mut kept = Vec::new();
    for image in found {
        let is_orphan = !listed.contains(&image.id.to_string())
            && match domain.placement_mark(image.id).await {
                Err(error) if error.is_unreadable() => return Err(error),
                mark => mark.ok().flatten().is_some_and(|mark| !mark.is_adopted()),
            };
        if is_orphan {
            driver.rename(&image.directory, &dom_md.join(&format!("{ORPHAN}{}", image.id))?).await?;
        } else {
            kept.push(image);
        }
    }
    driver.sync_directory(&dom_md).await?;
    driver.sync_directory(&images()).await?;
    Ok(kept)
}

/// Moves the orphans and dot directories that a detach set aside back into `images/`, where an audit finds them.
pub(crate) async fn restore_directories<D: DomainDriver>(driver: &D) -> Result<(), DomainError> {
    let dom_md = EntryPath::parse("dom_md")?;
    for entry in driver.list(&dom_md).await? {
        if let Some(image) = entry.name.strip_prefix(ORPHAN).filter(|name| is_plain_uuid(name)) {
            driver.rename(&dom_md.join(&entry.name)?, &images().join(image)?).await?;
        }
    }
    move_dot_directories(driver, &dom_md, &images()).await
}

async fn move_dot_directories<D: DomainDriver>(
    driver: &D,
    from: &EntryPath,
    to: &EntryPath,
) -> Result<(), DomainError> {
    for entry in driver.list(from).await? {
        if entry.kind == EntryKind::Directory && entry.name.parse::<TemporaryName>().is_ok() {
            driver.rename(&from.join(&entry.name)?, &to.join(&entry.name)?).await?;
        }
    }
    driver.sync_directory(to).await?;
    Ok(driver.sync_directory(from).await?)
}

/// Creates the lease files that the domain and the volumes of one catalog section lack.
pub(crate) async fn complete_leases<D: DomainDriver>(
    domain: &FileDomain<D>,
    location: &Location,
    catalog: &StoredCatalog,
    attempt: &str,
) -> Result<(), DomainError> {
    if !location.is_shared() && !domain.has_leases().await? {
        return Ok(());
    }
    ensure_domain_leases(domain, DEFAULT_IO_TIMEOUT_S, attempt).await?;
    let mut files = Vec::new();
    for (placement, volume) in catalog.volumes() {
        let directory = domain.placement(placement)?;
        if domain.driver().stat(&directory.join(&volume.to_string())?).await?.is_some() {
            files.push(domain.volume_lease(&directory, volume)?);
        }
    }
    create_missing(domain.driver(), &files, attempt).await
}

/// An image directory, as a detach found it.
#[derive(Debug)]
pub(crate) struct Image {
    id: Uuid,
    directory: EntryPath,
    volumes: Vec<Uuid>,
    /// Its marks and staging files.
    own_files: Vec<String>,
}

/// Lists all image directories, including those that the catalog does not know.
pub(crate) async fn list_images<D: DomainDriver>(domain: &FileDomain<D>) -> Result<Vec<Image>, DomainError> {
    let mut found = Vec::new();
    for entry in domain.driver().list(&images()).await? {
        let is_image = entry.kind == EntryKind::Directory && is_plain_uuid(&entry.name);
        if !is_image {
            continue;
        }
        let Ok(id) = entry.name.parse() else { continue };
        let mut image = Image { id, directory: domain.image(&entry.name)?, volumes: Vec::new(), own_files: Vec::new() };
        for file in domain.driver().list(&image.directory).await? {
            if file.kind != EntryKind::File {
                continue;
            }
            match PlacementFile::of(&file.name) {
                Some(PlacementFile::Volume) => image.volumes.extend(volume_of(&file.name)),
                Some(
                    PlacementFile::Mark
                    | PlacementFile::SwitchMark
                    | PlacementFile::Manifest
                    | PlacementFile::NextMetadata,
                ) => image.own_files.push(file.name),
                _ => {}
            }
        }
        found.push(image);
    }
    Ok(found)
}

/// Makes the `.meta` and `.lease` of a template in each clone's directory hard links of the template's own. Clones of
/// the first release have separate files, and each rewrite of a `.meta` file ends its sharing.
pub(crate) async fn link_templates<D: DomainDriver>(
    domain: &FileDomain<D>,
    found: &[Image],
    attempt: &str,
) -> Result<(), DomainError> {
    let driver = domain.driver();
    let alone: BTreeMap<Uuid, &Image> =
        found.iter().filter(|image| image.volumes.len() == 1).map(|image| (image.volumes[0], image)).collect();
    let mut clones: BTreeMap<Uuid, Vec<&Image>> = BTreeMap::new();
    for image in found.iter().filter(|image| image.volumes.len() > 1) {
        for volume in image.volumes.iter().filter(|volume| alone.contains_key(*volume)) {
            clones.entry(*volume).or_default().push(image);
        }
    }
    let staged = EntryPath::parse("dom_md")?.join(&staging_name("link", attempt)?)?;
    remove(driver, &staged).await?;
    for (volume, clones) in clones {
        let template = alone[&volume];
        if read_template(domain, template.id, volume).await?.is_none() {
            continue;
        }
        for name in [format!("{volume}.meta"), lease_name(volume)] {
            let source = template.directory.join(&name)?;
            if driver.stat(&source).await?.is_none() {
                continue;
            }
            for clone in &clones {
                let target = clone.directory.join(&name)?;
                match driver.link(&source, &staged).await {
                    // Linux does not link a file that the user may only read. oVirt needs only the same content.
                    Err(error) if error.is(StorageErrorKind::AccessDenied) && name != lease_name(volume) => {
                        let text = read_text(driver, &source).await?;
                        if read_text(driver, &target).await.is_ok_and(|found| found == text) {
                            continue;
                        }
                        write_new(driver, &staged, text.as_bytes()).await?;
                    }
                    linked => linked?,
                }
                driver.rename(&staged, &target).await?;
                // A rename between two links of one file keeps both.
                remove(driver, &staged).await?;
            }
        }
    }
    Ok(())
}

/// Durably removes sdm's files from the image directories. Dot directories are moved to `dom_md`, not deleted, because
/// no garbage row names them.
pub(crate) async fn remove_own_files<D: DomainDriver>(driver: &D, found: &[Image]) -> Result<(), DomainError> {
    for image in found {
        for name in &image.own_files {
            remove(driver, &image.directory.join(name)?).await?;
        }
    }
    // After all removals, so that one journal commit covers them.
    for image in found {
        driver.sync_directory(&image.directory).await?;
    }
    let dom_md = EntryPath::parse("dom_md")?;
    clear(driver, &dom_md, |name| name.contains(".new-")).await?;
    move_dot_directories(driver, &images(), &dom_md).await
}
