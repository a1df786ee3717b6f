//! Takes a domain over from an earlier cluster of the pool, after a restore from a backup.
//!
//! The new mark is linked to a name that only one writer can create, and then renamed over the old mark. In between,
//! the old mark is read again; it cannot change, because replacing it needs that name. So if two clusters restored from
//! one backup adopt a domain at once, one wins and the other is refused. The new mark is synced before it gets that
//! name, so a crash leaves a complete mark, which the same cluster's next attempt may replace.

use uuid::Uuid;

use sdm_host_io::driver::DomainDriver;
use sdm_host_io::driver::EntryPath;
use sdm_host_io::driver::Storage;
use sdm_host_io::driver::StorageErrorKind;
use sdm_host_io::order::AdoptDomain;

use crate::domain::DomainError;
use crate::domain::file::formats::identity::DomainIdentity;
use crate::domain::file::formats::names::MARK;
use crate::domain::file::formats::names::NEXT_MARK;
use crate::domain::file::open::FileDomain;
use crate::domain::file::open::Owner;
use crate::domain::file::open::read_owner;
use crate::domain::file::small_files::atomic_replace::StagedFile;
use crate::domain::file::small_files::atomic_replace::clear;
use crate::domain::file::small_files::atomic_replace::is_staging_name;
use crate::domain::file::small_files::whole_file::read_text;
use crate::domain::file::small_files::whole_file::remove;
use crate::domain::takeover;

/// Adopts the domain. Idempotent.
///
/// # Errors
/// Changes nothing if the order does not allow the current owner, or another cluster is adopting the domain. Also fails
/// if the domain is missing or the storage fails.
pub async fn adopt_domain<S: Storage>(storage: &S, order: &AdoptDomain) -> Result<(), DomainError> {
    let (domain, owner) = FileDomain::find(storage, &order.domain).await?;
    let driver = domain.driver();
    let dom_md = EntryPath::root().join("dom_md")?;
    let taken = is_taken(owner.require_pool(&order.domain)?, order);
    if taken.is_err() {
        withdraw(driver, &owner, order.domain.cluster).await?;
    }
    if taken? {
        return Ok(driver.sync_directory(&dom_md).await?);
    }
    let next = dom_md.join(NEXT_MARK)?;
    let adopted = adopted(owner.require_pool(&order.domain)?, order)?;
    let is_replaceable = |cluster| cluster == order.domain.cluster || order.from.contains(&cluster);
    create_next(driver, &order.attempt, &adopted, is_replaceable).await?;
    // From here on, no other writer can replace the mark.
    let now = read_owner(driver, &EntryPath::root()).await?;
    let missing = || DomainError::DomainMissing { path: order.domain.path().to_owned(), domain: order.domain.domain };
    let taken = now.ok_or_else(missing).and_then(|now| is_taken(now.require_pool(&order.domain)?, order));
    match taken {
        Ok(false) => driver.rename(&next, &dom_md.join(MARK)?).await?,
        other => {
            remove(driver, &next).await?;
            other?;
        }
    }
    driver.sync_directory(&dom_md).await?;
    match read_owner(driver, &EntryPath::root()).await? {
        Some(owner) => owner.require(&order.domain),
        None => Err(missing()),
    }
}

fn is_taken(identity: &DomainIdentity, order: &AdoptDomain) -> Result<bool, DomainError> {
    takeover::is_taken(identity.cluster, identity.epoch, order)
}

fn adopted(identity: &DomainIdentity, order: &AdoptDomain) -> Result<Vec<u8>, DomainError> {
    let cluster = order.domain.cluster;
    let epoch = order.domain.epoch;
    let identity = DomainIdentity { cluster, epoch, ..identity.clone() };
    serde_json::to_vec(&identity).map_err(|error| DomainError::corrupt(NEXT_MARK, error))
}

