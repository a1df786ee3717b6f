//! Orders the stamps of placements, and suspends a cluster that meets a stamp which it has not ordered (see
//! [`sdm_proto::stamp`]).

use crate::assignments::stamps::are_stamps_ordered;
use crate::state::State;
use crate::tables::catalog::Placement;
use crate::tables::locks::Resource;
use crate::tables::projections::Projection;
use crate::tables::replicas::Replica;
use crate::tables::reply::Reply;
use crate::tables::work::Attempt;
use crate::tables::work::Owner;
use sdm_proto::feature_level::LEVEL_12;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::TxnId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Refusal;
use sdm_proto::stamp::Stamp;
use sdm_proto::stamp::Stamps;
use sdm_proto::token::Token;

/// A copy of the log that is taken during a transaction calls its result an attempt that did not commit. A stamp after
/// the commit contradicts that, but costs an order and an entry, so short transactions get none.
const LONG_TXN_MS: u64 = 1_000;

/// The stamps of a placement that enters the catalog from the storage, where it may have been stamped before.
pub(in crate::apply) fn all_earlier(state: &State) -> Stamps {
    let since_index = if state.meta.feature_level >= LEVEL_12 { state.meta.applied_index } else { 0 };
    Stamps { since_index, ordered: Vec::new() }
}

/// The placement may be in the trash.
fn order(state: &mut State, id: PlacementId, transaction: TxnId, destination: Option<DomainId>) -> bool {
    let Some(placement) = placement_or_trash(state, id) else { return false };
    let last = placement.stamps.ordered.last();
    let is_ordered = last.is_some_and(|last| (last.transaction, last.destination) == (transaction, destination));
    if is_ordered || !are_stamps_ordered(state) {
        return false;
    }
    let mut placement = placement.clone();
    let stamp = Stamp { cluster: state.cluster_id(), index: state.meta.applied_index, transaction, destination };
    placement.stamps.push(stamp);
    match state.index.trashed.get(&id).copied() {
        Some(garbage) => state.change_garbage(garbage, |row| {
            row.stamps = placement.stamps.clone();
            if let Some(trash) = &mut row.trash {
                trash.placement = placement;
            }
        }),
        None => state.put_placement(placement),
    }
    true
}

fn placement_or_trash(state: &State, id: PlacementId) -> Option<&Placement> {
    state.placements.get(&id).or_else(|| state.trash_at(id).map(|trash| &trash.placement))
}

/// Call when an attempt of the transaction begins to build a placement in this domain. If that is to replace another
/// one, the attempt stamps the old one first.
pub(in crate::apply) fn order_departure(state: &mut State, txn: TxnId, destination: DomainId) {
    let disk = state.txns.get(&txn).and_then(|txn| state.disks.get(&txn.marker.as_ref()?.disk?));
    if let Some(disk) = disk {
        order(state, disk.placement, txn, Some(destination));
    }
}

/// Has a projection stamp a placement that a copy of the earlier log would delete, or give to the wrong guest.
pub(in crate::apply) fn order_kept(state: &mut State, placement: PlacementId, txn: TxnId) {
    if !order(state, placement, txn, None) {
        return;
    }
    let is_only_stamp = !has_pending_metadata(state, placement);
    // An earlier failure, such as a restart of the worker, must neither delay the stamp nor end the wait for it.
    state.retry_projection(placement);
    if let Some(mut projection) = state.projections.get(&placement).cloned() {
        projection.work.last_error = None;
        state.put_projection(Projection { is_only_stamp, ..projection });
    }
}

/// Whether the placement's `.meta` files differ from the catalog until a projection has run.
#[must_use]
pub fn has_pending_metadata(state: &State, placement: PlacementId) -> bool {
    state.projections.get(&placement).is_some_and(|projection| !projection.is_only_stamp)
}

