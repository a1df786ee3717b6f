//! Ends transactions. A commit turns the marker into catalog rows, and an abort turns it into garbage. Both release the
//! locks in the same entry.

use crate::apply::ApplyContext;
use crate::apply::block::acceptance::confirm;
use crate::apply::block::discard;
use crate::apply::cluster::later_changes;
use crate::apply::damage;
use crate::apply::disk::acceptance::check_not_shrunk;
use crate::apply::disk::commits;
use crate::apply::disk::digests::record_digest;
use crate::apply::disk::digests::record_export;
use crate::apply::disk::pending_merges;
use crate::apply::disk::relocation;
use crate::apply::domain::sanlock::leases_initialized;
use crate::apply::live::interruptions;
use crate::apply::live::merge::with_remnant_hint;
use crate::apply::live::stages;
use crate::apply::replicas;
use crate::apply::retirement::OldPlacement;
use crate::apply::retirement::Retired;
use crate::apply::retirement::retire;
use crate::apply::stamps;
use crate::apply::tasks;
use crate::apply::txn::outdated_waiters::OutdatedWaiters;
use crate::apply::vm::definitions;
use crate::chain_plan_operations;
use crate::command::VerifiedVolume;
use crate::immediate_operations;
use crate::plan::work_kind::WorkKind;
use crate::shared_storage::copies;
use crate::state::State;
use crate::tables::catalog::Disk;
use crate::tables::catalog::Domain;
use crate::tables::catalog::Format;
use crate::tables::catalog::Placement;
use crate::tables::catalog::Volume;
use crate::tables::gc::proof::Proof;
use crate::tables::reply::Reply;
use crate::tables::txn::MergeMethod;
use crate::tables::txn::MergeStage;
use crate::tables::txn::Outcome;
use crate::tables::txn::Phase;
use crate::tables::txn::Preparation;
use crate::tables::txn::Progress;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use crate::tables::txn::domain_spec::DomainChange;
use crate::tables::work::Attempt;
use crate::tables::work::VolumeResult;
use sdm_proto::feature_level::LEVEL_8;
use sdm_proto::feature_level::LEVEL_10;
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

/// Aborts that skip reading the disk's size first, because there is no worker or no lock.
const IMMEDIATE_ABORTS: [Reason; 2] = [Reason::NoWorker, Reason::LockBroken];

impl State {
    /// Records the outcome. Locks, jobs and names must be dealt with already.
    pub(crate) fn finish(&mut self, mut txn: Txn, mut phase: Phase) {
        if txn.merges_by(MergeMethod::CommitDown)
            && let Phase::Aborted(refusal) = phase
        {
            phase = Phase::Aborted(with_remnant_hint(self, &txn, refusal));
        }
        txn.phase = phase;
        txn.finished_ms = self.meta.clock_ms;
        txn.lock = None;
        txn.job = None;
        txn.fencing = None;
        txn.pending_abort = None;
        if txn.preparation().is_some() {
            txn.progress = Progress::START;
        }
        txn.paused = false;
        damage::txn_ended(self, &txn);
        replicas::step_ended(self, &txn);
        pending_merges::txn_ended(self, &txn);
        definitions::txn_ended(self, &mut txn);
        tasks::txn_ended(self, &mut txn);
        self.put_txn(txn);
    }

    /// Ends a transaction, removes its job and releases its locks.
    pub(crate) fn end(&mut self, context: &mut ApplyContext, mut txn: Txn, phase: Phase) {
        if let Some(work) = self.work_of(Self::work_owner(&txn)) {
            txn.attempts = work.attempts;
            txn.last_error = work.last_error.clone();
        }
        if let Some(job) = txn.job {
            self.remove_job(job);
        }
        let outdated = matches!(phase, Phase::Committed(_)).then(|| OutdatedWaiters::of(self, &txn));
        if let Some(lock) = txn.lock {
            self.give_back(context, lock);
        }
        let step = txn.task_id.map(|_| txn.id);
        self.finish(txn, phase);
        if let Some(outdated) = outdated {
            outdated.refuse(self, context);
        }
        if let Some(step) = step {
            tasks::step_ended(self, context, step);
        }
    }