/// Creates the next mark exclusively. A leftover mark is replaced if `is_replaceable` accepts its cluster.
pub(crate) async fn create_next<D: DomainDriver>(
    driver: &D,
    attempt: &str,
    bytes: &[u8],
    is_replaceable: impl Fn(Uuid) -> bool,
) -> Result<(), DomainError> {
    let dom_md = EntryPath::root().join("dom_md")?;
    let next = dom_md.join(NEXT_MARK)?;
    let staged = StagedFile::of(&dom_md, NEXT_MARK, attempt)?;
    staged.write(driver, bytes).await?;
    let mut claimed = staged.claim(driver).await;
    if claimed.as_ref().is_err_and(|error| error.is(StorageErrorKind::AlreadyExists)) {
        if let Err(refusal) = remove_next_mark(driver, &next, is_replaceable).await {
            staged.discard(driver).await;
            return Err(refusal);
        }
        claimed = staged.claim(driver).await;
    }
    match claimed {
        // The winner has deleted the other writers' staging files.
        Err(error) if error.is(StorageErrorKind::NotFound) => {
            Err(DomainError::BeingAdopted { entry: next.to_string(), taker: "another cluster".to_owned() })
        }
        Err(error) => Err(error.into()),
        Ok(()) => clear(driver, &dom_md, |name| is_staging_name(name, NEXT_MARK)).await,
    }
}

