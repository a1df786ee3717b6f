//! Builds the state of a restored cluster and reconciles it. Transactions that were open at the backup are aborted
//! without creating garbage: the old cluster may have committed them, so their files may be the only copy of a disk.

use crate::apply::ApplyContext;
use crate::apply::block::acceptance;
use crate::apply::block::lifecycle::forget_extents;
use crate::apply::block::restore::finish_maps;
use crate::apply::block::restore::restore_layout;
use crate::apply::block::restore::restore_maps;
use crate::apply::cluster::later_changes;
use crate::apply::cluster::members::member;
use crate::apply::disk::pending_merges;
use crate::apply::domain::sanlock::skip_host_ids;
use crate::apply::gc::proofs;
use crate::apply::replicas;
use crate::apply::retirement::hold;
use crate::apply::stamps;
use crate::apply::vm::fencing::forget_evidence;
use crate::command::AddMember;
use crate::shared_storage::block;
use crate::shared_storage::copies;
use crate::shared_storage::copies::Barred;
use crate::state::State;
use crate::state::replicas::holding_replica;
use crate::state::replicas::put_replica;
use crate::tables::catalog::Domain;
use crate::tables::catalog::DomainState;
use crate::tables::catalog::IllegalMark;
use crate::tables::catalog::IllegalReason;
use crate::tables::catalog::Leaving;
use crate::tables::catalog::Volume;
use crate::tables::cluster::restore::DAMAGED_RECORDS;
use crate::tables::cluster::restore::GrownVolume;
use crate::tables::cluster::restore::LOST_COPY;
use crate::tables::cluster::restore::MARKED_DISKS_MAX;
use crate::tables::cluster::restore::ReadVolume;
use crate::tables::cluster::restore::Reconcile;
use crate::tables::cluster::restore::Restored;
use crate::tables::cluster::restore::VolumePresence;
use crate::tables::gc::proof::Doubt;
use crate::tables::replicas::Replica;
use crate::tables::reply::Reply;
use crate::tables::shared_storage::leases::LockspaceReports;
use crate::tables::table::Table;
use crate::tables::txn::Outcome;
use crate::tables::txn::Phase;
use crate::tables::txn::Spec;
use crate::tables::work::Work;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::ids::ClusterId;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::location::Location;
use sdm_proto::names::Name;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::token::Token;
use std::collections::BTreeSet;

/// Why the volumes in the trash are illegal. The state compares this text, so it must not change.
const UNCHECKED_TRASH: &str = "the storage was not checked since the restore";

/// The identity of the restored cluster.
#[derive(Clone, Debug)]
pub struct RestoreAs {
    /// Newly drawn: two restores of one backup are two clusters.
    pub cluster_id: ClusterId,
    /// The only member.
    pub member: AddMember,
    /// An id that the backup's cluster never assigned.
    pub member_id: u64,
    /// The last entry that the backup holds, membership changes and empty ones included.
    pub index: u64,
}

