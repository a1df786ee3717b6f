//! Applies worker reports about domains and attempts. Only the current attempt of a work item may report.

use crate::apply::ApplyContext;
use crate::apply::block::grants;
use crate::apply::block::keys;
use crate::apply::block::lifecycle::commit_layout;
use crate::apply::block::luns;
use crate::apply::disk::commits;
use crate::apply::disk::pending_merges;
use crate::apply::gc::collect::hold_foreign_records;
use crate::apply::live::interruptions;
use crate::apply::live::stages;
use crate::apply::replicas;
use crate::apply::stamps;
use crate::apply::work::lease_fencing::wait_for_lease;
use crate::command::SessionRef;
use crate::shared_storage::block;
use crate::state::State;
use crate::tables::cluster::workers::DomainProbe;
use crate::tables::cluster::workers::DomainReport;
use crate::tables::events::Kind;
use crate::tables::gc::garbage::Kind as GarbageKind;
use crate::tables::reply::Reply;
use crate::tables::sessions::Holder;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use crate::tables::txn::domain_spec::DomainChange;
use crate::tables::txn::live::Stage;
use crate::tables::work::Attempt;
use crate::tables::work::CatalogSection;
use crate::tables::work::Owner;
use crate::tables::work::Report;
use crate::tables::work::VolumeResult;
use sdm_proto::block::LunFaultKind;
use sdm_proto::failpoint;
use sdm_proto::feature_level::LEVEL_8;
use sdm_proto::feature_level::LEVEL_9;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::feature_level::LEVEL_12;
use sdm_proto::human::plural;
use sdm_proto::ids::WorkerId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::token::Token;

/// Reasons for which a merge in place cannot continue, so that an operator may abort it.
pub(in crate::apply) const VOLUMES_MISSING: [Reason; 2] = [Reason::VolumeMissing, Reason::PlacementMissing];

/// Extra attempts to read a disk's size before its resize is aborted.
const EXTRA_MEASURE_ATTEMPTS: u32 = 3;

/// The retries of in-place work whose volume is still locked after a change of host. They take three minutes, twice the
/// usual lease time of an NFS server, and do not count as attempts.
const STALE_LOCK_RETRIES_MAX: u64 = 60;
const STALE_LOCK_RETRY_MS: u64 = 3_000;

/// Refusals of in-place work that a worker returns only after it has synced the writes of earlier attempts on its host.
/// Any other refusal may precede that sync.
const REFUSALS_AFTER_SYNC: [Reason; 17] = [
    Reason::MergeMustFree,
    Reason::NotRebased,
    Reason::VolumeInUse,
    Reason::VolumeShared,
    Reason::StorageUnsupported,
    Reason::NoSpace,
    Reason::SizeInvalid,
    Reason::ImageEmpty,
    Reason::Qcow2Invalid,
    Reason::Qcow2Unsupported,
    Reason::Qcow2BackingFile,
    Reason::Qcow2DataFile,
    Reason::Qcow2Encrypted,
    Reason::Qcow2Truncated,
    Reason::Qcow2Dirty,
    Reason::Qcow2Corrupt,
    Reason::HashMismatch,
];

/// Reasons for which an attempt ends without having held its storage lease.
const LEASE_NOT_TAKEN: [Reason; 3] = [Reason::LeaseHeld, Reason::LockspaceUnusable, Reason::SanlockUnavailable];

/// Whether an attempt ended after it may have written something that is not synced.
fn may_have_unsynced_writes(report: &Report) -> bool {
    match report {
        Report::Stopped => true,
        Report::Failed { reason, .. } => *reason == Reason::ProcessDied || *reason == Reason::IoFailed,
        Report::Checkpoint { .. }
        | Report::Peer { .. }
        | Report::Done { .. }
        | Report::Catalog(_)
        | Report::Images(_)
        | Report::Live(_)
        | Report::Layout(_)
        | Report::Sealed(_)
        | Report::Refused(_) => false,
    }
}

impl State {
    pub(in crate::apply) fn worker_of(&self, session: SessionRef) -> Result<WorkerId, Refusal> {
        match self.live_session(session)?.holder {
            Holder::Worker(worker) => Ok(worker),
            Holder::Client(_) => {
                let message = format!("session {} belongs to a client, not to a worker", session.id);
                Err(Refusal::new(Class::Denied, Reason::NotAWorker, message))
            }
        }
    }

