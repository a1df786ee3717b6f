//! Tells a worker the extents of its grants, and derives the orders that release them.

use crate::live::txn_of_disk;
use crate::plan::shared_storage::block_guests;
use crate::shared_storage::block;
use crate::shared_storage::lockspaces;
use crate::shared_storage::luns;
use crate::state::State;
use crate::tables::shared_storage::extents::Fence;
use crate::tables::shared_storage::extents::Grant;
use crate::tables::shared_storage::extents::Growth;
use sdm_proto::block::GrantedExtents;
use sdm_proto::block::LunExtents;
use sdm_proto::block::Shortage;
use sdm_proto::guests::filled_bytes;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::ids::WorkerId;
use sdm_proto::order;
use sdm_proto::order::Assignment;
use sdm_proto::order::Order;
use sdm_proto::order::ReleaseExtents;
use sdm_proto::order::SealVolume;
use sdm_proto::order::SpeedLimit;
use sdm_proto::token::Token;

/// The maps come from the grants, so a host learns of no extent that could be freed without its consent.
pub(super) fn add_extents(state: &State, order: &mut Order, attempt: Token, worker: WorkerId) {
    for grant in block::grants_of(state, attempt, worker) {
        let maps = grant.placements.iter().filter_map(|placement| block::placement_map(state, *placement)).collect();
        let shortage = grant
            .shortage
            .as_ref()
            .map(|refusal| Shortage { message: refusal.message.to_string(), hint: refusal.hint.to_string() });
        let extents =
            GrantedExtents { maps, shortage, disposal: block::disposal(state, grant.domain), successor: None };
        let is_live = matches!(order, Order::Live(_));
        for (root, placement) in
            order.placements_mut().into_iter().filter(|(root, _)| root.domain == grant.domain.uuid())
        {
            // Each chain of a VM is opened on its own, and a VM can have many.
            let maps = extents.maps.iter().filter(|map| !is_live || map.placement == placement).cloned().collect();
            root.extents = Some(Box::new(GrantedExtents {
                maps,
                shortage: extents.shortage.clone(),
                successor: grant.successor.clone(),
                ..extents
            }));
        }
    }
}

/// `None` while a seal must wait.
pub(super) fn release(state: &State, grant: &Grant) -> Option<Assignment> {
    let mut domain = state.root_at(grant.domain, grant.location.clone());
    // A write may still be on its way to a missing LUN that the grant has extents on.
    let is_unused = |lun: &LunExtents| grant.placements.iter().all(|id| !luns::uses(state, *id, &lun.extents));
    domain.luns = block::row(state, grant.domain).and_then(|block| block.expected_luns(is_unused));
    let has_same_luns = state.domains.contains(&grant.domain) && !block::is_accepting(state, grant.domain);
    if has_same_luns
        && let Some(guest) = grant.guest
        && let Some(growth) = guest.growth
    {
        let (order, lease) = seal(state, grant, guest.disk, growth)?;
        return Some(without_txn(grant.id, order, lease));
    }
    let devices = if grant.guest.is_some() {
        let maps = grant.placements.iter().filter_map(|id| state.extent_maps.get(id));
        maps.flat_map(|map| map.allocations.clone()).collect()
    } else {
        Vec::new()
    };
    let order = ReleaseExtents { domain, attempt: grant.attempt, probe: has_same_luns, devices };
    Some(without_txn(grant.id, Order::ReleaseExtents(order), None))
}

/// The assignment of an order that does not belong to a step or a job.
pub(super) fn without_txn(token: Token, order: Order, lease: Option<order::Lease>) -> Assignment {
    Assignment {
        token,
        stop: false,
        speed_limit: SpeedLimit::default(),
        txn: TxnId::default(),
        attempt: 1,
        order,
        stream: None,
        lease,
        owner: String::new(),
        resume_point: Vec::new(),
        keeps_checkpoints: false,
        extent_bytes: None,
    }
}

fn seal(state: &State, grant: &Grant, disk: DiskId, growth: Growth) -> Option<(Order, Option<order::Lease>)> {
    // The result of a stage has the volume's length from before the seal, so it must be applied first.
    let stage = txn_of_disk(state, disk).and_then(|txn| state.work_of(State::work_owner(txn)));
    if growth.fence == Fence::NeedsWorker || stage.is_some_and(|work| work.attempt.is_some()) {
        return None;
    }
    let allocation = state.allocations.get(&growth.allocation)?.allocation.clone();
    let is_in_use = block_guests::writer(state, disk).is_some_and(|attachment| attachment.worker != growth.host)
        && block_guests::used_volumes(state, disk).iter().any(|used| used.grows && used.allocation.id == allocation.id);
    // An operator's confirmation can be wrong, and QEMU then still has the lease.
    let takes_lease = growth.fence == Fence::Inherited && !is_in_use;
    let worker = state.workers.get(&grant.worker)?;
    let host = if takes_lease { worker.joined(grant.domain) } else { None };
    let resource = order::Resource::Volume { placement: grant.placements.first()?.uuid(), volume: allocation.volume };
    let lease = lockspaces::enabled(state, grant.domain).zip(host).map(|(lockspace, host)| order::Lease {
        offset: lockspace.layout.map(|layout| layout.lease_offset(Some(allocation.slot))),
        ..lockspace.lease(host, resource)
    });
    let reserve = state.reserves.get(&(grant.domain, growth.host))?.extents.clone();
    let preallocated = state.volumes.get(&VolumeId::from_uuid(allocation.volume)).filter(|row| row.preallocated);
    let kept_bytes = preallocated.map_or(0, |row| filled_bytes(row.virtual_size));
    let order = SealVolume { domain: state.root(grant.domain)?, allocation, reserve, is_in_use, kept_bytes };
    Some((Order::SealVolume(order), lease))
}