    /// Ends a transaction that has not started its work.
    pub(in crate::apply) fn refuse(&mut self, context: &mut ApplyContext, mut txn: Txn, refusal: Refusal) {
        self.note(&mut txn, format!("refused: {refusal}"));
        self.end(context, txn, Phase::Refused(refusal));
    }

    /// Aborts a running or waiting transaction; the source of a move or an export was never
    /// touched. `leaves_names` is false when the refusal proves that nothing was made.
    pub(crate) fn abort(&mut self, context: &mut ApplyContext, id: TxnId, refusal: Refusal, leaves_names: bool) {
        let Some(txn) = self.txns.get(&id).filter(|txn| !txn.phase.is_final()) else { return };
        if self.is_leaving_for(txn) {
            return;
        }
        if txn.task().is_some() && txn.phase == Phase::Running {
            return tasks::abort(self, context, txn.clone(), refusal);
        }
        if txn.awaits_replica() {
            return replicas::request_txns::abort(self, context, txn.clone(), refusal);
        }
        if txn.needs_result() {
            return interruptions::abort(self, context, txn.clone(), refusal);
        }
        let owner = Self::work_owner(txn);
        if txn.is_irreversible() {
            return self.retry_irreversible(context, id, owner, &refusal);
        }
        if self.writes_in_place(owner) {
            return self.defer_abort(id, refusal);
        }
        if self.work_of(owner).is_some_and(|work| work.pinned.is_some()) {
            self.close_attempt(context, owner, &refusal.message.to_string(), leaves_names);
            return self.defer_abort(id, refusal);
        }
        if self.must_measure_before_abort(txn) && !refusal.is_any(&IMMEDIATE_ABORTS) {
            return self.measure_first(context, id, refusal);
        }
        let awaits_size = self.abort_awaits_size(txn) && !refusal.is_any(&IMMEDIATE_ABORTS);
        if awaits_size || self.work_of(owner).is_some_and(|work| work.must_take_lease) {
            self.close_attempt(context, owner, &refusal.message.to_string(), leaves_names);
            return self.defer_abort(id, refusal);
        }
        // If reading the size failed, keep the original reason for the abort.
        let is_merge = self.meta.feature_level >= LEVEL_10 && txn.is_merge_in_place();
        let reads_size = txn.is_measuring() || (is_merge && refusal.reason != Reason::LockBroken);
        let refusal = if reads_size { txn.pending_abort.clone().unwrap_or(refusal) } else { refusal };
        self.close_attempt(context, owner, &format!("transaction {id} was aborted: {}", refusal.message), leaves_names);
        let Some(mut txn) = self.txns.get(&id).cloned() else { return };
        if let Some(domain) = self.arriving_for(&txn) {
            return self.return_domain(context, txn, domain, refusal);
        }
        let refusal = self.with_ownership_hint(&txn, refusal);
        let waiting = matches!(txn.phase, Phase::Waiting { .. });
        self.note(&mut txn, format!("{}: {refusal}", if waiting { "refused" } else { "aborted" }));
        self.discard_built(context, &mut txn, &format!("transaction {id} was aborted: {}", refusal.message));
        self.project_after_abort(context, &txn, &refusal);
        let phase = if waiting { Phase::Refused(refusal) } else { Phase::Aborted(refusal) };
        self.end(context, txn, phase);
    }

    pub(in crate::apply) fn request_abort(
        &mut self,
        context: &mut ApplyContext,
        id: TxnId,
        reason: &str,
    ) -> Result<Reply, Refusal> {
        let txn = self.known_txn(id)?;
        if let Phase::Committed(_) = txn.phase {
            let message = format!("transaction {id} is already committed: {}", txn.summary);
            return Err(Refusal::new(Class::Precondition, Reason::TxnCommitted, message)
                .hint("to undo it, run the opposite command"));
        }
        self.check_abortable(txn)?;
        if self.is_leaving_for(txn) {
            let message =
                format!("transaction {id} cannot be aborted, because only catalog cleanup remains: {}", txn.summary);
            return Err(
                Refusal::new(Class::Precondition, Reason::TxnEnding, message).hint(format!("sdm txn watch {id}"))
            );
        }
        if txn.is_measuring() {
            // The client may repeat a request whose outcome it did not learn.
            return Ok(Reply::Txn(id));
        }
        let refusal = Refusal::new(Class::Aborted, Reason::Aborted, format!("aborted on request: {reason}"));
        if txn.is_irreversible() {
            self.abort_without_fencing(context, id, refusal);
        } else {
            self.abort(context, id, refusal, true);
        }
        Ok(Reply::Txn(id))
    }