    pub(in crate::apply) fn report_domains(
        &mut self,
        context: &mut ApplyContext,
        session: SessionRef,
        items: &[DomainReport],
    ) -> Result<Reply, Refusal> {
        let id = self.worker_of(session)?;
        let Some(mut worker) = self.workers.get(&id).cloned() else { return Ok(Reply::Done) };
        let seen_ms = self.meta.clock_ms;
        for item in items {
            let newest = worker.domains.get(&item.domain).map_or(0, |probe| probe.sequence);
            let is_usable = self.domains.contains(&item.domain) && !block::is_unmapped(self, item.domain);
            if is_usable && item.probe.sequence >= newest {
                let ownership = if self.meta.feature_level >= LEVEL_8 { item.probe.ownership } else { None };
                let error = self.too_old_for(&worker, item.domain).or_else(|| item.probe.error.clone());
                let mount = if self.is_level_7() { None } else { item.probe.mount.clone() };
                let mut probe = DomainProbe { seen_ms, error, ownership, mount, ..item.probe.clone() };
                if self.meta.feature_level < LEVEL_10 {
                    probe.lun_faults.clear();
                    probe.missing_luns.clear();
                }
                for fault in &mut probe.lun_faults {
                    // That is how a member of release 0.4 reads them.
                    let is_new = matches!(fault.kind, LunFaultKind::PathChanged | LunFaultKind::KeysUnreadable);
                    if is_new && self.meta.feature_level < LEVEL_11 {
                        fault.kind = LunFaultKind::Unknown;
                    }
                }
                worker.domains.insert(item.domain, probe);
            }
        }
        self.put_worker(worker);
        for item in items {
            keys::repair(self, context, id, item.domain);
            luns::follow_probes(self, context, item.domain);
        }
        context.workers_changed = true;
        self.wake_late_writer(id);
        let attempts: Vec<_> = self.attempts_of(id).collect();
        for (_, owner) in attempts {
            self.update_reachability(owner);
        }
        Ok(Reply::Done)
    }

    /// Whether the workers of an attempt still reach the storage that it needs.
    fn update_reachability(&mut self, owner: Owner) {
        let Some(mut attempt) = self.work_of(owner).and_then(|work| work.attempt.clone()) else { return };
        let (source, target) = self.domains_of(owner);
        let reader = attempt.source_worker.unwrap_or(attempt.worker);
        let needed = [(reader, source), (attempt.worker, target)];
        let reached = needed.into_iter().all(|(worker, domain)| {
            let worker = self.workers.get(&worker);
            domain.is_none_or(|domain| worker.is_some_and(|worker| worker.reaches(domain)))
        });
        let since = match (reached, attempt.unreachable_since_ms) {
            (true, _) => 0,
            (false, 0) => self.meta.clock_ms.max(1),
            (false, since) => since,
        };
        if since != attempt.unreachable_since_ms {
            attempt.unreachable_since_ms = since;
            self.put_attempt(owner, attempt);
        }
    }

    pub(in crate::apply) fn report_attempt(
        &mut self,
        context: &mut ApplyContext,
        session: SessionRef,
        token: Token,
        report: &Report,
    ) -> Result<Reply, Refusal> {
        let worker = self.worker_of(session)?;
        if keys::reported(self, context, worker, token, report)
            || grants::released(self, context, worker, token, report)
        {
            return Ok(Reply::Done);
        }
        let closed = || {
            Refusal::new(
                Class::Precondition,
                Reason::AttemptClosed,
                format!("attempt {token} is closed; its output is garbage"),
            )
        };
        let mut known = self.index.attempts.get(&token).copied();
        if known.is_none() && failpoint::skips("plant.closed-report") {
            known = self.owner_of_closed_attempt(token);
        }
        let owner = known.ok_or_else(closed)?;
        let attempt = self.work_of(owner).and_then(|work| work.attempt.clone()).ok_or_else(closed)?;
        let serves_source = attempt.source_worker == Some(worker) && attempt.worker != worker;
        if attempt.worker != worker && !serves_source && !failpoint::skips("plant.closed-report") {
            return Err(closed());
        }
        let ends = !matches!(report, Report::Checkpoint { .. } | Report::Peer { .. });
        if !serves_source {
            grants::reported(self, &attempt, report);
        }
        if ends && !serves_source {
            if may_have_unsynced_writes(report) {
                self.pin_in_place(owner, worker, session.id);
            } else if self.settles(owner, report) {
                self.settle_earlier_attempts(owner);
            }
            self.settle_in_place(owner);
        }
        if let Report::Refused(refusal) = report {
            stamps::attempt_refused(self, owner, &attempt, refusal);
        }
        let acting = self.owning_txn(owner);
        let acting = acting.filter(|txn| txn.live_stage().is_some_and(|stage| stage != Stage::Build)).cloned();
        match (report, acting) {
            (Report::Live(result), Some(txn)) => stages::reported(self, context, txn, &attempt, result),
            (Report::Refused(refusal), Some(txn)) if txn.needs_result() => {
                interruptions::refused(self, context, txn, refusal)
            }
            (Report::Live(_), None) | (Report::Done { .. }, Some(_)) => {
                self.attempt_failed(
                    context,
                    owner,
                    &format!("the result of attempt {token} does not fit its order"),
                    true,
                );
            }
            _ => self.apply_report(context, owner, worker, attempt, report),
        }
        Ok(Reply::Done)
    }

