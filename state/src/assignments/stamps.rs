//! Tells an order which stamps its placement may have, and which one it must add.

use crate::state::State;
use crate::tables::work::Owner;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::TxnId;
use sdm_proto::order::Order;
use sdm_proto::stamp::Stamp;
use sdm_proto::stamp::StampOrder;

/// An order that only reads gets nothing, because another transaction may stamp its placement meanwhile.
pub(super) fn add_stamps(state: &State, order: &mut Order, owner: Owner, txn: TxnId) {
    // A copy of the log from before the upgrade can meet stamps before the level is raised again.
    if state.meta.feature_level < LEVEL_11 {
        return;
    }
    let is_in_place = matches!(order, Order::ResizeVolume(_) | Order::MergeInPlace(_) | Order::CommitLayer(_));
    for (root, placement) in order.placements_mut() {
        let id = PlacementId::from_uuid(placement);
        let row = state.placements.get(&id).or_else(|| state.trash_at(id).map(|trash| &trash.placement));
        let last = row.and_then(|row| row.stamps.ordered.last().copied());
        let (known, new) = match owner {
            Owner::Deletion(garbage) => (state.garbage.get(&garbage).map(|row| &row.stamps), None),
            Owner::Projection(_) => {
                (row.map(|row| &row.stamps), last.filter(|last| last.cluster == state.cluster_id()))
            }
            Owner::Step(_) | Owner::Job(_) => {
                let departure = last.filter(|last: &Stamp| last.transaction == txn && last.destination.is_some());
                (row.filter(|_| is_in_place || departure.is_some()).map(|row| &row.stamps), departure)
            }
            Owner::Describe(_) => (None, None),
        };
        root.stamps = known.map(|known| Box::new(StampOrder { placement, known: known.clone(), new }));
    }
}
