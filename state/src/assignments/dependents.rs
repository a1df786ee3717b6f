//! Finds the workers whose sets depend on the rows that differ between two states.
//!
//! Naming too many workers costs time, and omitting one delays its work. `invariants::WorkerSetCheck` finds omissions.

use crate::index::volume_users::VolumeUser;
use crate::live::txn_of_disk;
use crate::plan::shared_storage::block_guests;
use crate::runs::is_predecessor;
use crate::shared_storage::block;
use crate::shared_storage::reservations;
use crate::state::State;
use crate::tables::catalog::Disk;
use crate::tables::locks::Owner as LockOwner;
use crate::tables::locks::Resource;
use crate::tables::runs::Run;
use crate::tables::sessions::Holder;
use crate::tables::shared_storage::extents::ExtentMap;
use crate::tables::txn::Txn;
use crate::tables::work::Owner;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::VolumeId;
use sdm_proto::ids::WorkerId;
use std::collections::BTreeSet;

/// The workers that depend in `state` on a row that `other` lacks or has in another version. A caller passes the two
/// states in both orders.
pub(super) fn workers_of_changed_rows(state: &State, other: &State) -> BTreeSet<WorkerId> {
    // Naming each table makes the compiler ask about a new one.
    let State {
        sessions,
        workers,
        txns,
        jobs,
        garbage,
        projections,
        disks,
        volumes,
        placements,
        replicas,
        attachments,
        runs,
        definitions,
        allocations,
        extent_maps,
        grants,
        reserves,
        // The tracker compares these, because they concern all workers.
        meta: _,
        domains: _,
        // A version that an order names changes together with its replica.
        vm_versions: _,
        // No set depends on these.
        members: _,
        locks: _,
        saved_disks: _,
        forgotten: _,
        certificates: _,
        join_tokens: _,
        revoked_principals: _,
        gc_plans: _,
        hashes: _,
        events: _,
        index: _,
    } = state;
    let mut found = Dependents::new(state, other);
    for session in sessions.rows_not_in(&other.sessions) {
        if let Holder::Worker(worker) = session.holder {
            found.workers.insert(worker);
        }
    }
    for worker in workers.rows_not_in(&other.workers) {
        found.workers.insert(worker.identity.id);
    }
    for txn in txns.rows_not_in(&other.txns) {
        found.add_txn(txn);
    }
    for txn in jobs.rows_not_in(&other.jobs).filter_map(|job| txns.get(&job.txn)) {
        found.add_txn(txn);
    }
    for row in garbage.rows_not_in(&other.garbage) {
        found.add_work(Owner::Deletion(row.id));
        if let Some(placement) = row.placement {
            found.add_work(Owner::Projection(placement));
        }
    }
    for projection in projections.rows_not_in(&other.projections) {
        found.add_work(Owner::Projection(projection.placement));
    }
    for disk in disks.rows_not_in(&other.disks) {
        found.add_changed_disk(disk);
    }
    for volume in volumes.rows_not_in(&other.volumes) {
        found.add_users(volume.id);
    }
    for placement in placements.rows_not_in(&other.placements) {
        found.disks.insert(placement.disk);
    }
    for replica in replicas.rows_not_in(&other.replicas) {
        found.disks.extend(replica.disks.iter().map(|disk| disk.source));
        found.disks.extend(replica.targets());
    }
    for attachment in attachments.rows_not_in(&other.attachments) {
        found.disks.insert(attachment.disk);
    }
    for run in runs.rows_not_in(&other.runs) {
        found.add_run(run);
    }
    for run in definitions.rows_not_in(&other.definitions).filter_map(|vm| runs.get(&vm.definition.id)) {
        found.add_run(run);
    }
    for row in allocations.rows_not_in(&other.allocations) {
        found.block_domains.insert(row.domain);
        for placement in state.index.extents.users.get(row.allocation.id) {
            found.add_mappers(placement);
        }
    }
    for map in extent_maps.rows_not_in(&other.extent_maps) {
        found.add_map(map);
    }
    for grant in grants.rows_not_in(&other.grants) {
        found.block_domains.insert(grant.domain);
        found.workers.insert(grant.worker);
        found.workers.extend(grant.growth().map(|growth| growth.host));
        found.disks.extend(grant.guest.map(|guest| guest.disk));
    }
    for reserve in reserves.rows_not_in(&other.reserves) {
        found.block_domains.insert(reserve.domain);
        found.workers.insert(reserve.worker);
        let growths = block_guests::growths_of(state, (reserve.domain, reserve.worker));
        found.workers.extend(growths.map(|grant| grant.worker));
    }
    found.into_workers()
}

/// The workers found so far, and the objects whose workers are yet to be added.
struct Dependents<'s> {
    state: &'s State,
    other: &'s State,
    workers: BTreeSet<WorkerId>,
    disks: BTreeSet<DiskId>,
    /// Volumes that may have gained or lost their first or second disk.
    volumes: BTreeSet<VolumeId>,
    /// Domains whose extents or grants have changed.
    block_domains: BTreeSet<DomainId>,
}

impl<'s> Dependents<'s> {
    fn new(state: &'s State, other: &'s State) -> Self {
        Self {
            state,
            other,
            workers: BTreeSet::new(),
            disks: BTreeSet::new(),
            volumes: BTreeSet::new(),
            block_domains: BTreeSet::new(),
        }
    }