impl State {
    /// Turns a backup into a new, suspended cluster with a new id, the next epoch, one member and no sessions. This
    /// runs on an offline copy, not as a log entry.
    #[must_use]
    pub fn restored(mut self, restore: RestoreAs) -> Self {
        // Naming each table makes the compiler ask what a restore does to a new one.
        let Self {
            meta: _,
            // Emptied, because they describe the old processes, or may have ended since the backup.
            members: _,
            sessions: _,
            locks: _,
            jobs: _,
            hashes: _,
            join_tokens: _,
            // Emptied, and read from the LUNs again.
            allocations: _,
            extent_maps: _,
            grants: _,
            reserves: _,
            // Kept without their attempts, their evidence and their proofs.
            workers: _,
            domains: _,
            txns: _,
            garbage: _,
            projections: _,
            volumes: _,
            // Kept, and compared with the storage by the reconcile.
            disks: _,
            placements: _,
            // Kept. The next sync compares all data, and expires no point for a week.
            replicas: _,
            // Kept until their hosts register the VMs again, or are fenced.
            attachments: _,
            runs: _,
            // Emptied with the evidence of the runs, because a guest may have written those disks since.
            saved_disks: _,
            // Kept. The storage has no record of them, so the operator repeats the later changes.
            definitions: _,
            vm_versions: _,
            forgotten: _,
            certificates: _,
            revoked_principals: _,
            // Kept. A plan refuses the rows that the restore has held.
            gc_plans: _,
            events: _,
            index: _,
        } = &self;
        let old = self.cluster_id();
        let meta = &mut self.meta;
        let mut ancestors = meta.restored.take().map(|restored| restored.ancestors).unwrap_or_default();
        ancestors.push(old);
        let clock_ms = if restore.member.feature_level_max >= LEVEL_11 { meta.clock_ms } else { 0 };
        let (epoch, index) = (meta.epoch, restore.index);
        meta.restored =
            Some(Restored { ancestors, epoch, index, clock_ms, suspended: true, fenced_hosts: BTreeSet::new() });
        meta.cluster_id = Some(restore.cluster_id);
        meta.epoch = meta.epoch.saturating_add(1);
        meta.applied_index = meta.applied_index.max(restore.index);
        meta.rolled_back = None;
        meta.announced_members.clear();
        meta.removed_members.clear();
        // The only member is this build, so no other member limits the level.
        self.raise_level_to(restore.member.feature_level_max);
        self.forget_holders();
        skip_host_ids(&mut self);
        forget_evidence(&mut self);
        forget_extents(&mut self);
        // A token may have been used or revoked after the backup. Certificates and their revocations stay.
        self.join_tokens = Table::default();
        for id in self.members.values().map(|member| member.id).collect::<Vec<_>>() {
            self.members.remove(&id);
        }
        self.put_member(member(restore.member_id, &restore.member));
        for mut domain in self.domains.values().cloned().collect::<Vec<_>>() {
            domain.adopted_epoch = None;
            // The findings were relative to the old cluster and its epoch.
            domain.last_audit = None;
            // The attempt in progress belonged to the old cluster.
            domain.describing = domain.describing.map(|_| Box::default());
            self.put_domain(domain);
        }
        stamps::forget_open_txns(&mut self);
        for id in self.index.open_txns.clone() {
            self.abort_at_restore(id);
        }
        self.drop_arriving_domains();
        for mut projection in self.projections.values().cloned().collect::<Vec<_>>() {
            projection.work = Work::default();
            self.put_projection(projection);
        }
        for mut garbage in self.garbage.values().cloned().collect::<Vec<_>>() {
            // Names on storage always derive from the cluster that created them.
            garbage.cluster.get_or_insert(old);
            if garbage.is_deletion_assigned() {
                garbage.trash = None;
            }
            garbage.deletion_start = None;
            garbage.work = Work { last_error: garbage.work.last_error, ..Work::default() };
            self.put_garbage(garbage);
        }
        proofs::void_all(&mut self);
        self.mark_trash_illegal();
        self.forget_hashes();
        self.postpone_expiry();
        pending_merges::stop_all(&mut self);
        self
    }

    /// Drops domains that were being attached: the old cluster may have used them since, so the backup's rows cannot be
    /// trusted. The rows are removed after the release.
    fn drop_arriving_domains(&mut self) {
        for domain in self.domains.values().filter(|row| row.state.is_hidden()).cloned().collect::<Vec<_>>() {
            if let DomainState::Arriving { txn } = domain.state {
                let leaving = Leaving { since_ms: self.meta.clock_ms, txn, disks: 0, garbage: 0 };
                self.put_domain(Domain {
                    state: DomainState::Leaving(leaving),
                    describing: None,
                    sanlock: None,
                    ..domain
                });
            }
        }
    }

    /// Trash may have been deleted after the backup, so its volumes are illegal until a scan finds them.
    fn mark_trash_illegal(&mut self) {
        let trash = self.garbage.values().filter_map(|row| row.trash.as_ref());
        let volumes: Vec<_> = trash.flat_map(|trash| trash.disk.volumes.clone()).collect();
        for id in volumes {
            if self.users_of(id).next().is_none()
                && let Some(row) = self.volumes.get(&id).cloned()
            {
                self.put_legality(row, false, "", IllegalReason::Other(UNCHECKED_TRASH.into()));
            }
        }
    }

    /// Guest writes and in-place merges after the backup may have changed any volume. The points of a replica keep their
    /// digests, because nothing else would tell their damage.
    fn forget_hashes(&mut self) {
        for row in self.volumes.values().filter(|row| row.has_known_data()).cloned().collect::<Vec<_>>() {
            let is_point = row.snapshot.is_some() && holding_replica(self, row.disk).is_some();
            let digest = if is_point && self.meta.feature_level >= LEVEL_11 { row.digest } else { None };
            self.put_volume(Volume { digest, ..row.without_checksums() });
        }
    }

