//! Creates a domain: builds it under a temporary name and publishes it with one rename.

use sdm_host_io::driver::DomainDriver;
use sdm_host_io::driver::DomainFile;
use sdm_host_io::driver::EntryKind;
use sdm_host_io::driver::EntryPath;
use sdm_host_io::driver::OpenHow;
use sdm_host_io::driver::Storage;
use sdm_host_io::driver::StorageErrorKind;
use sdm_host_io::driver::group_id;
use sdm_host_io::driver::user_id;
use sdm_host_io::lease::format::DEFAULT_IO_TIMEOUT_S;
use sdm_host_io::lease::format::Geometry;
use sdm_host_io::order::CreateDomain;
use sdm_host_io::order::DomainReport;
use sdm_proto::location::DomainRoot;

use super::delete::remove_domain_directory;
use crate::domain::DomainError;
use crate::domain::file::DIRECTORY_MODE;
use crate::domain::file::FILE_MODE;
use crate::domain::file::formats::identity::DomainIdentity;
use crate::domain::file::formats::location::Location;
use crate::domain::file::formats::metadata::Checksum;
use crate::domain::file::formats::metadata::DEFAULT_ALIGNMENT_BYTES;
use crate::domain::file::formats::metadata::DEFAULT_BLOCK_BYTES;
use crate::domain::file::formats::metadata::DomainMetadata;
use crate::domain::file::formats::metadata::VERSION;
use crate::domain::file::formats::names::MARK;
use crate::domain::file::formats::names::TemporaryName;
use crate::domain::file::formats::names::is_plain_uuid;
use crate::domain::file::open::Owner;
use crate::domain::file::open::open_path;
use crate::domain::file::open::read_owner;
use crate::domain::file::open::report;
use crate::domain::file::open::require_mounting;
use crate::domain::file::small_files::lease_files::domain_leases;
use crate::domain::file::small_files::whole_file::write_new;

/// vdsm's mailbox files: 4 KiB for each of 4096 hosts.
const MAILBOX_BYTES: u64 = 16 * 1024 * 1024;

pub(crate) const MAILBOXES: [&str; 2] = ["inbox", "outbox"];

/// Creates a domain. Idempotent for the same token.
///
/// # Errors
/// When the path is missing, no directory, not writable, not on required mounted storage, or holds another
/// domain.
pub async fn create_domain<S: Storage>(storage: &S, order: &CreateDomain) -> Result<DomainReport, DomainError> {
    let root = &order.domain;
    let dot: TemporaryName = order.temporary_name().parse()?;
    if root.path().to_str().is_none_or(|path| path.chars().any(char::is_control)) {
        return Err(DomainError::PathUnprintable(root.path().to_owned()));
    }
    create(storage, order, &dot).await.map_err(|error| match error {
        DomainError::Storage(source)
            if source.is(StorageErrorKind::AccessDenied) || source.is(StorageErrorKind::ReadOnly) =>
        {
            DomainError::NotWritable { path: root.path().to_owned(), source }
        }
        error => error,
    })
}

async fn create<S: Storage>(
    storage: &S,
    order: &CreateDomain,
    dot: &TemporaryName,
) -> Result<DomainReport, DomainError> {
    let root = &order.domain;
    let wanted = &order.ownership;
    let uid = resolve("user", &wanted.user, user_id)?;
    let gid = resolve("group", &wanted.group, group_id)?;
    let mut driver = open_path(storage, root.path()).await?;
    require_mounting(&driver, root.path(), order.domain.requires_mount()).await?;
    let is_made = refuse_other_domains(&driver, order).await?;
    driver.request_ownership(uid, gid, if wanted.mode == 0 { FILE_MODE } else { wanted.mode });
    if !is_made {
        let staged = EntryPath::root().join(dot.as_str())?;
        match build(&driver, &staged, order).await {
            Err(denial) if is_denied(&denial) && wanted.is_default() => {
                build_as_worker(&mut driver, &staged, order, denial).await?;
            }
            built => built?,
        }
        publish(&driver, &staged, order).await?;
    }
    driver.sync_directory(&EntryPath::root()).await?;
    report(&driver).await
}

fn is_denied(error: &DomainError) -> bool {
    error.is_storage(StorageErrorKind::AccessDenied)
}

/// Builds the domain with the worker's own user and group, as the first release did. A worker can often write a path
/// whose owner or group it cannot give files to. Returns `denial` if it cannot write the path either.
async fn build_as_worker<D: DomainDriver>(
    driver: &mut D,
    staged: &EntryPath,
    order: &CreateDomain,
    denial: DomainError,
) -> Result<(), DomainError> {
    // Root needs no permission, so entries that are meant for root may keep any owner and group.
    driver.request_ownership(Some(0), Some(0), FILE_MODE);
    match build(&*driver, staged, order).await {
        Ok(()) => {
            tracing::warn!(
                path = %order.domain.path().display(),
                cause = %denial,
                "the new domain belongs to the worker's user, not to the owner of its path; make sure that QEMU can open it"
            );
            Ok(())
        }
        Err(error) => Err(if is_denied(&error) { denial } else { error }),
    }
}

