//! Tells an order which stamps its placement may have, and which one it must add.

use crate::state::State;
use crate::tables::work::Owner;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::feature_level::LEVEL_12;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::TxnId;
use sdm_proto::order::AttachDomain;
use sdm_proto::order::Order;
use sdm_proto::order::ReadCatalog;
use sdm_proto::stamp::Stamp;
use sdm_proto::stamp::StampOrder;
use sdm_proto::stamp::Stamps;
use sdm_proto::token::Token;

/// An older worker refuses to delete a directory with a stamp.
pub(crate) fn are_stamps_ordered(state: &State) -> bool {
    let mut live = state.workers.values().filter(|worker| worker.is_live());
    state.meta.feature_level >= LEVEL_12 && live.all(|worker| worker.supports(LEVEL_12))
}

/// The detach has removed all stamps. This one counts as ordered, because it is older than the placements' rows.
fn stamp_of_attach(state: &State, transaction: TxnId, attempt: Token) -> StampOrder {
    let new = Some(Stamp { cluster: state.cluster_id(), index: attempt.index, transaction, destination: None });
    StampOrder { placement: StampOrder::ALL, known: Stamps::default(), new }
}

/// An order that only reads gets nothing, because another transaction may stamp its placement meanwhile.
pub(super) fn add_stamps(state: &State, order: &mut Order, owner: Owner, txn: TxnId, attempt: Token) {
    // A copy of the log from before the upgrade can meet stamps before the level is raised again.
    if state.meta.feature_level < LEVEL_11 {
        return;
    }
    if let Order::AttachDomain(AttachDomain { domain, .. }) | Order::ReadCatalog(ReadCatalog { domain, .. }) = order {
        domain.stamps = are_stamps_ordered(state).then(|| Box::new(stamp_of_attach(state, txn, attempt)));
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