    /// Commits a successful attempt after checking its preconditions again.
    pub(in crate::apply) fn commit(
        &mut self,
        context: &mut ApplyContext,
        id: TxnId,
        attempt: &Attempt,
        volumes: &[VolumeResult],
        bytes: u64,
    ) {
        let Some(txn) = self.txns.get(&id).cloned() else { return };
        if let Some(domain) = self.arriving_for(&txn)
            && txn.gives_back()
        {
            return self.domain_released(context, txn, attempt, domain);
        }
        if let Some(refusal) = self.refusal_if_not_grown(&txn, volumes) {
            self.follow_partly_grown(context, &txn, volumes);
            return self.abort(context, id, refusal, false);
        }
        // A repair changes nothing that a guest sees, so an abort that waited for the worker's report still applies.
        if let (Some(Preparation::RepairRefcounts), Some(pending_abort)) =
            (txn.preparation(), txn.pending_abort.clone())
        {
            return self.abort(context, id, pending_abort, true);
        }
        if let Err(refusal) = self.check_commit(&txn, volumes) {
            return self.abort(context, id, refusal, true);
        }
        if let Spec::Domain(DomainChange::Discard { domain }) = txn.spec {
            return discard::finish_batch(self, context, txn, (domain, attempt), bytes);
        }
        if txn.live().is_some() {
            return stages::built(self, context, txn, attempt, volumes);
        }
        if txn.preparation() == Some(Preparation::VerifyHash) {
            return self.finish_verification(context, txn);
        }
        if txn.preparation() == Some(Preparation::CheckCommit) {
            return commits::checked(self, context, txn, volumes);
        }
        if txn.preparation() == Some(Preparation::InitLeases) {
            return leases_initialized(self, context, txn);
        }
        if txn.merge_stage() == Some(MergeStage::Write) {
            return self.merged_in_place(context, txn, attempt, volumes);
        }
        if txn.stage() + 1 < self.stages(&txn.spec) {
            return self.next_stage(context, txn, attempt, volumes);
        }
        if let Spec::Domain(change) = txn.spec.clone() {
            return self.handed_over(context, txn, attempt, &change);
        }
        let mut txn = txn;
        let outcome = match txn.spec.clone() {
            Spec::CreateDomain { name, path, local, .. } => {
                self.commit_domain(id, attempt, name, Location::File { path, local })
            }
            Spec::ResizeDisk { disk, size } => {
                let wanted = txn.is_measuring().then_some(size);
                self.commit_resize(context, disk, wanted, volumes)
            }
            Spec::AcceptVolume { disk, .. } => self.commit_acceptance(context, &mut txn, disk, volumes),
            Spec::RelocateDisk { disk, to } => relocation::commit(self, context, id, attempt.token, disk, to, volumes),
            chain_plan_operations!() if self.chain_plan(&txn).is_some() => {
                self.commit_built(context, &mut txn, attempt, volumes)
            }
            Spec::ImportDisk { name, domain, format, .. } => {
                self.commit_new_disk(&txn, attempt, name, domain, format, volumes)
            }
            Spec::MoveDisk { disk, to } => self.commit_move(context, id, attempt.token, disk, to, volumes),
            Spec::ExportDisk { disk } => self.commit_export(disk, None, None, volumes),
            Spec::ExportChain { disk, snapshot, format, form, .. } => {
                if form.is_none()
                    && let Some(snapshot) = snapshot
                {
                    record_export(self, snapshot, volumes);
                }
                self.commit_export(disk, snapshot, format, volumes)
            }
            Spec::VerifyVolume { disk, volume } => {
                if let Some(placement) = self.disks.get(&disk).map(|row| row.placement) {
                    confirm(self, placement, volume);
                }
                self.outcome_of_disk(disk)
            }
            Spec::Noop { .. } => Outcome::default(),
            Spec::Domain(_) | Spec::Vm(_) | chain_plan_operations!() | immediate_operations!() => return,
        };
        let blake3 = volumes.last().and_then(|volume| volume.blake3);
        let has_digests = self.meta.feature_level >= LEVEL_8;
        let digest = if has_digests { volumes.last().and_then(|volume| volume.digest) } else { None };
        let marker_with_links = txn.marker.as_ref().filter(|marker| !marker.links.is_empty());
        let bytes = marker_with_links.map_or(bytes, |marker| relocation::copied_bytes(marker, volumes));
        let outcome = Outcome { bytes, blake3, digest, ..outcome };
        // The committed attempt is no longer assigned, and its output must not become garbage.
        self.clear_attempt(&mut txn);
        self.note(&mut txn, format!("committed attempt {} ({})", attempt.number, attempt.token));
        self.end(context, txn, Phase::Committed(outcome));
    }