    fn into_workers(mut self) -> BTreeSet<WorkerId> {
        self.add_deletions();
        for disk in std::mem::take(&mut self.disks) {
            self.add_workers_of_disk(disk);
        }
        for domain in std::mem::take(&mut self.block_domains) {
            self.add_workers_of_block_domain(domain);
        }
        self.workers
    }

    fn add_work(&mut self, owner: Owner) {
        if let Some(attempt) = self.state.work_of(owner).and_then(|work| work.attempt.as_ref()) {
            self.workers.extend(attempt.workers());
        }
    }

    fn add_work_of(&mut self, txn: &Txn) {
        self.add_work(Owner::Step(txn.id));
        if let Some(job) = txn.job {
            self.add_work(Owner::Job(job));
        }
    }

    /// The stage of a live transaction decides the links and the devices of its disks.
    fn add_txn(&mut self, txn: &Txn) {
        if txn.phase.is_final() {
            return;
        }
        self.add_work_of(txn);
        if let Some(live) = txn.live() {
            self.disks.extend(&live.disks);
        }
    }

    /// An order reads only disks that its transaction has locked.
    fn add_lock_holders(&mut self, resource: &Resource) {
        let state = self.state;
        for id in state.index.lock_queues.holders(resource) {
            let txn = state.locks.get(&id).and_then(|lock| match lock.owner {
                LockOwner::Txn(txn) => Some(txn),
                LockOwner::Session(_) => lock.txn,
            });
            if let Some(txn) = txn.and_then(|txn| state.txns.get(&txn)) {
                self.add_work_of(txn);
            }
        }
    }

    /// Orders say whether a volume is shared in a domain, and whether it is in use there. Further clones change neither.
    fn add_changed_disk(&mut self, disk: &Disk) {
        self.disks.insert(disk.id);
        let domain = self.state.domain_of(disk).map(|domain| domain.id);
        for &volume in &disk.volumes {
            if domain.is_none_or(|domain| self.other.users_in(volume, domain).nth(1).is_none()) {
                self.volumes.insert(volume);
                self.add_users(volume);
            }
        }
    }

    fn add_users(&mut self, volume: VolumeId) {
        let state = self.state;
        for user in state.volume_users(volume) {
            match user {
                VolumeUser::Disk(disk) => _ = self.disks.insert(disk),
                VolumeUser::Trash(garbage) => {
                    if let Some(placement) = state.garbage.get(&garbage).and_then(|row| row.placement) {
                        self.add_work(Owner::Projection(placement));
                    }
                }
            }
        }
    }

    /// A deletion names those of its volumes that a disk uses.
    fn add_deletions(&mut self) {
        if self.volumes.is_empty() {
            return;
        }
        let state = self.state;
        for garbage in state.index.deleting.iter().filter_map(|id| state.garbage.get(id)) {
            if garbage.volumes.iter().any(|volume| self.volumes.contains(volume)) {
                self.add_work(Owner::Deletion(garbage.id));
            }
        }
    }

    fn add_run(&mut self, run: &Run) {
        let state = self.state;
        self.disks.extend(run.disks.keys());
        for side in &run.sides {
            self.workers.insert(side.worker);
            if state.workers.get(&side.worker).is_some_and(|row| !row.is_live()) {
                let all = state.workers.values().map(|row| row.identity.id);
                self.workers.extend(all.filter(|worker| is_predecessor(state, side, *worker)));
            }
        }
    }

    fn add_mappers(&mut self, placement: PlacementId) {
        self.workers.extend(block::grants_on(self.state, placement).map(|grant| grant.worker));
        self.disks.extend(self.state.placements.get(&placement).map(|row| row.disk));
    }

    /// An attempt's extents include the number of maps that name each allocation.
    fn add_map(&mut self, map: &ExtentMap) {
        self.block_domains.insert(map.domain);
        self.add_mappers(map.placement);
        for &allocation in &map.allocations {
            let of_attempts = block::grants_on_allocation(self.state, allocation).filter(|grant| grant.guest.is_none());
            self.workers.extend(of_attempts.map(|grant| grant.worker));
        }
    }

    fn add_workers_of_disk(&mut self, id: DiskId) {
        let state = self.state;
        self.workers.extend(state.attachments_of(id).map(|attachment| attachment.worker));
        self.workers.extend(block_guests::grants_of_disk(state, id).map(|grant| grant.worker));
        self.add_lock_holders(&Resource::Disk(id));
        if let Some(txn) = txn_of_disk(state, id) {
            self.add_work_of(txn);
        }
        let Some(placement) = state.disks.get(&id).and_then(|disk| state.placements.get(&disk.placement)) else {
            return;
        };
        self.add_work(Owner::Projection(placement.id));
        // The order that detaches a domain has its catalog.
        let domain = Resource::Domain(placement.domain);
        if state.index.lock_queues.is_held_exclusively(&domain) {
            self.add_lock_holders(&domain);
        }
    }

    /// A revocation names the volumes of the lost host, and each reserve's surplus depends on the free space.
    fn add_workers_of_block_domain(&mut self, domain: DomainId) {
        let task = reservations::of(self.state, domain).and_then(|reservation| reservation.task.as_ref());
        self.workers.extend(task.map(|task| task.worker));
        let own_max = block_guests::target_max(self.state, domain);
        let other_max = block_guests::target_max(self.other, domain);
        for reserve in block::reserves_in(self.state, domain) {
            if block_guests::surplus_extents(reserve, own_max) != block_guests::surplus_extents(reserve, other_max) {
                self.workers.insert(reserve.worker);
            }
        }
    }
}