/// The id of a user or group; `None` for an empty name.
fn resolve(kind: &'static str, name: &str, id_of: fn(&str) -> Option<u32>) -> Result<Option<u32>, DomainError> {
    let unknown = || DomainError::UnknownAccount { kind, name: name.to_owned() };
    (!name.is_empty()).then(|| id_of(name).ok_or_else(unknown)).transpose()
}

/// Publishes the domain and then checks the path again, because a concurrent creation may reach the same directory by
/// another path or host. Each creator that sees the other's domain withdraws, so at most one stays, and perhaps none.
/// Comparing tokens cannot decide: the other creator may have checked before this rename and already reported success.
async fn publish<D: DomainDriver>(driver: &D, staged: &EntryPath, order: &CreateDomain) -> Result<(), DomainError> {
    let published = EntryPath::root().join(&order.domain.domain.to_string())?;
    driver.rename(staged, &published).await?;
    driver.sync_directory(&EntryPath::root()).await?;
    let Err(rival) = refuse_other_domains(driver, order).await else { return Ok(()) };
    driver.rename(&published, staged).await?;
    driver.sync_directory(&EntryPath::root()).await?;
    // The cluster assumes that a refused creation left nothing, and collects garbage only after a failure.
    remove_domain_directory(driver, staged).await?;
    driver.sync_directory(&EntryPath::root()).await?;
    Err(rival)
}

/// Refuses a path that holds another domain. Returns whether this step has already created the domain.
async fn refuse_other_domains<D: DomainDriver>(driver: &D, order: &CreateDomain) -> Result<bool, DomainError> {
    let mut is_made = false;
    for entry in driver.list(&EntryPath::root()).await? {
        if entry.kind != EntryKind::Directory || entry.name == order.temporary_name() {
            continue;
        }
        let Ok(directory) = EntryPath::root().join(&entry.name) else { continue };
        let is_staging_name = entry.name.parse::<TemporaryName>().is_ok();
        let owner = match read_owner(driver, &directory).await {
            // Partly created or partly deleted. If it is still published, its creator checks again and withdraws.
            Ok(Some(Owner { identity: None, .. })) | Err(DomainError::Corrupt { .. }) if is_staging_name => continue,
            Ok(Some(owner)) => owner,
            Ok(None) => continue,
            // Another user's directory (`lost+found`) or another mount is not a domain on this file system.
            Err(error) if error.is_storage(StorageErrorKind::AccessDenied) && !is_plain_uuid(&entry.name) => continue,
            Err(DomainError::Storage(error)) if matches!(error.kind, StorageErrorKind::UnexpectedEntry(_)) => continue,
            Err(DomainError::Corrupt { .. }) => {
                return Err(DomainError::Foreign { path: order.domain.path().to_owned(), domain: entry.name });
            }
            Err(error) => return Err(error),
        };
        if is_ours(&owner, order) && entry.name == order.domain.domain.to_string() {
            is_made = true;
        } else if !entry.name.starts_with('.') || !is_of_pool(&owner, &order.domain) {
            return Err(in_use(&owner, order));
        }
    }
    Ok(is_made)
}

fn is_ours(owner: &Owner, order: &CreateDomain) -> bool {
    owner.require(&order.domain).is_ok()
        && owner.identity.as_ref().is_some_and(|identity| identity.token == order.token)
}

fn is_of_pool(owner: &Owner, root: &DomainRoot) -> bool {
    owner.identity.as_ref().is_some_and(|identity| identity.pool == root.pool)
}

fn in_use(owner: &Owner, order: &CreateDomain) -> DomainError {
    let root = &order.domain;
    let is_local = !order.domain.requires_mount();
    let path = root.path().to_owned();
    let domain = owner.metadata.domain.to_string();
    match &owner.identity {
        None => DomainError::Foreign { path, domain },
        Some(identity) if identity.released => {
            DomainError::HoldsDetached { path, domain, is_own_pool: identity.pool == root.pool, is_local }
        }
        Some(identity) if identity.pool == root.pool => DomainError::PathInUse { path, domain },
        Some(identity) => DomainError::OtherPool { path, domain, pool: identity.pool },
    }
}