    fn commit_export(
        &mut self,
        disk: DiskId,
        snapshot: Option<VolumeId>,
        format: Option<Format>,
        results: &[VolumeResult],
    ) -> Outcome {
        for result in results {
            if let Some((blake3, digest)) = result.blake3.zip(result.digest) {
                record_digest(self, &VerifiedVolume { volume: result.volume, blake3, digest });
            }
        }
        let own = || self.seen_chain(disk, snapshot).last().map(|row| row.format);
        let format = self.export_conversion(disk, snapshot, format).or_else(own);
        let format = if self.meta.feature_level >= LEVEL_8 { format } else { None };
        Outcome { disk: Some(disk), format, ..Outcome::default() }
    }

    fn clear_attempt(&mut self, txn: &mut Txn) {
        if let Some(step) = &mut txn.step {
            step.attempt = None;
        }
    }

    fn check_commit(&self, txn: &Txn, volumes: &[VolumeResult]) -> Result<(), Refusal> {
        let held = txn.lock.and_then(|id| self.locks.get(&id)).is_some_and(|lock| lock.granted.is_some());
        if !held {
            return Err(Refusal::new(Class::Internal, Reason::LocksLost, "the transaction no longer holds its locks"));
        }
        // Writes to a published file or to domain metadata cannot be undone, so the catalog must follow.
        let stands = matches!(txn.spec, Spec::Domain(_)) || matches!(self.work_kind(txn), WorkKind::InPlace { .. });
        if !stands || txn.preparation().is_some() {
            self.check_token_valid(txn)?;
        }
        // Only a bug can change the catalog under our locks; detect that before anything becomes visible. An
        // irreversible transaction is not checked again, because a shared base may have become illegal meanwhile.
        if !txn.is_irreversible() && !matches!(txn.spec, Spec::ResizeDisk { .. }) {
            self.plan(&txn.spec)?;
        }
        let Some(marker) = &txn.marker else { return Ok(()) };
        let reported: Vec<_> = volumes.iter().map(|volume| volume.volume).collect();
        if reported != marker.volumes {
            let message = format!("the worker reported volumes {reported:?}, but {:?} were expected", marker.volumes);
            return Err(Refusal::new(Class::Internal, Reason::WrongVolumes, message));
        }
        self.check_sizes(&txn.spec, volumes)?;
        if let Some(chain_plan) = self.chain_plan(txn) {
            return self.check_layers(&chain_plan, volumes);
        }
        if let Spec::AcceptVolume { .. } = txn.spec {
            return check_not_shrunk(self, volumes);
        }
        if let Spec::ResizeDisk { size, .. } = txn.spec {
            return self.check_grown(size, volumes);
        }
        if let Spec::ExportChain { disk, snapshot, format, .. } = txn.spec
            && self.export_conversion(disk, snapshot, format).is_some()
        {
            // The hash is of a new image, so there is no recorded hash to compare it with.
            return Ok(());
        }
        for result in volumes {
            if self.volumes.get(&result.volume).is_some_and(|row| row.differs_from(result)) {
                let message = format!("volume {} does not match its recorded hash", result.volume);
                return Err(Refusal::new(Class::Internal, Reason::HashMismatch, message)
                    .hint("its data changed on the storage; this transaction did not modify the source"));
            }
            self.volumes.get(&result.volume).map_or(Ok(()), |row| row.require_verified(result))?;
        }
        Ok(())
    }

