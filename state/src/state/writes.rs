//! The functions that change rows. Each updates the indexes and emits events. Callers validate the change.

use crate::index::deadlines;
use crate::index::volume_users::VolumeUser;
use crate::state::State;
use crate::state::damage;
use crate::state::extents::index_pools;
use crate::state::extents::mark_changed;
use crate::state::hosts;
use crate::state::runs::follow_placement;
use crate::state::tasks::index_task;
use crate::tables::catalog::Disk;
use crate::tables::catalog::Domain;
use crate::tables::catalog::Placement;
use crate::tables::catalog::Volume;
use crate::tables::cluster::members::Member;
use crate::tables::cluster::state_hashes::HashPoint;
use crate::tables::cluster::workers::Worker;
use crate::tables::forgotten_domains::Forgotten;
use crate::tables::gc::garbage::Garbage;
use crate::tables::gc::garbage::Kind as GarbageKind;
use crate::tables::gc::plans::GcPlan;
use crate::tables::gc::proof::Doubt;
use crate::tables::jobs::Job;
use crate::tables::locks::LockSet;
use crate::tables::locks::Owner as LockOwner;
use crate::tables::projections::Projection;
use crate::tables::sessions::Session;
use crate::tables::table::Sum;
use crate::tables::table::hash_of;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use crate::tables::work::Owner;
use sdm_proto::feature_level::LEVEL_8;
use sdm_proto::feature_level::LEVEL_9;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::token::Token;

impl State {
    pub(crate) fn put_member(&mut self, member: Member) {
        self.emit_member_event(&member);
        self.members.put(member.id, member);
    }

    pub(crate) fn put_session(&mut self, session: Session) {
        // A session's row is written with each of its requests, its nonce never changes.
        if self.index.nonces.get(session.nonce.as_str()) != Some(&session.id) {
            self.index.nonces.insert(session.nonce.as_str().into(), session.id);
        }
        self.sessions.put(session.id, session);
    }

    /// Removes a session, but not its locks.
    pub(crate) fn remove_session(&mut self, id: u64) {
        if let Some(session) = self.sessions.get(&id) {
            self.index.nonces.remove(session.nonce.as_str());
        }
        self.sessions.remove(&id);
    }

    pub(crate) fn put_worker(&mut self, mut worker: Worker) {
        hosts::remember_losses(self, &mut worker);
        self.emit_worker_event(&worker);
        if let Some(old) = self.workers.get(&worker.identity.id) {
            self.index.contents.leave(old);
        }
        self.index.contents.arrive(&worker);
        self.index.slots_changed = true;
        self.workers.put(worker.identity.id, worker);
    }

    pub(crate) fn put_lock(&mut self, lock: LockSet) {
        self.touch_lock(lock.id, Some(lock.granted.is_some()));
        if let Some(old) = self.locks.get(&lock.id) {
            for entry in deadlines::of_lock(old) {
                self.index.due.remove(&entry);
            }
            self.index.lock_queues.remove(old);
            if let LockOwner::Session(session) = old.owner
                && old.owner != lock.owner
                && let Some(own) = self.index.session_locks.get_mut(&session)
            {
                own.remove(lock.id);
                if own.is_empty() {
                    self.index.session_locks.remove(&session);
                }
            }
        }
        for entry in deadlines::of_lock(&lock) {
            self.index.due.insert(entry);
        }
        self.index.lock_queues.insert(&lock);
        if let LockOwner::Session(session) = lock.owner {
            self.index.session_locks.entry(session).or_default().insert(lock.id);
        }
        self.locks.put(lock.id, lock);
    }

    pub(crate) fn remove_lock(&mut self, id: u64) -> Option<LockSet> {
        let lock = self.locks.get(&id)?.clone();
        self.touch_lock(id, None);
        for entry in deadlines::of_lock(&lock) {
            self.index.due.remove(&entry);
        }
        self.index.lock_queues.remove(&lock);
        if let LockOwner::Session(session) = lock.owner
            && let Some(own) = self.index.session_locks.get_mut(&session)
        {
            own.remove(id);
            if own.is_empty() {
                self.index.session_locks.remove(&session);
            }
        }
        self.locks.remove(&id);
        Some(lock)
    }

