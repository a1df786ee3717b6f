//! Attaches a domain that belongs to no pool: one that sdm detached, or one that another program created and released.
//!
//! As in `adopt`, the new mark is created under an exclusive name, so only one of two concurrent attaches wins.

use sdm_host_io::driver::Storage;
use sdm_host_io::lease::format::DEFAULT_IO_TIMEOUT_S;
use sdm_host_io::order::AttachDomain;
use sdm_proto::location::DomainRoot;

use super::adopt::withdraw;
use super::detach::UNFINISHED;
use super::detach::hash_of;
use super::detach::write_mark;
use super::rename::change_metadata;
use crate::domain::DomainError;
use crate::domain::file::audit::inspect::read_catalog;
use crate::domain::file::formats::identity::DomainIdentity;
use crate::domain::file::formats::metadata::Checksum;
use crate::domain::file::open::FileDomain;
use crate::domain::file::open::Owner;
use crate::domain::file::open::open_path;
use crate::domain::file::open::require_mounting;
use crate::domain::file::ovirt::checks::require_attachable;
use crate::domain::file::ovirt::handback::give_catalog_marks;
use crate::domain::file::ovirt::handback::restore_directories;
use crate::domain::file::small_files::lease_files::ensure_domain_leases;

/// Attaches the domain. Idempotent.
///
/// # Errors
/// The domain belongs to a pool, is in use or has an unsupported type, a required mount is missing, or the storage fails.
pub async fn attach_domain<S: Storage>(storage: &S, order: &AttachDomain) -> Result<(), DomainError> {
    let root = &order.domain;
    let (domain, mut owner) = FileDomain::find(storage, root).await?;
    owner.disregard_pool(order.from_pool);
    if owner.metadata.domain != root.domain {
        return Err(corrupt(root, "the domain id in the metadata does not match the directory name".to_owned()));
    }
    // The catalog that the cluster has read must be the one that the last detach wrote.
    let named = match &owner.identity {
        // An aborted attach that failed to release the domain leaves this mark, and no domain that could be detached.
        Some(mark) if mark.catalog_blake3 == UNFINISHED && mark.cluster == root.cluster => {
            hash_of(&read_catalog(&domain).await?)
        }
        mark => mark.as_ref().map(DomainIdentity::catalog_hash).unwrap_or_default().to_owned(),
    };
    let ours = is_ours(&owner, root);
    let released = owner.identity.as_ref().is_some_and(|identity| identity.released);
    let has_changed = (ours || released) && named != order.catalog_blake3;
    let is_free = owner.refuse_other_pool(root);
    if has_changed || !released || is_free.is_err() {
        withdraw(domain.driver(), &owner, root.cluster).await?;
    }
    is_free?;
    if has_changed {
        return Err(DomainError::CatalogChanged { domain: root.domain });
    }
    if !ours {
        let former_pools = takeable(&owner, order)?;
        require_mounting(&open_path(storage, root.path()).await?, root.path(), order.domain.requires_mount()).await?;
        // With a lease, the step that initialized the lease files made these checks.
        if !order.holds_lease {
            require_attachable(&domain, order.from_pool).await?;
        }
        let identity = DomainIdentity {
            pool: root.pool,
            cluster: root.cluster,
            epoch: root.epoch,
            domain: root.domain,
            token: order.token.clone(),
            released: false,
            former_pools,
            catalog_blake3: order.catalog_blake3.clone(),
        };
        write_mark(domain.driver(), owner.identity.as_ref(), &identity, &order.token).await?;
    }
    let location = owner.metadata.location.corrected(&domain).await?;
    let mut changes = vec![("POOL_UUID", root.pool.to_string()), ("DESCRIPTION", order.description.clone())];
    changes.extend(location.keys());
    change_metadata(domain.driver(), &changes, Checksum::of(order.ovirt_checksum), &order.token).await?;
    if location.is_shared() {
        ensure_domain_leases(&domain, DEFAULT_IO_TIMEOUT_S, &order.token).await?;
    }
    restore_directories(domain.driver()).await?;
    // The further sections of the catalog give their marks when they are read.
    let catalog = read_catalog(&domain).await?;
    if hash_of(&catalog) == order.catalog_blake3 {
        give_catalog_marks(&domain, &catalog, &order.token).await?;
    }
    // Another writer may have replaced the mark meanwhile.
    FileDomain::open(storage, root).await.map(|_| ())
}

/// Whether an earlier attempt of this cluster has already attached the domain.
pub(crate) fn is_ours(owner: &Owner, root: &DomainRoot) -> bool {
    owner.identity.as_ref().is_some_and(|identity| {
        !identity.released
            && identity.pool == root.pool
            && identity.cluster == root.cluster
            && identity.epoch == root.epoch
            && identity.domain == root.domain
    })
}

/// Verifies that no pool owns the domain, and returns its former pools.
fn takeable(owner: &Owner, order: &AttachDomain) -> Result<Vec<uuid::Uuid>, DomainError> {
    let root = &order.domain;
    match &owner.identity {
        Some(identity) if identity.released => {
            let mut pools = identity.former_pools.clone();
            pools.push(identity.pool);
            pools.retain(|pool| *pool != root.pool);
            pools.dedup();
            Ok(pools)
        }
        Some(identity) => {
            Err(DomainError::Taken { domain: root.domain, pool: identity.pool.to_string(), is_marked: true })
        }
        None if order.foreign => Ok(Vec::new()),
        None => Err(DomainError::Foreign { path: root.path().to_owned(), domain: root.domain.to_string() }),
    }
}

fn corrupt(root: &DomainRoot, reason: String) -> DomainError {
    DomainError::corrupt(format!("{}/{}/dom_md/metadata", root.path().display(), root.domain), reason)
}