async fn build<D: DomainDriver>(driver: &D, staged: &EntryPath, order: &CreateDomain) -> Result<(), DomainError> {
    // Remove what an interrupted attempt of this step left.
    remove_domain_directory(driver, staged).await?;
    let root = &order.domain;
    driver.create_directory(staged, DIRECTORY_MODE).await?;
    let dom_md = staged.join("dom_md")?;
    driver.create_directory(&dom_md, DIRECTORY_MODE).await?;
    driver.create_directory(&staged.join("images")?, DIRECTORY_MODE).await?;
    let mut block_bytes = DEFAULT_BLOCK_BYTES;
    for name in MAILBOXES {
        let file = driver.open(&dom_md.join(name)?, OpenHow::create_volume(FILE_MODE)).await?;
        file.extend_to(MAILBOX_BYTES)?;
        block_bytes = file.probe_block_bytes()?.unwrap_or(block_bytes);
        file.sync()?;
    }
    let location = Location::of(&driver.mount().await?, root.path());
    if location.is_shared()
        && let Some(geometry) = Geometry::new(block_bytes, DEFAULT_ALIGNMENT_BYTES)
    {
        for file in domain_leases(&dom_md, geometry, root.domain, DEFAULT_IO_TIMEOUT_S) {
            file.write_unsynced(driver).await?.sync()?;
        }
    } else {
        // oVirt's local domains have these two files empty, and no `xleases`.
        for name in ["ids", "leases"] {
            driver.open(&dom_md.join(name)?, OpenHow::create(FILE_MODE)).await?.sync()?;
        }
    }
    let metadata = DomainMetadata {
        domain: root.domain,
        pool: Some(root.pool),
        description: order.description.clone(),
        location,
        version: VERSION,
        block_bytes,
        alignment_bytes: DEFAULT_ALIGNMENT_BYTES,
    };
    write_new(driver, &dom_md.join("metadata")?, metadata.encode(Checksum::of(order.ovirt_checksum)).as_bytes())
        .await?;
    let identity = DomainIdentity {
        pool: root.pool,
        cluster: root.cluster,
        epoch: root.epoch,
        domain: root.domain,
        token: order.token.clone(),
        released: false,
        former_pools: Vec::new(),
        catalog_blake3: String::new(),
    };
    let identity = serde_json::to_vec(&identity).map_err(|error| DomainError::corrupt(MARK, error))?;
    write_new(driver, &dom_md.join(MARK)?, &identity).await?;
    for directory in [staged.join("images")?, dom_md, staged.clone()] {
        driver.sync_directory(&directory).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use sdm_host_io::driver::FileStorage;
    use std::path::Path;
    use uuid::Uuid;

    fn order(path: &Path, number: u128) -> CreateDomain {
        let id = Uuid::from_u128;
        CreateDomain {
            domain: DomainRoot {
                extents: None,
                header_offsets: Vec::new(),
                stamps: None,
                floor_permille: None,
                luns: None,
                location: sdm_proto::location::Location::File { path: path.display().to_string(), local: true },
                domain: id(number),
                pool: id(0xA),
                cluster: id(0xB),
                epoch: 1,
            },
            token: format!("1-{number}-0"),
            description: "fast".to_owned(),
            ownership: Default::default(),
            ovirt_checksum: true,
        }
    }

    /// Two creations use different paths to one directory, and both check before either publishes.
    #[tokio::test]
    async fn second_concurrent_creation_withdraws_regardless_of_token() {
        for (first, second) in [(1, 2), (2, 1)] {
            let directory = tempfile::tempdir().expect("a temporary directory");
            let (path, other) = (directory.path().join("a"), directory.path().join("b"));
            std::fs::create_dir(&path).expect("a directory");
            std::os::unix::fs::symlink(&path, &other).expect("a link");
            let (first, second) = (order(&path, first), order(&other, second));
            let mut prepared = Vec::new();
            for order in [&first, &second] {
                let driver = open_path(&FileStorage, order.domain.path()).await.expect("it opens");
                assert!(!refuse_other_domains(&driver, order).await.expect("no domain exists yet"));
                let staged = EntryPath::root().join(&order.temporary_name()).expect("a name");
                build(&driver, &staged, order).await.expect("it is built");
                prepared.push((driver, staged));
            }
            let [(driver, staged), (other_driver, other_aside)] = &prepared[..] else { unreachable!() };
            publish(driver, staged, &first).await.expect("it comes first");
            let refused = publish(other_driver, other_aside, &second).await.expect_err("the directory is taken");
            assert!(matches!(refused, DomainError::PathInUse { .. }), "{refused}");
            let left: Vec<_> =
                std::fs::read_dir(&path).expect("a directory").map(|entry| entry.unwrap().file_name()).collect();
            assert_eq!(left, [first.domain.domain.to_string().as_str()]);
        }
    }
}