    /// Gives the operator time to hold the points again that were held after the backup.
    fn postpone_expiry(&mut self) {
        for replica in self.replicas.values().cloned().collect::<Vec<_>>() {
            put_replica(self, Replica { merged_ms: self.meta.clock_ms, ..replica });
        }
    }

    /// Removes all sessions, locks and state hashes.
    fn forget_holders(&mut self) {
        for id in self.sessions.values().map(|session| session.id).collect::<Vec<_>>() {
            self.remove_session(id);
        }
        for session in self.attachments.values().filter_map(|row| row.session()).collect::<Vec<_>>() {
            self.leave_attachments(session);
        }
        for mut worker in self.workers.values().cloned().collect::<Vec<_>>() {
            worker.session = None;
            worker.since_ms = self.meta.clock_ms;
            worker.domains.clear();
            worker.lockspaces = LockspaceReports::default();
            self.put_worker(worker);
        }
        // The old members' hashes describe another state.
        self.hashes = Table::default();
        for id in self.locks.values().map(|lock| lock.id).collect::<Vec<_>>() {
            self.remove_lock(id);
        }
    }

    fn abort_at_restore(&mut self, id: TxnId) {
        let Some(mut txn) = self.txns.get(&id).cloned() else { return };
        if let Some(work) = txn.job.and_then(|job| self.jobs.get(&job)).map(|job| &job.work).or(txn.step.as_ref()) {
            txn.attempts = work.attempts;
            txn.last_error = work.last_error.clone();
        }
        if let Some(job) = txn.job {
            self.remove_job(job);
        }
        if let Some(step) = &mut txn.step {
            step.attempt = None;
        }
        txn.built.clear();
        if let Spec::Domain(change) = &txn.spec
            && txn.pending_abort.is_none()
            && self.is_leaving_for(&txn)
        {
            // Decided before the backup: the last rows leave after the release.
            let outcome = Outcome { domain: Some(change.domain()), ..Outcome::default() };
            self.note(&mut txn, "committed: the domain is also removed from the catalog of the restored cluster");
            return self.finish(txn, Phase::Committed(outcome));
        }
        let message = "this cluster was restored from a backup in which the transaction was still open; it may have \
             completed after the backup";
        let refusal = Refusal::new(Class::Aborted, Reason::Restored, message).hint(
            "run `sdm backup reconcile` to see what is on the storage, then repeat the command under a new \
                 request id",
        );
        self.note(&mut txn, format!("aborted: {refusal}"));
        self.finish(txn, Phase::Aborted(refusal));
    }

    pub(in crate::apply) fn reconcile(
        &mut self,
        context: &mut ApplyContext,
        step: &Reconcile,
    ) -> Result<Reply, Refusal> {
        self.refuse_rolled_back()?;
        let has_accepted_luns = self.domains.values().any(|row| block::acceptance(self, row.id).is_some());
        if self.meta.restored.is_none() && !has_accepted_luns {
            return Err(Refusal::new(
                Class::Precondition,
                Reason::NotRestored,
                "this cluster was not restored from a backup: there is nothing to reconcile",
            ));
        }
        let reply = match step {
            Reconcile::RaiseEpoch { epoch } => self.raise_epoch(context, *epoch),
            Reconcile::AddDomain { domain, name, path, local } => self.add_later_domain(*domain, name, path, *local),
            Reconcile::HoldGarbage { garbage } => self.hold_taken_garbage(context, garbage),
            Reconcile::RecordChanges { changes } => {
                check_volume_count(changes.len())?;
                for (placement, change) in changes {
                    later_changes::record(self, *placement, change);
                }
                Ok(Reply::Done)
            }
            Reconcile::DropGarbage { garbage } => {
                check_volume_count(garbage.len())?;
                later_changes::drop_garbage(self, garbage);
                Ok(Reply::Done)
            }
            Reconcile::HoldUnfinished { domain, directories } => {
                check_volume_count(directories.len())?;
                later_changes::hold_unfinished(self, context, *domain, directories).map(|()| Reply::Done)
            }
            Reconcile::Adopted { domain, epoch } => self.adopted(*domain, *epoch),
            Reconcile::MarkDisks { missing, found } => self.mark_disks(missing, found),
            Reconcile::MarkVolumes { volumes } => self.mark_volumes(volumes),
            Reconcile::GrownVolumes { volumes } => self.record_grown_sizes(volumes),
            Reconcile::AdoptDisk(adoption) => self.adopt_disk(context, adoption),
            Reconcile::Discard { placement, bytes } => self.discard_unknown(context, placement, *bytes),
            Reconcile::Forget { domain } => acceptance::forget(self, context, *domain),
            Reconcile::Layout { domain, layout } => restore_layout(self, *domain, layout),
            Reconcile::Maps { domain, placements } => restore_maps(self, context, *domain, placements),
            Reconcile::Mapped { domain } => finish_maps(self, *domain),
            Reconcile::Release { without } => self.release_suspension(context, without),
        }?;
        if matches!(
            step,
            Reconcile::Adopted { .. } | Reconcile::AdoptDisk(_) | Reconcile::Mapped { .. } | Reconcile::Release { .. }
        ) {
            proofs::renew(self);
        }
        Ok(reply)
    }

