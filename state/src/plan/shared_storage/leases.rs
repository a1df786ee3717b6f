//! Decides which storage lease a piece of work needs, and which lost holders of leases the workers must watch.

use crate::plan::disk::volumes::in_place_volume;
use crate::plan::disk::volumes::repaired_volume;
use crate::plan::vm::live_merge::Merge;
use crate::runs;
use crate::runs::fencing::covering_leases;
use crate::shared_storage::block;
use crate::shared_storage::lockspaces::Lockspace;
use crate::shared_storage::lockspaces::check_joinable;
use crate::shared_storage::lockspaces::enabled;
use crate::shared_storage::lockspaces::joiners;
use crate::shared_storage::lockspaces::lockspace;
use crate::shared_storage::lockspaces::new_lockspace;
use crate::shared_storage::reservations;
use crate::state::State;
use crate::tables::shared_storage::leases::Lease;
use crate::tables::txn::Preparation;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use crate::tables::txn::domain_spec::DomainChange;
use crate::tables::txn::live::Stage;
use crate::tables::work::Owner;
use sdm_proto::feature_level::LEVEL_8;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::VolumeId;
use sdm_proto::ids::WorkerId;
use sdm_proto::order;
use sdm_proto::refusal::Refusal;
use std::collections::BTreeSet;

/// The lockspace that the worker of the next attempt must have joined.
#[must_use]
pub fn needed_lockspace(state: &State, owner: Owner) -> Option<Lockspace<'_>> {
    match owner {
        Owner::Describe(domain) => enabled(state, domain),
        Owner::Step(id) => lockspace_of_step(state, state.txns.get(&id)?),
        Owner::Job(_) | Owner::Deletion(_) | Owner::Projection(_) => None,
    }
}

fn lockspace_of_step<'s>(state: &'s State, txn: &'s Txn) -> Option<Lockspace<'s>> {
    // Reading a size needs the lease only as proof that an earlier writer has stopped.
    if txn.is_measuring() && !txn.step.as_ref()?.must_take_lease {
        return None;
    }
    let only_reads = txn.will_measure_merge() || txn.reads_catalog();
    if only_reads || txn.preparation() == Some(Preparation::InitLeases) {
        return None;
    }
    // A discard changes no metadata of its domain.
    if txn.discard().is_some() {
        return None;
    }
    if let Spec::Domain(change) = &txn.spec {
        return new_lockspace(state, txn).or_else(|| enabled(state, change.domain()));
    }
    let (placement, _) = written_volume(state, txn)?;
    enabled(state, state.placements.get(&placement)?.domain)
}

/// The volume that the transaction changes in place.
fn written_volume(state: &State, txn: &Txn) -> Option<(PlacementId, VolumeId)> {
    let volume = match txn.live() {
        // Once QEMU is gone, a worker restores the backing name that a merge may have changed.
        Some(live) if live.run_ended.is_some() && matches!(txn.live_stage(), Some(Stage::Pull | Stage::Commit)) => {
            Merge::of(state, txn)?.rebased()?
        }
        // QEMU holds the lease.
        Some(_) => return None,
        None => in_place_volume(state, txn).or_else(|| repaired_volume(state, txn))?,
    };
    Some((state.disks.get(&txn.spec.describe().disk?)?.placement, volume.id))
}

/// The lease of an attempt that is assigned to this worker now.
pub(crate) fn lease_for(state: &State, owner: Owner, worker: WorkerId) -> Option<Lease> {
    let domain = needed_lockspace(state, owner)?.domain;
    let txn = state.owning_txn(owner);
    // The last step of enabling only waits for a joined worker, and writes nothing.
    if txn.is_some_and(|txn| matches!(txn.spec, Spec::Domain(DomainChange::EnableSanlock { .. }))) {
        return None;
    }
    Some(Lease { domain, host: state.workers.get(&worker)?.joined(domain)? })
}

/// Adds the resource to a lease of this work.
#[must_use]
pub fn named(state: &State, owner: Owner, lease: Lease) -> Option<order::Lease> {
    let lockspace = lockspace(state, lease.domain)?;
    let Some((placement, volume)) = state.owning_txn(owner).and_then(|txn| written_volume(state, txn)) else {
        return Some(lockspace.lease(lease.host, order::Resource::Domain));
    };
    let resource = order::Resource::Volume { placement: placement.uuid(), volume: volume.uuid() };
    // Without an allocation, the order fails under the domain lease's offset before it writes.
    let slot = block::allocation_of(state, placement, volume).map(|allocation| allocation.slot);
    Some(order::Lease {
        offset: lockspace.layout.map(|layout| layout.lease_offset(slot)),
        ..lockspace.lease(lease.host, resource)
    })
}

/// Each worker that may be writing under a lease, with the work and the lease.
pub fn holders(state: &State) -> impl Iterator<Item = (Owner, WorkerId, Lease)> + '_ {
    let works = state.index.leased.iter().filter_map(|owner| Some((*owner, state.work_of(*owner)?)));
    works.flat_map(|(owner, work)| {
        let current = work.in_place_writer().or_else(|| work.attempt.as_ref().map(|at| (at.worker, at.lease)));
        let late = work.late.iter().map(|pin| (pin.worker, pin.lease));
        current.into_iter().chain(late).filter_map(move |(worker, lease)| Some((owner, worker, lease?)))
    })
}

/// The [`holders`] whose worker is lost.
pub fn lost_holders(state: &State) -> impl Iterator<Item = (Owner, WorkerId, Lease)> + '_ {
    holders(state).filter(|(_, worker, _)| state.workers.get(worker).is_some_and(|row| !row.is_live()))
}

/// The hosts that workers report on, as lockspace and host id. Only lost holders are watched, so a lost worker without
/// leased work or VMs causes no log entries.
#[must_use]
pub fn watched_hosts(state: &State) -> BTreeSet<(DomainId, u32)> {
    let of_vms = runs::lost_sides(state).filter_map(|(run, side)| covering_leases(state, run, side)).flatten();
    lost_holders(state)
        .map(|(_, _, lease)| lease)
        .chain(of_vms)
        .chain(reservations::watched_leases(state))
        .map(|lease| (lease.domain, lease.host.id))
        .collect()
}

/// Refuses a transaction that needs a lease which no worker can take.
pub(crate) fn check_start(state: &State, txn: &Txn) -> Result<(), Refusal> {
    let Some(lockspace) = lockspace_at_start(state, txn) else { return Ok(()) };
    // A failure to join a lockspace that is off is left over from an earlier try.
    let is_disabled = enabled(state, lockspace.domain).is_none();
    if is_disabled && has_able_joiner(state, lockspace) {
        return Ok(());
    }
    check_joinable(state, lockspace)
}

/// The lockspace that the transaction turns on, or that of the domain in which it takes a lease.
fn lockspace_at_start<'s>(state: &'s State, txn: &'s Txn) -> Option<Lockspace<'s>> {
    if let Some(lockspace) = new_lockspace(state, txn) {
        return Some(lockspace);
    }
    if let Some(domain) = txn.spec.describe().leased_domain {
        return enabled(state, domain);
    }
    let (placement, _) = written_volume(state, txn)?;
    enabled(state, state.domain_of_placement(placement)?)
}

fn has_able_joiner(state: &State, lockspace: Lockspace<'_>) -> bool {
    joiners(state, lockspace).any(|worker| worker.takes_work() && worker.supports(LEVEL_8))
}