    fn apply_report(
        &mut self,
        context: &mut ApplyContext,
        owner: Owner,
        worker: WorkerId,
        attempt: Attempt,
        report: &Report,
    ) {
        let token = attempt.token;
        let serves_source = attempt.source_worker == Some(worker) && attempt.worker != worker;
        match report {
            Report::Failed { reason, message, hint } if self.is_denied_to_all(owner, worker, reason) => {
                let refusal =
                    Refusal::new(Class::Denied, Reason::StorageAccessDenied, message.as_str()).hint(hint.as_str());
                self.attempt_refused(context, owner, worker, &refusal);
            }
            Report::Failed { reason, message, hint } => {
                let lost = self.lost_before_detach(owner, worker, reason, message);
                if let (Some(refusal), Some(txn)) = (lost, self.txn_of(owner)) {
                    return self.abort(context, txn, refusal, true);
                }
                let text = format!("{message} [{reason}]{}{hint}", if hint.is_empty() { "" } else { "; " });
                let who = self.worker_label(worker);
                let source = if *reason == Reason::SourceUnreachable { attempt.source_worker } else { None };
                let source = source.map(|id| format!(", which pulls from worker {}", self.worker_label(id)));
                let error = format!("attempt {token} failed at worker {who}{}: {text}", source.unwrap_or_default());
                let wrote_nothing = attempt.lease.is_some() && *reason == Reason::LeaseHeld;
                self.attempt_failed_with(context, owner, reason.parse().ok(), &error, !wrote_nothing);
            }
            Report::Stopped => {
                let who = self.worker_label(worker);
                self.attempt_failed(context, owner, &format!("attempt {token} was stopped at worker {who}"), true);
            }
            Report::Refused(refusal) => self.attempt_refused(context, owner, worker, refusal),
            // The source of a pull reports only failures. The pulling worker reports the rest.
            _ if serves_source => {}
            Report::Checkpoint { durable_bytes, resume_point, allocated_bytes, .. } => {
                let allocated_bytes = if self.meta.feature_level >= LEVEL_9 { *allocated_bytes } else { None };
                let attempt = Attempt { checkpoint_bytes: *durable_bytes, allocated_bytes, ..attempt };
                self.record_checkpoint(owner, &attempt, resume_point);
                self.put_attempt(owner, attempt);
            }
            Report::Peer { connected } => self.peer_changed(owner, attempt, *connected),
            Report::Done { volumes, bytes } => self.attempt_done(context, owner, &attempt, volumes, *bytes),
            Report::Catalog(CatalogSection { detached_at, section, contents }) => {
                self.import_catalog_section(context, owner, (*detached_at, *section), contents);
            }
            Report::Images(page) => self.adopt_page(context, owner, page),
            Report::Layout(result) => commit_layout(self, context, owner, &attempt, result),
            Report::Live(_) | Report::Sealed(_) => {}
        }
    }