    /// Workers learn the epoch when they open a session, so their sessions are ended.
    fn raise_epoch(&mut self, context: &mut ApplyContext, epoch: u64) -> Result<Reply, Refusal> {
        if epoch <= self.meta.epoch {
            return Ok(Reply::Done);
        }
        let live: Vec<u64> = self.workers.values().filter_map(|worker| worker.session).collect();
        for session in live {
            self.end_session(context, session, "the cluster's epoch was raised");
        }
        self.meta.epoch = epoch;
        Ok(Reply::Done)
    }

    fn add_later_domain(&mut self, id: DomainId, name: &Name, path: &str, local: bool) -> Result<Reply, Refusal> {
        if !self.domains.contains(&id) {
            self.check_later_domain(id, name, path)?;
            let location = Location::File { path: path.to_owned(), local };
            self.put_domain(Domain::new(id, name.clone(), location, TxnId::default(), self.meta.clock_ms));
        }
        Ok(Reply::Done)
    }

    fn hold_taken_garbage(&mut self, context: &mut ApplyContext, garbage: &[Token]) -> Result<Reply, Refusal> {
        check_volume_count(garbage.len())?;
        for id in garbage {
            // The other cluster's mark has kept this one from deleting anything.
            context.workers_changed |= hold(self, *id, &Doubt::OtherCluster);
        }
        Ok(Reply::Done)
    }

    fn adopted(&mut self, domain: DomainId, epoch: u64) -> Result<Reply, Refusal> {
        if epoch != self.meta.epoch {
            let message =
                format!("the domain was adopted in epoch {epoch}, but the cluster is at epoch {}", self.meta.epoch);
            return Err(
                Refusal::new(Class::Aborted, Reason::EpochChanged, message).hint("run `sdm backup reconcile` again")
            );
        }
        block::refuse_unmapped(self, domain)?;
        let mut row = self.known_domain(domain)?.clone();
        row.adopted_epoch = Some(epoch);
        self.put_domain(row);
        Ok(Reply::Done)
    }

    fn mark_disks(&mut self, missing: &[DiskId], found: &[DiskId]) -> Result<Reply, Refusal> {
        if missing.len() + found.len() > MARKED_DISKS_MAX {
            let message = format!(
                "too many disks in one request: {} (the limit is {MARKED_DISKS_MAX})",
                missing.len() + found.len()
            );
            return Err(Refusal::new(Class::Invalid, Reason::TooManyDisks, message));
        }
        for (disks, legal) in [(missing, false), (found, true)] {
            for id in disks {
                let volumes = self.disks.get(id).map(|disk| disk.volumes.clone()).unwrap_or_default();
                for volume in volumes {
                    if let Some(row) = self.volumes.get(&volume).filter(|row| row.legal != legal).cloned() {
                        self.put_legality(row, legal, "", IllegalReason::Missing);
                    }
                }
            }
        }
        Ok(Reply::Done)
    }