/// Removes a next mark that a crashed attempt of the losing cluster left. It would block the owner from ever detaching
/// the domain.
pub(crate) async fn withdraw<D: DomainDriver>(driver: &D, owner: &Owner, loser: Uuid) -> Result<(), DomainError> {
    if owner.identity.as_ref().is_none_or(|identity| identity.cluster == loser) {
        return Ok(());
    }
    let dom_md = EntryPath::root().join("dom_md")?;
    match remove_next_mark(driver, &dom_md.join(NEXT_MARK)?, |cluster| cluster == loser).await {
        Ok(()) => Ok(driver.sync_directory(&dom_md).await?),
        Err(DomainError::BeingAdopted { .. }) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Removes the next mark, unless its cluster is unknown or not replaceable.
async fn remove_next_mark<D: DomainDriver>(
    driver: &D,
    next: &EntryPath,
    is_replaceable: impl Fn(Uuid) -> bool,
) -> Result<(), DomainError> {
    let text = match read_text(driver, next).await {
        // A file that appears from now on belongs to an active writer and must stay.
        Err(error) if error.is_storage(StorageErrorKind::NotFound) => return Ok(()),
        text => text?,
    };
    let taker = serde_json::from_str::<DomainIdentity>(&text).ok().map(|identity| identity.cluster);
    if taker.is_some_and(is_replaceable) {
        return Ok(remove(driver, next).await?);
    }
    let taker = taker.map_or("another cluster".to_owned(), |cluster| format!("cluster {cluster}"));
    Err(DomainError::BeingAdopted { entry: next.to_string(), taker })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::file::create_domain;
    use crate::domain::file::inspect_domain;
    use sdm_host_io::driver::FileStorage;
    use sdm_host_io::order::CreateDomain;
    use sdm_host_io::order::InspectDomain;
    use sdm_proto::location::DomainRoot;
    use std::path::Path;

    const OLD: u128 = 0xB;

    fn root(path: &Path, cluster: u128, epoch: u64) -> DomainRoot {
        let id = Uuid::from_u128;
        DomainRoot {
            extents: None,
            header_offsets: Vec::new(),
            stamps: None,
            floor_permille: None,
            luns: None,
            location: sdm_proto::location::Location::File { path: path.display().to_string(), local: true },
            domain: id(7),
            pool: id(0xA),
            cluster: id(cluster),
            epoch,
        }
    }

    async fn made() -> tempfile::TempDir {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let order = CreateDomain {
            domain: root(directory.path(), OLD, 1),
            token: "1-5-0".to_owned(),
            description: "fast".to_owned(),
            ownership: Default::default(),
            ovirt_checksum: true,
        };
        create_domain(&FileStorage, &order).await.expect("made");
        directory
    }

    async fn adopt(directory: &tempfile::TempDir, cluster: u128, epoch: u64, from: &[u128]) -> Result<(), DomainError> {
        let from = from.iter().map(|id| Uuid::from_u128(*id)).collect();
        let attempt = format!("{epoch}-9-0");
        adopt_domain(&FileStorage, &AdoptDomain { domain: root(directory.path(), cluster, epoch), from, attempt }).await
    }

    async fn owner(directory: &tempfile::TempDir) -> (u128, u64) {
        let order = InspectDomain {
            domain: root(directory.path(), 0xFFFF, 9),
            after: String::new(),
            free_too: false,
            volumes: false,
            compare_catalog: false,
            requires_mount: false,
            survey: false,
            include_changed: false,
            from_pool: None,
        };
        let page = inspect_domain(&FileStorage, &order).await.expect("readable");
        (page.cluster.as_u128(), page.epoch)
    }

    #[tokio::test]
    async fn first_restored_cluster_adopts_and_second_learns_the_owner() {
        let directory = made().await;
        adopt(&directory, 1, 2, &[OLD]).await.expect("taken");
        adopt(&directory, 1, 2, &[OLD]).await.expect("a repetition changes nothing");
        for epoch in [2, 3] {
            let refused = adopt(&directory, 2, epoch, &[OLD]).await.expect_err("it is the twin's");
            assert!(
                matches!(refused, DomainError::OtherCluster { cluster, .. } if cluster.as_u128() == 1),
                "{refused}"
            );
        }
        assert_eq!(owner(&directory).await, (1, 2));
        // The old cluster's worker can no longer open the domain.
        let opened = FileDomain::open(&FileStorage, &root(directory.path(), OLD, 1)).await;
        assert!(matches!(opened, Err(DomainError::OtherCluster { .. })));
        assert!(FileDomain::open(&FileStorage, &root(directory.path(), 1, 2)).await.is_ok());
        // If the operator names the twin, the domain can be taken from it, but only with a higher epoch.
        assert!(adopt(&directory, 2, 2, &[OLD, 1]).await.is_err());
        adopt(&directory, 2, 3, &[OLD, 1]).await.expect("taken from the twin");
        assert_eq!(owner(&directory).await, (2, 3));
    }

    #[tokio::test]
    async fn foreign_claim_blocks_adoption_and_own_stale_claim_does_not() {
        let directory = made().await;
        let next = directory.path().join(Uuid::from_u128(7).to_string()).join("dom_md").join(NEXT_MARK);
        let twin = DomainIdentity {
            pool: Uuid::from_u128(0xA),
            cluster: Uuid::from_u128(2),
            epoch: 2,
            domain: Uuid::from_u128(7),
            token: "1-5-0".to_owned(),
            released: false,
            former_pools: Vec::new(),
            catalog_blake3: String::new(),
        };
        for left in [serde_json::to_string(&twin).expect("text"), "{\"po".to_owned(), String::new()] {
            std::fs::write(&next, left).expect("written");
            let refused = adopt(&directory, 1, 2, &[OLD]).await.expect_err("another adoption is in progress");
            assert!(matches!(refused, DomainError::BeingAdopted { .. }), "{refused}");
            assert_eq!(owner(&directory).await, (OLD, 1));
        }
        let own = DomainIdentity { cluster: Uuid::from_u128(1), ..twin };
        std::fs::write(&next, serde_json::to_string(&own).expect("text")).expect("written");
        adopt(&directory, 1, 2, &[OLD]).await.expect("what an earlier try left gives way");
        assert!(!next.exists());
        assert_eq!(owner(&directory).await, (1, 2));
    }

    #[tokio::test]
    async fn another_pools_domain_is_neither_read_nor_taken() {
        let directory = made().await;
        let domain = DomainRoot { pool: Uuid::from_u128(0xC), ..root(directory.path(), 1, 2) };
        let order = AdoptDomain { domain, from: vec![Uuid::from_u128(OLD)], attempt: "2-9-0".to_owned() };
        let refused = adopt_domain(&FileStorage, &order).await.expect_err("another pool's");
        assert!(matches!(refused, DomainError::OtherPool { .. }), "{refused}");
        let order = InspectDomain {
            domain: order.domain,
            after: String::new(),
            free_too: false,
            volumes: false,
            compare_catalog: false,
            requires_mount: false,
            survey: false,
            include_changed: false,
            from_pool: None,
        };
        assert!(inspect_domain(&FileStorage, &order).await.is_err());
    }
}