    /// Whether a transaction's worker was denied access, and no other worker is left to try. Retries would only delay the
    /// error, because permissions do not change by themselves.
    fn is_denied_to_all(&self, owner: Owner, worker: WorkerId, reason: &str) -> bool {
        if reason != Reason::StorageAccessDenied.as_ref()
            || self.meta.feature_level < LEVEL_8
            || self.needs_result(owner)
        {
            return false;
        }
        let (Some(work), Some(_)) = (self.work_of(owner), self.txn_of(owner)) else { return false };
        let (source, target) = self.domains_of(owner);
        let mut others = source.into_iter().chain(target).flat_map(|domain| self.workers_reaching(domain));
        let is_left = |id: WorkerId| id != worker && !work.failed_at.contains(&id);
        source.or(target).is_some() && !others.any(|row| row.takes_work() && is_left(row.identity.id))
    }

    /// Planted bug for tests: finds the owner of a closed attempt.
    fn owner_of_closed_attempt(&self, closed: Token) -> Option<Owner> {
        let txn = self.garbage.values().find(|garbage| garbage.creator == closed)?.txn;
        let step = self.txns.get(&txn).filter(|txn| txn.step.is_some()).map(|txn| Owner::Step(txn.id));
        step.or_else(|| self.jobs.values().find(|job| job.txn == txn).map(|job| Owner::Job(job.id)))
    }

    /// Whether this report proves that the writes of earlier attempts on the host are synced.
    fn settles(&self, owner: Owner, report: &Report) -> bool {
        let txn = self.owning_txn(owner);
        match report {
            Report::Live(_) => true,
            _ if txn.is_some_and(Txn::needs_result) => false,
            Report::Done { .. } | Report::Images(_) | Report::Layout(_) | Report::Sealed(_) => true,
            Report::Refused(refusal) if refusal.is_any(&LEASE_NOT_TAKEN) => false,
            // Domain metadata consists of small files, each synced before it is renamed into place.
            Report::Refused(_) if txn.is_some_and(|txn| matches!(txn.spec, Spec::Domain(_))) => true,
            Report::Refused(refusal) if refusal.reason == Reason::SizeWrong => self.meta.feature_level >= LEVEL_12,
            Report::Refused(refusal) => refusal.is_any(&REFUSALS_AFTER_SYNC),
            Report::Checkpoint { .. }
            | Report::Peer { .. }
            | Report::Catalog(_)
            | Report::Failed { .. }
            | Report::Stopped => false,
        }
    }

    pub(super) fn put_attempt(&mut self, owner: Owner, attempt: Attempt) {
        if let Some(mut work) = self.work_of(owner).cloned() {
            work.attempt = Some(attempt);
            self.put_work(owner, work);
        }
    }

    fn peer_changed(&mut self, owner: Owner, mut attempt: Attempt, connected: bool) {
        let was_connected = attempt.peer_deadline_ms == 0;
        if connected == was_connected {
            // Reports are repeated, and a repeat must not restart the peer timeout.
            return;
        }
        let now = self.meta.clock_ms;
        attempt.peer_deadline_ms = if connected { 0 } else { now + self.meta.settings.peer_absence_max_ms };
        self.put_attempt(owner, attempt);
        if let Some(txn) = self.txn_of(owner) {
            let text = if connected {
                "the client's data stream is connected"
            } else {
                "the client's data stream was disconnected"
            };
            self.note_txn(txn, text);
        }
    }

    fn attempt_done(
        &mut self,
        context: &mut ApplyContext,
        owner: Owner,
        attempt: &Attempt,
        volumes: &[VolumeResult],
        bytes: u64,
    ) {
        match self.txn_of(owner) {
            Some(txn) => self.commit(context, txn, attempt, volumes, bytes),
            None => {
                if let Owner::Projection(id) = owner {
                    self.projected(context, id, attempt);
                }
                if let Owner::Describe(id) = owner {
                    self.described(context, id, attempt);
                }
                if let Owner::Deletion(id) = owner {
                    if self.was_emptied(context, id) {
                        return;
                    }
                    let gone = self.garbage.get(&id).map(|garbage| garbage.txn);
                    self.emit_event(Kind::GarbageCollected, format!("garbage/{id}"), gone, "deleted from storage");
                    let row = self.garbage.get(&id).filter(|row| row.kind == GarbageKind::ClosedAttempt);
                    let txn = row.and_then(|row| self.txns.get(&row.txn));
                    // Its transaction may wait for the space.
                    context.workers_changed |= txn.is_some_and(|txn| !txn.phase.is_final());
                    if let Some(placement) = self.garbage.get(&id).and_then(|row| row.placement) {
                        grants::collected(self, placement);
                    }
                    self.remove_garbage(id);
                }
            }
        }
    }

