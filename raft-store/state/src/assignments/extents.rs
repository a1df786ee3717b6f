//! Tells a worker the extents of its grants, and derives the orders that release them.

use crate::block;
use crate::state::State;
use crate::tables::extents::Grant;
use sdm_proto::block::GrantedExtents;
use sdm_proto::block::Shortage;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::WorkerId;
use sdm_proto::order::Assignment;
use sdm_proto::order::Order;
use sdm_proto::order::Pace;
use sdm_proto::order::ReleaseExtents;
use sdm_proto::token::Token;

/// The maps come from the grants, so a host learns of no extent that could be freed without its consent.
pub(super) fn add_extents(state: &State, order: &mut Order, attempt: Token, worker: WorkerId) {
    for grant in block::grants_of(state, attempt, worker) {
        let maps = grant.placements.iter().filter_map(|placement| block::placement_map(state, *placement)).collect();
        let shortage = grant
            .shortage
            .as_ref()
            .map(|refusal| Shortage { message: refusal.message.to_string(), hint: refusal.hint.to_string() });
        let extents = GrantedExtents { maps, shortage };
        for (root, _) in order.placements_mut().into_iter().filter(|(root, _)| root.domain == grant.domain.uuid()) {
            root.extents = Some(Box::new(extents.clone()));
        }
    }
}

pub(super) fn release(state: &State, grant: &Grant) -> Assignment {
    let (domain, probe) = (state.root_at(grant.domain, grant.location.clone()), state.domains.contains(&grant.domain));
    Assignment {
        token: grant.id,
        stop: false,
        pace: Pace::default(),
        txn: TxnId::default(),
        attempt: 1,
        order: Order::ReleaseExtents(ReleaseExtents { domain, attempt: grant.attempt, probe }),
        stream: None,
        lease: None,
        owner: String::new(),
        resume_point: Vec::new(),
        keeps_checkpoints: false,
        extent_bytes: None,
    }
}
