//! Compares a placement's stamps with those that the cluster has ordered, and adds a new one.

use super::Domain;
use super::DomainError;
use sdm_proto::ids::ClusterId;
use sdm_proto::location::DomainRoot;
use sdm_proto::stamp::Stamp;
use uuid::Uuid;

/// Does what the order says about the stamps of this placement, if it says anything. Idempotent.
///
/// # Errors
/// The placement has a stamp that the cluster has forgotten. Nothing is changed then.
pub(super) async fn follow_order(domain: &dyn Domain, root: &DomainRoot, placement: Uuid) -> Result<(), DomainError> {
    follow_order_with(domain, root, placement, read_for_order(domain, root, placement).await?).await
}

/// The stamps that [`follow_order_with`] needs.
pub(super) async fn read_for_order(
    domain: &dyn Domain,
    root: &DomainRoot,
    placement: Uuid,
) -> Result<Vec<Stamp>, DomainError> {
    let is_ordered = root.stamps.as_ref().is_some_and(|order| order.placement == placement);
    if is_ordered { domain.stamps(placement).await } else { Ok(Vec::new()) }
}

/// Like [`follow_order`], for a caller that has read the stamps.
pub(super) async fn follow_order_with(
    domain: &dyn Domain,
    root: &DomainRoot,
    placement: Uuid,
    found: Vec<Stamp>,
) -> Result<(), DomainError> {
    let Some(order) = root.stamps.as_ref().filter(|order| order.placement == placement) else { return Ok(()) };
    let cluster = ClusterId::from_uuid(root.cluster);
    if let Some(stamp) = found.iter().find(|stamp| order.known.has_forgotten(cluster, stamp)) {
        return Err(DomainError::OldCopy {
            placement,
            action: stamp.action(),
            transaction: stamp.transaction.to_string(),
        });
    }
    let Some(new) = order.new.filter(|new| !found.contains(new)) else { return Ok(()) };
    match domain.replace_stamps(placement, &found, new).await {
        // A disk must be able to leave a domain that is full, read-only or failing.
        Err(DomainError::Storage(error)) if new.destination.is_some() => {
            tracing::warn!(%placement, %error, "cannot stamp a placement that its disk is about to leave");
            Ok(())
        }
        stamped => stamped,
    }
}