    /// The data must have the declared size, which the reservation and the limit checks relied on.
    fn check_sizes(&self, spec: &Spec, volumes: &[VolumeResult]) -> Result<(), Refusal> {
        let most = self.meta.settings.disk_bytes_max;
        if let Some(large) = volumes.iter().find(|volume| volume.virtual_size > most) {
            let message =
                format!("the virtual size of {} bytes exceeds the maximum disk size ({most})", large.virtual_size);
            let refusal = Refusal::new(Class::Invalid, Reason::SizeTooLarge, message);
            let way = "the image declares this size: shrink it in the guest or split it, then import it again";
            return Err(refusal.hint(way));
        }
        let Spec::ImportDisk { format, file_size: file_size @ 1.., .. } = spec else { return Ok(()) };
        for volume in volumes {
            // A raw file is padded on storage, so its original length is the virtual size.
            let arrived = if *format == Format::Raw { volume.virtual_size } else { volume.file_size };
            if arrived != *file_size {
                let message = format!("received {arrived} bytes, but expected {file_size}");
                return Err(Refusal::new(Class::Invalid, Reason::SizeMismatch, message)
                    .hint("the file changed during the upload; import it again"));
            }
        }
        Ok(())
    }

    fn commit_domain(&mut self, txn: TxnId, attempt: &Attempt, name: Name, location: Location) -> Outcome {
        let id = attempt.token.domain(self.cluster_id());
        self.put_domain(Domain::new(id, name, location, txn, self.meta.clock_ms));
        self.see_new_domain(attempt.worker, id);
        Outcome { domain: Some(id), ..Outcome::default() }
    }

    fn commit_new_disk(
        &mut self,
        txn: &Txn,
        attempt: &Attempt,
        name: Name,
        domain: DomainId,
        format: Format,
        volumes: &[VolumeResult],
    ) -> Outcome {
        let Some(disk) = txn.marker.as_ref().and_then(|marker| marker.disk) else { return Outcome::default() };
        let placement = attempt.token.placement(self.cluster_id());
        let mut parent = None;
        for result in volumes {
            self.put_volume(Volume {
                parent,
                file_size: result.file_size,
                allocated_bytes: result.allocated_bytes,
                blake3: result.blake3,
                digest: result.digest,
                ..Volume::new(result.volume, disk, format, result.virtual_size)
            });
            parent = Some(result.volume);
        }
        let chain: Vec<_> = volumes.iter().map(|result| result.volume).collect();
        stamps::commit_placement(self, Placement::new(placement, domain, disk, attempt.token, txn.id));
        self.put_disk(Disk {
            created_unix_ms: txn.began_unix_ms,
            labels: txn.labels.clone(),
            ..Disk::new(disk, name, placement, chain.clone(), txn.id, self.meta.clock_ms)
        });
        Outcome {
            domain: Some(domain),
            disk: Some(disk),
            placement: Some(placement),
            volumes: chain,
            ..Outcome::default()
        }
    }

    pub(in crate::apply) fn commit_move(
        &mut self,
        context: &mut ApplyContext,
        txn: TxnId,
        token: Token,
        id: DiskId,
        to: DomainId,
        volumes: &[VolumeResult],
    ) -> Outcome {
        let Some(mut disk) = self.disks.get(&id).cloned() else { return Outcome::default() };
        let old = self.placements.get(&disk.placement).cloned();
        let placement = token.placement(self.cluster_id());
        for result in volumes {
            let Some(mut volume) = self.volumes.get(&result.volume).cloned() else { continue };
            volume.file_size = result.file_size;
            volume.allocated_bytes = result.allocated_bytes;
            if copies::are_copies_equal(self, disk.placement, &volume) {
                volume.record_checksums(result);
            }
            self.put_volume(volume);
        }
        disk.placement = placement;
        let chain = disk.volumes.clone();
        stamps::commit_placement(self, Placement::new(placement, to, id, token, txn));
        self.put_disk(disk);
        if let Some(old) = old {
            let retired = self.old_placement(&old, txn, "the disk was moved");
            retire(self, Retired::Placement(context, retired), Proof::Replaced { disk: id });
            for placement in self.only_sharers(old.domain, id, &chain) {
                self.project(context, placement);
            }
        }
        Outcome { domain: Some(to), disk: Some(id), placement: Some(placement), volumes: chain, ..Outcome::default() }
    }