    fn mark_volumes(&mut self, volumes: &[ReadVolume]) -> Result<Reply, Refusal> {
        check_volume_count(volumes.len())?;
        let is_level_11 = self.meta.feature_level >= LEVEL_11;
        // The member reports a later placement only from a domain's first reading.
        let reads_late_domain = is_level_11 && self.domains.values().any(|domain| domain.adopted_epoch.is_none());
        let mut over_lost_copies = Vec::new();
        for read in volumes.iter().filter(|read| self.placements.contains(&read.placement)).collect::<Vec<_>>() {
            let Some(row) = self.volumes.get(&read.volume).cloned() else { continue };
            if matches!(read.presence, VolumePresence::Missing | VolumePresence::Damaged) {
                let barred = copies::barred(self, read.placement, read.volume);
                if barred != Some(Barred::Volume(read.volume)) {
                    over_lost_copies.extend(barred);
                    continue;
                }
            }
            // A scan never overrides an operator's decision.
            let was_missing =
                row.illegal_mark.as_ref().is_some_and(|bar| bar.by.is_empty() && bar.reason == IllegalReason::Missing);
            let was_unchecked = is_level_11 && row.illegal_mark.as_deref().is_some_and(is_unchecked_trash);
            let is_accepting = self.domain_of_placement(read.placement).is_some_and(|id| block::is_accepting(self, id));
            match read.presence {
                VolumePresence::Missing if row.legal => self.put_legality(row, false, "", IllegalReason::Missing),
                // After the release, this cluster may have created the directory, or the operator has decided.
                VolumePresence::Superseded
                    if row.legal && (self.is_suspended() || is_accepting || reads_late_domain) =>
                {
                    self.put_legality(row, false, "", IllegalReason::Superseded);
                }
                VolumePresence::There if was_missing => self.put_legality(row, true, "", IllegalReason::Missing),
                VolumePresence::There if was_unchecked => {
                    self.put_legality(row, true, "", IllegalReason::Missing);
                    self.want_projection(read.placement);
                }
                VolumePresence::Damaged if row.legal => {
                    self.put_legality(row, false, "", IllegalReason::Other(DAMAGED_RECORDS.into()));
                    replicas::record_loss(self, read.volume, DAMAGED_RECORDS);
                }
                VolumePresence::There
                | VolumePresence::Missing
                | VolumePresence::Superseded
                | VolumePresence::Damaged => {}
            }
        }
        for barred in over_lost_copies {
            self.bar_lost_copy(barred);
        }
        Ok(Reply::Done)
    }

    /// An earlier reason stays.
    pub(super) fn bar_lost_copy(&mut self, barred: Barred) {
        let is_barred = matches!(barred, Barred::Volume(id) if self.volumes.get(&id).is_some_and(|row| !row.legal));
        if !is_barred {
            self.bar(barred, LOST_COPY);
        }
    }

    /// Whether no disk has a layer above the volume. Such a layer must not be smaller than its parent.
    fn is_leaf_everywhere(&self, volume: VolumeId) -> bool {
        self.users_of(volume).all(|id| self.disks.get(&id).is_some_and(|disk| disk.volumes.last() == Some(&volume)))
    }

    fn record_grown_sizes(&mut self, volumes: &[GrownVolume]) -> Result<Reply, Refusal> {
        check_volume_count(volumes.len())?;
        for grown in volumes {
            let Some(row) = self.volumes.get(&grown.volume).cloned() else { continue };
            let GrownVolume { virtual_size, file_size, allocated_bytes, .. } = *grown;
            let has_grown = row.virtual_size < virtual_size && self.is_leaf_everywhere(row.id);
            if has_grown || later_changes::takes_length(self, &row, grown) {
                self.put_volume(Volume { virtual_size, file_size, allocated_bytes, ..row });
            }
        }
        Ok(Reply::Done)
    }

    fn release_suspension(&mut self, context: &mut ApplyContext, without: &[DomainId]) -> Result<Reply, Refusal> {
        if !self.is_suspended() {
            return Ok(Reply::Done);
        }
        for domain in without {
            self.known_domain(*domain)?;
        }
        if let Some(refusal) = self.not_adopted(without) {
            return Err(refusal);
        }
        if let Some(restored) = &mut self.meta.restored {
            restored.suspended = false;
        }
        context.workers_changed = true;
        Ok(Reply::Done)
    }
}

fn is_unchecked_trash(mark: &IllegalMark) -> bool {
    mark.by.is_empty() && matches!(&mark.reason, IllegalReason::Other(words) if words.to_string() == UNCHECKED_TRASH)
}

fn check_volume_count(count: usize) -> Result<(), Refusal> {
    if count > MARKED_DISKS_MAX {
        let message = format!("too many volumes in one request: {count} (the limit is {MARKED_DISKS_MAX})");
        return Err(Refusal::new(Class::Invalid, Reason::TooManyVolumes, message));
    }
    Ok(())
}