    pub(crate) fn put_domain(&mut self, domain: Domain) {
        self.emit_domain_event(&domain);
        let old = self.domains.get(&domain.id);
        if let Some(old) = old.filter(|old| old.name != domain.name) {
            self.index.domain_names.remove(&old.name);
        }
        let old_work = old.and_then(|old| old.describing.as_deref().cloned());
        self.index_work(Owner::Describe(domain.id), old_work, domain.describing.as_deref());
        if domain.describing.is_some() {
            self.index.describing.insert(domain.id);
        } else {
            self.index.describing.remove(&domain.id);
        }
        self.index.domain_names.insert(domain.name.clone(), domain.id);
        for entry in self.domains.get(&domain.id).into_iter().flat_map(deadlines::of_domain) {
            self.index.due.remove(&entry);
        }
        if let Some(entry) = deadlines::of_domain(&domain) {
            self.index.due.insert(entry);
        }
        if let Some(block) = &domain.block {
            index_pools(self, domain.id, block);
        }
        self.domains.put(domain.id, domain);
    }

    /// Removes a domain, which must be empty.
    pub(crate) fn remove_domain(&mut self, id: DomainId) {
        let Some(domain) = self.domains.get(&id).cloned() else { return };
        self.index_work(Owner::Describe(id), domain.describing.as_deref().cloned(), None);
        self.index.describing.remove(&id);
        self.index.domain_names.remove(&domain.name);
        if let Some(entry) = deadlines::of_domain(&domain) {
            self.index.due.remove(&entry);
        }
        self.index.extents.pools.remove(&id);
        self.domains.remove(&id);
    }

    pub(crate) fn put_disk(&mut self, disk: Disk) {
        let old = self.disks.get(&disk.id).map(|old| old.volumes.as_slice()).unwrap_or_default();
        self.index.volume_users.change(VolumeUser::Disk(disk.id), old, &disk.volumes);
        self.put_disk_alone(disk);
    }

    /// Stores a disk without updating the index of volume users.
    pub(crate) fn put_disk_alone(&mut self, mut disk: Disk) {
        if self.meta.feature_level < LEVEL_8 {
            // An older member would drop the field, and its rows would differ.
            disk.created_unix_ms = 0;
        }
        if self.meta.feature_level < LEVEL_9 {
            // It can come with the catalog of an attached domain.
            disk.foreign_chain = None;
        }
        self.emit_disk_event(&disk);
        if let Some(old) = self.disks.get(&disk.id).filter(|old| old.name != disk.name) {
            self.index.disk_names.remove(&old.name);
        }
        self.index.disk_names.insert(disk.name.clone(), disk.id);
        if disk.unmeasured_since.is_some() {
            self.index.unmeasured_disks.insert(disk.id);
        } else {
            self.index.unmeasured_disks.remove(&disk.id);
        }
        if disk.foreign_chain.is_some() {
            self.index.foreign_chains.insert(disk.id);
        } else {
            self.index.foreign_chains.remove(&disk.id);
        }
        if disk.later_change.is_some() {
            self.index.later_changes.insert(disk.id);
        } else {
            self.index.later_changes.remove(&disk.id);
        }
        self.disks.put(disk.id, disk);
    }

    pub(crate) fn put_volume(&mut self, mut volume: Volume) {
        // An older member would drop these fields, and its rows would differ.
        if self.meta.feature_level < LEVEL_8 {
            volume.digest = None;
        }
        if self.meta.feature_level < LEVEL_8
            && let Some(snapshot) = &mut volume.snapshot
        {
            snapshot.created_unix_ms = 0;
        }
        if self.meta.feature_level < LEVEL_9
            && let Some(snapshot) = &mut volume.snapshot
        {
            snapshot.clear_level_9_fields();
        }
        if self.meta.feature_level < LEVEL_10 {
            volume.clear_level_10_fields();
        }
        if volume.overwritten
            && let Some(snapshot) = &mut volume.snapshot
        {
            // The volume's own id belonged to a snapshot that was deleted.
            snapshot.id.get_or_insert(VolumeId::derive("snapshot", &[snapshot.txn.bytes(), volume.id.bytes()]));
        }
        damage::carry_over(self, &mut volume);
        let hash = hash_of(&volume.id, &volume);
        self.put_hashed_volume(volume, hash);
    }