    fn attempt_refused(&mut self, context: &mut ApplyContext, owner: Owner, worker: WorkerId, refusal: &Refusal) {
        let Some(txn) = self.txn_of(owner) else {
            let who = self.worker_label(worker);
            let error = format!("refused at worker {who}: {refusal}");
            self.attempt_failed_with(context, owner, refusal.reason.parse().ok(), &error, false);
            if let Owner::Deletion(id) = owner
                && refusal.reason == Reason::EvidenceMismatch
            {
                hold_foreign_records(self, id, refusal);
            }
            return;
        };
        if commits::retry_as_copy(self, context, txn, refusal) {
            return;
        }
        // Writes of an earlier attempt may still reach storage.
        let is_unsettled = self.work_of(owner).is_some_and(|work| work.is_unsettled());
        let is_in_use = refusal.reason == Reason::VolumeInUse;
        let is_measuring = self.txns.get(&txn).is_some_and(|txn| txn.is_measuring());
        let is_stale = is_in_use && self.may_meet_stale_locks(owner, worker);
        let is_outdated = refusal.is_any(&VOLUMES_MISSING) && replicas::has_outdated_order(self, owner);
        if is_unsettled
            || is_stale
            || is_outdated
            || (is_in_use && pending_merges::may_hold_locks(self, txn))
            || refusal.reason == Reason::VolumeShared
            || (is_in_use && is_measuring)
        {
            let who = self.worker_label(worker);
            let cause = if is_stale { "; an NFS server may still hold the locks of an earlier attempt" } else { "" };
            let error = format!("refused at worker {who}: {refusal}{cause}");
            return self.attempt_failed_with(context, owner, refusal.reason.parse().ok(), &error, false);
        }
        if refusal.reason == Reason::NotRebased || commits::is_first_switch(self, txn) {
            return self.abort_without_fencing(context, txn, refusal.clone());
        }
        if self.retry_with_freeze(context, txn, refusal)
            || self.start_repair(context, txn, refusal)
            || self.retry_as_qcow2(context, txn, refusal)
        {
            return;
        }
        let domain_path = self.txns.get(&txn).is_some_and(|txn| {
            matches!(txn.spec, Spec::CreateDomain { .. } | Spec::Domain(DomainChange::CreateBlock(_)))
        });
        // A domain's path is checked before anything is created there, so such a refusal leaves no files unless space
        // ran out later.
        let leaves_names = !domain_path || refusal.class == Class::Exhausted;
        let depends_on_host = refusal.reason == Reason::PathMissing
            || (self.meta.feature_level >= LEVEL_8 && refusal.is_any(&[Reason::NotWritable, Reason::BadOwnership]));
        let lacks_lvm = refusal.reason == Reason::LvmUnavailable;
        if ((domain_path && depends_on_host) || lacks_lvm) && self.try_another_worker(context, owner, worker, refusal) {
            return;
        }
        self.abort(context, txn, self.with_catalog_hint(txn, refusal.clone()), leaves_names);
    }

    /// Whether the image locks that this worker found may be those of an earlier attempt on another host. An NFS server
    /// keeps a dead host's locks until that host's NFS lease expires, which can be after it was fenced.
    fn may_meet_stale_locks(&self, owner: Owner, worker: WorkerId) -> bool {
        let Some(work) = self.work_of(owner) else { return false };
        if !self.will_write_in_place(owner) {
            return false;
        }
        // `failed_at` is short, so the retries push the other host out of it.
        let has_predecessor = work.advances > 0 || work.failed_at.iter().any(|earlier| *earlier != worker);
        !self.is_level_7() && has_predecessor && work.advances < STALE_LOCK_RETRIES_MAX
    }

    /// Another host may have the path, or a user that may write it, so each worker that owns the path is tried once.
    fn try_another_worker(
        &mut self,
        context: &mut ApplyContext,
        owner: Owner,
        worker: WorkerId,
        refusal: &Refusal,
    ) -> bool {
        self.close_attempt(context, owner, &refusal.message.to_string(), false);
        let Some(mut work) = self.work_of(owner).cloned() else { return false };
        work.excluded.push(worker);
        work.last_error = Some(refusal.to_string().into());
        self.put_work(owner, work);
        self.assign(context, owner)
    }

