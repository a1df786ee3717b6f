//! Decides whether a restored cluster may take a domain over.

use uuid::Uuid;

use super::DomainError;
use sdm_host_io::order::AdoptDomain;

/// Returns whether a domain with this owner already belongs to the order's cluster and epoch, or an error if it may not
/// be adopted.
pub(super) fn is_taken(cluster: Uuid, epoch: u64, order: &AdoptDomain) -> Result<bool, DomainError> {
    let root = &order.domain;
    let ours = cluster == root.cluster;
    if ours && epoch == root.epoch {
        return Ok(true);
    }
    if (ours || order.from.contains(&cluster)) && epoch < root.epoch {
        return Ok(false);
    }
    Err(DomainError::OtherCluster { domain: root.domain, cluster, epoch })
}
