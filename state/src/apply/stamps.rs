//! Orders the stamps of placements, and suspends a cluster that meets a stamp which it has not ordered (see
//! [`sdm_proto::stamp`]).

use crate::state::State;
use crate::tables::catalog::Placement;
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

/// A copy of the log that is taken during a transaction calls its result an attempt that did not commit. A stamp after
/// the commit contradicts that, but costs an order and an entry, so short transactions get none.
const LONG_TXN_MS: u64 = 1_000;

/// An older worker refuses to delete a directory with a stamp.
fn are_stamps_ordered(state: &State) -> bool {
    let mut live = state.workers.values().filter(|worker| worker.is_live());
    state.meta.feature_level >= LEVEL_12 && live.all(|worker| worker.supports(LEVEL_12))
}

/// The stamps of a placement that enters the catalog from the storage, where it may have been stamped before.
pub(in crate::apply) fn all_earlier(state: &State) -> Stamps {
    let since_index = if state.meta.feature_level >= LEVEL_12 { state.meta.applied_index } else { 0 };
    Stamps { since_index, ordered: Vec::new() }
}

fn order(state: &mut State, id: PlacementId, transaction: TxnId, destination: Option<DomainId>) -> bool {
    let Some(placement) = state.placements.get(&id) else { return false };
    let last = placement.stamps.ordered.last();
    let is_ordered = last.is_some_and(|last| (last.transaction, last.destination) == (transaction, destination));
    if is_ordered || !are_stamps_ordered(state) {
        return false;
    }
    let mut placement = placement.clone();
    let stamp = Stamp { cluster: state.cluster_id(), index: state.meta.applied_index, transaction, destination };
    placement.stamps.push(stamp);
    state.put_placement(placement);
    true
}

/// Call when an attempt of the transaction begins to build a placement in this domain. If that is to replace another
/// one, the attempt stamps the old one first.
pub(in crate::apply) fn order_departure(state: &mut State, txn: TxnId, destination: DomainId) {
    let disk = state.txns.get(&txn).and_then(|txn| state.disks.get(&txn.marker.as_ref()?.disk?));
    if let Some(disk) = disk {
        order(state, disk.placement, txn, Some(destination));
    }
}

/// Has a projection stamp a placement that earlier entries call garbage.
pub(in crate::apply) fn order_kept(state: &mut State, placement: PlacementId, txn: TxnId) {
    if order(state, placement, txn, None) {
        state.want_projection(placement);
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
        let placement = state.placements.get(&id).or_else(|| state.trash_at(id).map(|trash| &trash.placement));
        let last = placement.and_then(|placement| placement.stamps.ordered.last());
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