/// Call when an operator holds a point of the replica.
pub(in crate::apply) fn order_held(state: &mut State, replica: &Replica, txn: TxnId) {
    for id in replica.targets() {
        // An order that is running does not know the new stamp, and would take it for a forgotten one.
        let disk = state.disks.get(&id).filter(|_| state.locks_at(&Resource::Disk(id)).is_empty());
        if let Some(disk) = disk {
            order_kept(state, disk.placement, txn);
        }
    }
}

/// Puts a placement into the catalog that its transaction has built.
pub(in crate::apply) fn commit_placement(state: &mut State, placement: Placement) {
    let (id, txn) = (placement.id, placement.txn);
    state.put_placement(placement);
    let began_ms = state.txns.get(&txn).map_or(state.meta.clock_ms, |txn| txn.began_ms);
    if state.meta.clock_ms.saturating_sub(began_ms) >= LONG_TXN_MS {
        order_kept(state, id, txn);
    }
}

/// Call with each refusal of a worker.
pub(in crate::apply) fn attempt_refused(state: &mut State, owner: Owner, attempt: &Attempt, refusal: &Refusal) {
    if refusal.reason != Reason::OldCopy || state.meta.feature_level < LEVEL_12 {
        return;
    }
    // A projection holds no lock, so it can meet a stamp that was ordered after it had begun.
    if let Owner::Projection(id) = owner {
        let last = placement_or_trash(state, id).and_then(|placement| placement.stamps.ordered.last());
        if last.is_some_and(|last| last.index > attempt.token.index) {
            return;
        }
    }
    state.meta.rolled_back.get_or_insert_with(|| refusal.message.clone());
}

/// Judges a stamp that a check has found. The placement may have changed since.
pub(in crate::apply) fn report(state: &mut State, id: PlacementId, stamp: &Stamp) -> Result<Reply, Refusal> {
    let Some(placement) = state.placements.get(&id) else { return Ok(Reply::Done) };
    if !placement.stamps.has_forgotten(state.cluster_id(), stamp) {
        return Ok(Reply::Done);
    }
    let evidence = format!(
        "placement {id} of {} was {} by transaction {}, which the cluster has forgotten",
        state.disk_label(placement.disk),
        stamp.action(),
        stamp.transaction
    );
    state.meta.rolled_back.get_or_insert(evidence.into());
    state.refuse_rolled_back().map(|()| Reply::Done)
}

/// Judges the mark of a placement that the catalog lacks.
pub(in crate::apply) fn report_mark(state: &mut State, token: Token, txn: TxnId) -> Result<Reply, Refusal> {
    if has_forgotten_attempt(state, token, txn) {
        let placement = token.placement(state.cluster_id());
        let evidence =
            format!("placement {placement} was created by transaction {txn}, which the cluster has forgotten");
        state.meta.rolled_back.get_or_insert(evidence.into());
    }
    state.refuse_rolled_back().map(|()| Reply::Done)
}

/// Whether this cluster has given the token to the transaction in entries that it has lost. The log keeps each
/// transaction that has ended since the last pruned one.
#[must_use]
pub fn has_forgotten_attempt(state: &State, token: Token, txn: TxnId) -> bool {
    let is_in_catalog = state.placements.get(&token.placement(state.cluster_id())).is_some_and(|row| row.txn == txn);
    let is_retained = token.epoch == state.meta.epoch && token.index > state.meta.prune_floor;
    is_retained && !is_in_catalog && !state.txns.contains(&txn)
}

/// A restored cluster does not know how these transactions have ended, so their stamps count as later ones.
pub(in crate::apply) fn forget_open_txns(state: &mut State) {
    for placement in state.placements.clone().values() {
        let is_open = |stamp: &Stamp| state.index.open_txns.contains(&stamp.transaction);
        if placement.stamps.ordered.iter().any(is_open) {
            let mut placement = placement.clone();
            placement.stamps.ordered.retain(|stamp| !is_open(stamp));
            state.put_placement(placement);
        }
    }
}