    pub(crate) fn put_hashed_volume(&mut self, volume: Volume, hash: Sum) {
        if volume.legal {
            self.index.illegal_volumes.remove(&volume.id);
        } else {
            self.index.illegal_volumes.insert(volume.id);
        }
        if volume.fault().is_some() {
            self.index.unsound_volumes.insert(volume.id);
        } else {
            self.index.unsound_volumes.remove(&volume.id);
        }
        self.index.pending_merges.update(&volume);
        self.volumes.put_hashed(volume.id, volume, hash);
    }

    pub(crate) fn remove_volume(&mut self, id: &VolumeId) {
        self.index.illegal_volumes.remove(id);
        self.index.unsound_volumes.remove(id);
        self.index.pending_merges.remove(id);
        self.volumes.remove(id);
    }

    pub(crate) fn put_placement(&mut self, placement: Placement) {
        self.emit_placement_event(&placement, true);
        if let Some(old) = self.placements.get(&placement.id) {
            self.index.contents.unplace(old);
        }
        self.index.contents.place(&placement);
        self.reindex_attachments(&placement);
        follow_placement(self, &placement);
        self.placements.put(placement.id, placement);
    }

    pub(crate) fn remove_placement(&mut self, id: PlacementId) {
        if let Some(old) = self.placements.get(&id).cloned() {
            self.index.contents.unplace(&old);
            self.emit_placement_event(&old, false);
        }
        self.placements.remove(&id);
    }

    pub(crate) fn put_txn(&mut self, mut txn: Txn) {
        txn.changed_index = self.meta.applied_index;
        self.touch_txn(txn.id);
        self.emit_txn_event(&txn);
        if txn.spec.goal().is_some() {
            index_task(self, &txn);
        }
        let old = self.txns.get(&txn.id).and_then(|old| old.step.clone());
        // A finished transaction's step has nothing left to wait for.
        let step = if txn.phase.is_final() { None } else { txn.step.as_ref() };
        self.index_work(Owner::Step(txn.id), old, step);
        self.index.txns_by_age.insert(txn.began_index, txn.id);
        if txn.fencing.is_some() && !txn.phase.is_final() {
            self.index.fencing_txns.insert(txn.id);
        } else {
            self.index.fencing_txns.remove(&txn.id);
        }
        let live = txn.live().or_else(|| self.txns.get(&txn.id)?.live());
        let live_disks = live.map(|live| live.disks.clone()).unwrap_or_default();
        for disk in live_disks {
            mark_changed(self, disk);
        }
        for disk in self.txns.get(&txn.id).and_then(|old| old.live()).into_iter().flat_map(|live| &live.disks) {
            self.index.live_txns.remove(&(*disk, txn.id));
        }
        if !txn.phase.is_final()
            && let Some(live) = txn.live()
        {
            for disk in &live.disks {
                self.index.live_txns.insert((*disk, txn.id));
            }
        }
        if txn.has_lockspace() {
            self.index.lockspace_txns.insert(txn.id);
        } else if txn.enables_sanlock().is_some() {
            self.index.lockspace_txns.remove(&txn.id);
        }
        if txn.phase.is_final() {
            self.index.open_txns.remove(&txn.id);
            self.index.open_by_age.remove(&(txn.began_index, txn.id));
            if matches!(txn.spec, Spec::Noop { .. }) {
                self.index.finished_noops.insert((txn.changed_index, txn.id));
            } else {
                self.index.finished_txns.entry(txn.changed_index).or_default().insert(txn.id);
            }
        } else {
            self.index.open_txns.insert(txn.id);
            self.index.open_by_age.insert((txn.began_index, txn.id));
        }
        self.txns.put(txn.id, txn);
    }

    pub(crate) fn remove_finished_txn(&mut self, finished_index: u64, id: TxnId) {
        if let Some(txn) = self.txns.get(&id) {
            self.index.txns_by_age.remove(&txn.began_index);
        }
        let mut same = self.index.finished_txns.remove(&finished_index).unwrap_or_default();
        same.remove(&id);
        if !same.is_empty() {
            self.index.finished_txns.insert(finished_index, same);
        }
        self.index.finished_noops.remove(&(finished_index, id));
        self.txns.remove(&id);
    }