    /// Closes a failed attempt and schedules a retry with capped exponential backoff.
    pub(crate) fn attempt_failed(&mut self, context: &mut ApplyContext, owner: Owner, error: &str, leaves_names: bool) {
        self.attempt_failed_with(context, owner, None, error, leaves_names);
    }

    /// [`Self::attempt_failed`] for a failure that has a reason code.
    pub(crate) fn attempt_failed_with(
        &mut self,
        context: &mut ApplyContext,
        owner: Owner,
        reason: Option<Reason>,
        error: &str,
        leaves_names: bool,
    ) {
        if let Some(txn) = self.owning_txn(owner).filter(|txn| txn.needs_result()).cloned() {
            return interruptions::repeat(self, context, txn, reason, error);
        }
        let is_merge = self.owning_txn(owner).is_some_and(|txn| txn.is_merge_in_place());
        let volumes_missing =
            is_merge && !self.is_level_7() && reason.is_some_and(|reason| VOLUMES_MISSING.contains(&reason));
        let tried = self.work_of(owner).and_then(|work| work.attempt.clone());
        self.close_attempt(context, owner, error, leaves_names);
        if let Some(failed) = &tried {
            self.keep_checkpoint(owner, failed, reason);
        }
        let Some(mut work) = self.work_of(owner).cloned() else { return };
        let was_leased = tried.as_ref().is_some_and(|attempt| attempt.lease.is_some());
        let lease_pause = match reason {
            Some(Reason::LeaseHeld) if was_leased => wait_for_lease(owner, &mut work),
            Some(Reason::VolumeInUse)
                if tried.as_ref().is_some_and(|at| self.may_meet_stale_locks(owner, at.worker)) =>
            {
                work.advances += 1;
                Some(STALE_LOCK_RETRY_MS)
            }
            _ => None,
        };
        if let Some(failed) = &tried {
            work.note_failure(failed);
        }
        let settings = &self.meta.settings;
        let pause = lease_pause.unwrap_or(self.backoff_ms(&work));
        work.retry_at_ms = self.meta.clock_ms.saturating_add(pause);
        work.last_error = Some(error.into());
        work.volumes_missing = volumes_missing;
        let used_up = work.counted_attempts() >= settings.attempts_max && lease_pause.is_none();
        let measure_attempts_exhausted =
            work.counted_attempts() >= settings.attempts_max.saturating_add(EXTRA_MEASURE_ATTEMPTS);
        let attempts = work.attempts;
        let awaited = self.awaited_worker(&work).zip(work.checkpoint.as_ref()).map(|(worker, checkpoint)| {
            let seconds = checkpoint.awaited_until_ms.saturating_sub(self.meta.clock_ms) / 1000;
            format!(
                "; worker {} can resume the copy, so no other worker gets it for {seconds} s",
                self.worker_label(worker)
            )
        });
        self.put_work(owner, work);
        let Some(txn) = self.txn_of(owner) else { return };
        // Releasing a domain is retried, because the release is itself the abort.
        let is_measuring = self.txns.get(&txn).is_some_and(|txn| txn.is_measuring());
        let ends = |txn: &&Txn| !txn.gives_back() && (!is_measuring || measure_attempts_exhausted);
        let pending_abort = self.txns.get(&txn).filter(ends).and_then(|txn| txn.pending_abort.clone());
        if let Some(pending_abort) = pending_abort {
            return self.abort(context, txn, pending_abort, true);
        }
        if used_up && !is_measuring {
            let message = format!("{} failed; last error: {error}", plural(attempts.into(), "attempt"));
            let refusal = Refusal::new(Class::Aborted, Reason::AttemptsUsedUp, message)
                .hint("fix the cause, then retry with a new request id");
            let refusal =
                if reason == Some(Reason::VolumeShared) { self.with_held_garbage(txn, refusal) } else { refusal };
            return self.abort(context, txn, refusal, true);
        }
        self.note_txn(
            txn,
            format!("{error}; next attempt in {} s{}", pause.div_ceil(1000), awaited.unwrap_or_default()),
        );
    }
}
