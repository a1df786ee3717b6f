//! Changes the name or the owner in a block domain's header.

use crate::domain::DomainError;
use crate::domain::block::Luns;
use crate::domain::block::header::Owner;
use crate::domain::block::luns::require_owner;
use crate::domain::takeover::is_taken;
use sdm_host_io::driver::Storage;
use sdm_host_io::order::AdoptDomain;
use sdm_host_io::order::RenameDomain;

/// Idempotent. The volume group's tags keep the old name until the domain grows or is detached.
pub async fn rename_domain<S: Storage>(storage: &S, order: &RenameDomain) -> Result<(), DomainError> {
    let luns = Luns::open_in_pool(storage, &order.domain).await?;
    // A pending name would keep an interrupted detach from being repeated.
    require_owner(luns.domain(), Owner { is_released: false, ..*luns.owner() }, Owner::of(&order.domain))?;
    luns.header()?.write_name(&order.description)
}

/// Takes the domain over from an earlier cluster of the pool. Idempotent.
///
/// A LUN has no exclusive write. If two restored clusters do this at the same moment, both may succeed. The later write
/// then decides, because every order verifies the owner.
pub async fn adopt_domain<S: Storage>(storage: &S, order: &AdoptDomain) -> Result<(), DomainError> {
    let luns = Luns::open_in_pool(storage, &order.domain).await?;
    let header = luns.header()?;
    let Owner { cluster, epoch, is_released, .. } = header.owner().unwrap_or(*luns.owner());
    if is_released {
        return Err(DomainError::Released { domain: luns.domain() });
    }
    // A domain that is taken already may have only one copy written.
    is_taken(cluster, epoch, order)?;
    header.write_owner(&Owner::of(&order.domain))?;
    Luns::open(storage, &order.domain).await.map(|_| ())
}