    pub(crate) fn put_job(&mut self, job: Job) {
        if let Some(old) = self.jobs.get(&job.id) {
            self.index.contents.unpromise(old);
        }
        self.index.contents.promise(&job);
        self.touch_txn(job.txn);
        let old = self.jobs.get(&job.id).map(|old| old.work.clone());
        self.index_work(Owner::Job(job.id), old, Some(&job.work));
        self.jobs.put(job.id, job);
    }

    pub(crate) fn put_forgotten(&mut self, forgotten: Forgotten) {
        self.forgotten.put(forgotten.domain, forgotten);
    }

    pub(crate) fn put_gc_plan(&mut self, plan: GcPlan) {
        self.gc_plans.put(plan.id, plan);
    }

    pub(crate) fn remove_gc_plan(&mut self, id: u64) {
        self.gc_plans.remove(&id);
    }

    pub(crate) fn put_hash_point(&mut self, point: HashPoint) {
        self.hashes.put(point.index, point);
    }

    pub(crate) fn remove_hash_point(&mut self, index: u64) {
        self.hashes.remove(&index);
    }

    pub(crate) fn put_projection(&mut self, projection: Projection) {
        let owner = Owner::Projection(projection.placement);
        let old = self.projections.get(&projection.placement).map(|old| old.work.clone());
        self.index_work(owner, old, Some(&projection.work));
        if let Some(domain) = self.domain_of_placement(projection.placement) {
            self.index.projecting.insert((domain, projection.placement));
        }
        self.projections.put(projection.placement, projection);
    }

    pub(crate) fn remove_projection(&mut self, placement: PlacementId) {
        let Some(projection) = self.projections.get(&placement) else { return };
        let old = projection.work.clone();
        self.index_work(Owner::Projection(placement), Some(old), None);
        if let Some(domain) = self.domain_of_placement(placement) {
            self.index.projecting.remove(&(domain, placement));
        }
        self.projections.remove(&placement);
    }

    pub(crate) fn put_garbage(&mut self, garbage: Garbage) {
        self.emit_garbage_event(&garbage);
        let owner = Owner::Deletion(garbage.id);
        if let Some(old) = self.garbage.get(&garbage.id) {
            self.index.waiting_garbage.remove(old);
        }
        self.index.waiting_garbage.insert(&garbage);
        // A garbage row's target, location and owner never change.
        self.index.garbage_in.insert((garbage.place.domain, garbage.id));
        self.index.garbage_by_creator.insert((garbage.creator, garbage.id));
        if garbage.kind == GarbageKind::ClosedAttempt {
            self.index.attempt_garbage.insert((garbage.txn, garbage.id));
        }
        // An operator's hold has no doubt, and must not hide a revived disk.
        if garbage.doubt().is_some_and(Doubt::follows_restore) || (garbage.is_revived() && garbage.held.is_some()) {
            self.index.garbage_in_doubt.insert(garbage.id);
        } else {
            self.index.garbage_in_doubt.remove(&garbage.id);
        }
        if garbage.lost_writes.is_some() {
            self.index.lost_writes.insert(garbage.id);
        } else {
            self.index.lost_writes.remove(&garbage.id);
        }
        let old = self.garbage.get(&garbage.id).map(|old| old.work.clone());
        self.index_work(owner, old, Some(&garbage.work));
        let freed = self.count_trash(garbage.id, garbage.trash.as_deref());
        self.garbage.put(garbage.id, garbage);
        self.forget_unused(&freed);
    }

    pub(crate) fn remove_garbage(&mut self, id: Token) {
        let gone = self.garbage.get(&id).and_then(|garbage| garbage.placement);
        if let Some(gone) = gone.filter(|gone| !self.placements.contains(gone)) {
            self.remove_projection(gone);
        }
        let Some(garbage) = self.garbage.get(&id) else { return };
        self.index.waiting_garbage.remove(garbage);
        self.index.garbage_in.remove(&(garbage.place.domain, id));
        self.index.garbage_by_creator.remove(&(garbage.creator, id));
        self.index.lost_writes.remove(&id);
        self.index.garbage_in_doubt.remove(&id);
        self.index.attempt_garbage.remove(&(garbage.txn, id));
        let old = garbage.work.clone();
        self.index_work(Owner::Deletion(id), Some(old), None);
        let freed = self.count_trash(id, None);
        self.garbage.remove(&id);
        self.forget_unused(&freed);
    }
}