    /// Commits a delete without a worker. The disk is removed in this entry, and its placement becomes garbage that is
    /// collected after the retention period.
    pub(in crate::apply) fn commit_delete(&mut self, context: &mut ApplyContext, mut txn: Txn, id: DiskId) {
        if let Some(outcome) = self.delete_disk(context, &mut txn, id) {
            self.end(context, txn, Phase::Committed(outcome));
        }
    }

    pub(in crate::apply) fn delete_disk(
        &mut self,
        context: &mut ApplyContext,
        txn: &mut Txn,
        id: DiskId,
    ) -> Option<Outcome> {
        let retention = self.domain_of_disk(id).map_or(0, |domain| self.retention_ms(domain));
        self.delete_disk_with_retention(context, txn, id, retention)
    }

    pub(in crate::apply) fn delete_disk_with_retention(
        &mut self,
        context: &mut ApplyContext,
        txn: &mut Txn,
        id: DiskId,
        retention: u64,
    ) -> Option<Outcome> {
        later_changes::deleted_again(self, id);
        let disk = self.disks.get(&id).cloned()?;
        let domain = self.domain_of(&disk).map(|domain| domain.id);
        let trash = self.trashed(&disk, retention);
        let mut outcome = Outcome { domain, disk: Some(id), volumes: disk.volumes.clone(), ..Outcome::default() };
        if let Some(placement) = self.placements.get(&disk.placement).cloned() {
            let in_flight = self
                .projections
                .get(&placement.id)
                .filter(|row| row.work.attempt.is_some() || !row.work.late.is_empty())
                .cloned();
            let retired = self.old_placement(&placement, txn.id, "the disk was deleted");
            let retired = OldPlacement { retention_ms: retention, ..retired };
            let id = retire(self, Retired::Placement(context, retired), Proof::Ordered);
            if trash.is_some()
                && let Some(mut row) = id.and_then(|id| self.garbage.get(&id)).cloned()
            {
                row.trash = trash;
                outcome.trash = Some(row.id);
                outcome.kept_ms = Some(retention);
                self.put_garbage(row.clone());
                // Two attempts would write the same files, so the next starts only after this one reports or is
                // abandoned.
                if let Some(in_flight) = in_flight {
                    self.put_projection(in_flight);
                }
                self.project_trash(&row);
                stamps::order_kept(self, placement.id, txn.id);
            }
        }
        self.remove_disk(id, &txn.reason, Proof::Ordered);
        for placement in domain.map(|domain| self.only_sharers(domain, id, &disk.volumes)).unwrap_or_default() {
            self.project(context, placement);
        }
        self.forget_unused(&disk.volumes);
        self.note(
            txn,
            match outcome.trash {
                None if txn.task().is_some() => format!("the new disk {} is deleted", disk.name),
                None => "committed: the disk is deleted, and its files await garbage collection".to_owned(),
                Some(trash) => format!(
                    "committed: the disk is in the trash and can be restored for {} s: sdm gc trash restore \
                         {trash}",
                    retention / 1000
                ),
            },
        );
        Some(outcome)
    }

    /// The value of [`Garbage::volumes`] for the placement of this disk.
    pub(in crate::apply) fn garbage_volumes(&self, disk: Option<&Disk>) -> Vec<VolumeId> {
        if self.meta.feature_level < LEVEL_8 {
            return Vec::new();
        }
        disk.map(|disk| disk.volumes.clone()).unwrap_or_default()
    }

    /// Describes a placement that has its disk's current chain, and is due at once.
    fn old_placement<'a>(&self, row: &'a Placement, txn: TxnId, why: &'a str) -> OldPlacement<'a> {
        let volumes = self.garbage_volumes(self.disks.get(&row.disk));
        OldPlacement { row, txn, why, bytes: self.own_bytes(row, |_| false), volumes, retention_ms: 0 }
    }
}
