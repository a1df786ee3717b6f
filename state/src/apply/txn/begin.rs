//! Begins transactions: checks the request id, plans, takes the locks and starts the work. Also resumes a transaction
//! whose locks were granted after a wait.

use crate::apply::ApplyContext;
use crate::apply::disk::commits;
use crate::apply::disk::pending_merges;
use crate::apply::live::stages;
use crate::apply::replicas;
use crate::apply::room;
use crate::apply::tasks;
use crate::apply::txn::outdated_waiters::changed_while_waiting;
use crate::apply::txn::outdated_waiters::deleted_disks;
use crate::apply::vm::definitions;
use crate::apply::vm::hotplug;
use crate::apply::work::preparation::first_preparation;
use crate::chain_plan_operations;
use crate::command::Begin;
use crate::plan::Plan;
use crate::plan::chain_plan::inheritance;
use crate::plan::conditions;
use crate::plan::conditions::Intent;
use crate::plan::disk::relocation;
use crate::plan::disk::snapshot_ids::with_snapshot_volume;
use crate::plan::disk::snapshots::defers_merge;
use crate::plan::domain::handback::check_worker_release;
use crate::plan::estimate::Estimate;
use crate::plan::increments::current_copy;
use crate::plan::replicas::check_workers;
use crate::plan::shared_storage::leases;
use crate::plan::tasks::awaited_locks;
use crate::plan::throttle::check_limit;
use crate::plan::vm::live;
use crate::plan::work_kind::JobPlan;
use crate::plan::work_kind::WorkKind;
use crate::shared_storage::block;
use crate::shared_storage::luns::refuse_missing_data;
use crate::special_operations;
use crate::state::State;
use crate::state::damage::records_all_readings;
use crate::state::runs::forget_saves;
use crate::tables::catalog::Volume;
use crate::tables::cluster::workers::Worker;
use crate::tables::jobs::Job;
use crate::tables::locks::BLOCKERS_SHOWN;
use crate::tables::locks::Granted;
use crate::tables::locks::LockSet;
use crate::tables::locks::Mode;
use crate::tables::locks::Owner as LockOwner;
use crate::tables::locks::Resource;
use crate::tables::reply::Reply;
use crate::tables::tasks::Task;
use crate::tables::txn::Phase;
use crate::tables::txn::Progress;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use crate::tables::txn::domain_spec::DomainChange;
use crate::tables::work::Owner;
use crate::tables::work::Work;
use sdm_proto::feature_level::LEVEL_9;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::ids::TxnId;
use sdm_proto::location::Location;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::request_id::issued_at_ms;
use sdm_proto::values::labels::check_labels;
use std::collections::BTreeMap;

const NEW_ID: &str = "repeat it under a new request id (sdm request-id)";

impl State {
    pub(in crate::apply) fn begin(&mut self, context: &mut ApplyContext, begin: &Begin) -> Result<Reply, Refusal> {
        if let Some(repeated) = self.admit(begin)? {
            return Ok(repeated);
        }
        self.open_txn(context, self.new_txn(begin), begin);
        Ok(Reply::Txn(begin.id))
    }

    /// Checks that a client's request may begin. Returns the reply to a repeated one.
    pub(in crate::apply) fn admit(&self, begin: &Begin) -> Result<Option<Reply>, Refusal> {
        if let Some(known) = self.txns.get(&begin.id) {
            return if known.request_hash == begin.request_hash {
                Ok(Some(Reply::Txn(begin.id)))
            } else {
                let message = format!("request id {} was used for another request: {}", begin.id, known.summary);
                Err(Refusal::new(Class::Conflict, Reason::RequestIdReused, message).hint(NEW_ID))
            };
        }
        self.refuse_suspended()?;
        self.check_request_age(begin)?;
        self.check_open_txns()?;
        Ok(None)
    }

    pub(in crate::apply) fn check_open_txns(&self) -> Result<(), Refusal> {
        if (self.open_txns() as u64) < self.meta.settings.open_txns_max {
            return Ok(());
        }
        let message = format!("the limit on open transactions ({}) is reached", self.open_txns());
        Err(Refusal::new(Class::Exhausted, Reason::TooManyTransactions, message)
            .hint("wait until some of them end (sdm txn list --open)"))
    }

    /// Records a transaction whose id is new, and plans it.
    pub(in crate::apply) fn open_txn(&mut self, context: &mut ApplyContext, txn: Txn, begin: &Begin) {
        // The lock that the transaction runs under does not block it.
        let own_lock = begin.under.and_then(|under| self.lock_of_token(&under).ok()).map(|lock| lock.id);
        match self.plan_admitted(&begin.spec, own_lock) {
            Ok(plan) => {
                replicas::yield_to_reader(self, context, &begin.spec);
                self.ask_for_locks(context, txn, plan, begin);
            }
            Err(refusal) => {
                self.refuse(context, txn, refusal);
            }
        }
    }

    fn check_request_age(&self, begin: &Begin) -> Result<(), Refusal> {
        let clock = self.meta.clock_ms;
        let window = self.meta.settings.request_window_ms;
        let too_old = |message: String| Refusal::new(Class::Precondition, Reason::RequestTooOld, message).hint(NEW_ID);
        if clock > begin.not_after_ms {
            let late = clock - begin.not_after_ms;
            return Err(too_old(format!("this copy of request {} arrived {late} ms after its deadline", begin.id)));
        }
        if matches!(begin.spec, Spec::Noop { .. }) {
            // Repeating a no-op is harmless, so its result may be pruned.
            return Ok(());
        }
        // Results are also pruned by count. An id looked up or issued no later than the newest pruned result may have
        // been among them.
        let forgotten = self.meta.prune_floor > 0;
        if forgotten && begin.looked_up_ms <= self.meta.forgotten_ms {
            return Err(too_old(format!("old results were pruned after request {} was looked up", begin.id)));
        }
        let Some(issued) = issued_at_ms(begin.id) else { return Ok(()) };
        if issued.saturating_add(window) < clock || (forgotten && issued <= self.meta.forgotten_ms) {
            return Err(too_old(format!("request id {} is older than the retained results", begin.id)));
        }
        if issued > clock.saturating_add(window) {
            let message = format!("request id {} was not issued by this cluster", begin.id);
            return Err(Refusal::new(Class::Invalid, Reason::RequestIdForeign, message).hint(NEW_ID));
        }
        Ok(())
    }

    /// A draft transaction for one stage. Its new ids differ from those of a real run.
    pub(crate) fn draft(&self, spec: &Spec, stage: u32) -> Txn {
        let begin = Begin::internal(TxnId::default(), spec.clone(), 0);
        let progress = live::live_of(self, spec).map_or(Progress::Stage(stage), |live| Progress::Live(Box::new(live)));
        Txn { progress, marker: self.marker(begin.id, spec, stage), ..self.new_txn(&begin) }
    }

    /// A new transaction, without locks or work.
    pub(crate) fn new_txn(&self, begin: &Begin) -> Txn {
        let mut spec = begin.spec.clone();
        if let Spec::Domain(DomainChange::Attach(attach)) = &mut spec
            && self.is_level_7()
        {
            // An older member stores the request without these fields, and its state hash would differ after the upgrade.
            attach.contents.clear_level_8_fields();
        }
        if let Spec::Domain(DomainChange::Attach(attach)) = &mut spec
            && self.meta.feature_level < LEVEL_9
        {
            attach.contents.clear_level_9_fields();
        }
        if let Spec::Domain(DomainChange::Attach(attach)) = &mut spec
            && self.meta.feature_level < LEVEL_10
        {
            for volume in &mut attach.contents.volumes {
                volume.clear_level_10_fields();
            }
        }
        if let Spec::Domain(DomainChange::Attach(attach)) = &mut spec
            && !records_all_readings(self)
        {
            attach.contents.volumes.iter_mut().for_each(Volume::clear_level_12_fields);
        }
        let task = || Box::new(Task { lock_wait_ms: begin.lock_wait_ms, under: begin.under, ..Task::default() });
        let progress = if spec.goal().is_some() { Progress::Task(task()) } else { Progress::START };
        Txn {
            id: begin.id,
            request_hash: begin.request_hash,
            initiator: begin.initiator.clone(),
            reason: begin.reason.clone(),
            spec,
            summary: begin.spec.kind().into(),
            objects: Vec::new(),
            began_ms: self.meta.clock_ms,
            began_index: self.meta.applied_index,
            began_unix_ms: begin.unix_ms,
            finished_ms: 0,
            changed_index: self.meta.applied_index,
            phase: Phase::Running,
            lock: None,
            marker: None,
            step: None,
            job: None,
            attempts: 0,
            last_error: None,
            earlier_placement: None,
            adopted_orphans: None,
            history: Vec::new(),
            client_lock: None,
            vouched_by: None,
            progress,
            built: Vec::new(),
            fencing: None,
            pending_abort: None,
            inheritance: inheritance(self, &begin.spec),
            commits_down: false,
            paused: false,
            limit: begin.limit,
            labels: begin.labels.clone(),
            task_id: None,
            discards_saves: begin.discards_saves,
        }
    }

    fn ask_for_locks(&mut self, context: &mut ApplyContext, mut txn: Txn, mut plan: Plan, begin: &Begin) {
        txn.summary = plan.summary.into();
        txn.objects.splice(..0, plan.objects);
        match begin.under.map(|under| (under.token, self.lock_for(&under, &txn.spec, &mut plan.locks))) {
            None => {}
            Some((token, Ok(None))) => {
                txn.client_lock = Some(token);
                txn.vouched_by = begin.under.and_then(|under| self.lock_of_token(&under).ok()).map(|lock| lock.id);
            }
            Some((token, Ok(Some(lock)))) => {
                if let Some(held) = self.locks.get(&lock).cloned() {
                    self.put_lock(LockSet { txn: Some(txn.id), ..held });
                }
                txn.lock = Some(lock);
                txn.client_lock = Some(token);
                return self.start(context, txn);
            }
            Some((_, Err(refusal))) => {
                return self.refuse(context, txn, refusal);
            }
        }
        let requested = LockSet {
            id: self.meta.applied_index,
            owner: LockOwner::Txn(txn.id),
            resources: awaited_locks(self, &txn, &plan.locks),
            why: txn.summary.clone(),
            requested_ms: self.meta.clock_ms,
            deadline_ms: self.meta.clock_ms.saturating_add(begin.lock_wait_ms),
            granted: None,
            txn: None,
        };
        pending_merges::yield_to_lock(self, context, &requested);
        let mut blockers = self.lock_blockers(&requested);
        if let Spec::Domain(DomainChange::Forget { domain }) = txn.spec {
            blockers = self.lock_blockers_except(&requested, &self.ending_with_domain(domain));
            if blockers.is_empty() {
                self.end_with_domain(context, domain);
            }
        }
        if blockers.is_empty() {
            let granted = Some(Granted { token: context.next_token(self), at_ms: self.meta.clock_ms });
            txn.lock = Some(requested.id);
            self.put_lock(LockSet { granted, resources: plan.locks, ..requested });
            self.start(context, txn);
        } else if begin.lock_wait_ms == 0 {
            let refusal = self.locked_refusal(&txn.summary.to_string(), &blockers);
            self.refuse(context, txn, refusal);
        } else {
            let text = format!("waits for {}", self.describe_locks(&blockers));
            self.note(&mut txn, text);
            txn.lock = Some(requested.id);
            txn.phase = Phase::Waiting { deadline_ms: requested.deadline_ms };
            self.put_lock(requested);
            self.put_txn(txn);
        }
    }

    /// Creates the marker, the reservation and the work once the locks are held. The checks run again, because the
    /// state may have changed during the wait.
    fn start(&mut self, context: &mut ApplyContext, mut txn: Txn) {
        txn.phase = Phase::Running;
        if txn.task().is_some() {
            return tasks::start(self, txn);
        }
        if let Ok(Some(spec)) = with_snapshot_volume(self, &txn.spec) {
            txn.spec = spec;
        }
        if let Spec::DeleteSnapshot { disk, volume, in_place } = txn.spec
            && defers_merge(self, disk, volume, in_place)
        {
            return pending_merges::remove_name(self, context, txn, disk, volume);
        }
        if let Err(refusal) = conditions::check(self, &txn.spec, Intent::of(self, &txn)) {
            return self.refuse(context, txn, refusal);
        }
        if let Spec::Vm(change) = &txn.spec
            && hotplug::is_acknowledgement(self, change)
        {
            let outcome = hotplug::commit(self, &txn, change);
            return self.end(context, txn, Phase::Committed(outcome));
        }
        self.freeze_for_old_workers(&txn.spec);
        txn.marker = self.marker(txn.id, &txn.spec, txn.stage());
        txn.progress = live::live_of(self, &txn.spec).map_or(Progress::START, |live| Progress::Live(Box::new(live)));
        if let Some([first, _]) = commits::commit_stages(self, &txn) {
            txn = first;
        }
        if let Err(refusal) = self.check_start(&txn) {
            txn.marker = None;
            txn.progress = Progress::START;
            return self.refuse(context, txn, refusal);
        }
        self.note(&mut txn, "locks granted");
        // Other changes of a disk replace its placement.
        let description = txn.spec.describe();
        if description.keeps_placement
            && let Some(disk) = description.disk
        {
            forget_saves(self, disk);
        }
        if txn.live().is_some() {
            return stages::begin(self, context, txn);
        }
        match txn.spec.clone() {
            Spec::DeleteDisk { disk } => self.commit_delete(context, txn, disk),
            Spec::Garbage(order) => self.commit_garbage_order(context, txn, order),
            Spec::Replica { name, change } => replicas::commit_change(self, context, txn, &name, &change),
            Spec::Definition { vm, change } => definitions::commit(self, context, txn, vm, change),
            Spec::Attachment(change) => self.commit_attachment(context, txn, &change),
            Spec::Backups(change) => replicas::commit_backup_change(self, context, txn, &change),
            Spec::ChangeSetting { key, value } => self.commit_setting(context, txn, &key, value),
            Spec::Worker(change) => self.commit_worker_change(context, txn, &change),
            Spec::Throttle(change) => self.commit_throttle(context, txn, &change),
            Spec::Task(_) => tasks::start(self, txn),
            Spec::RenameDisk { .. }
            | Spec::DescribeDisk { .. }
            | Spec::LabelDisk { .. }
            | Spec::SetVolumeLegality { .. }
            | Spec::ResolveDisk { .. }
            | Spec::RepairProjection { .. } => self.commit_metadata_change(context, txn),
            Spec::FlattenDisk { disk } if self.flattens_nothing(&txn) => self.commit_unchanged(context, txn, disk),
            chain_plan_operations!() | special_operations!() => {
                if let Spec::Domain(change) = txn.spec.clone() {
                    return self.start_domain_change(context, txn, &change);
                }
                commits::collect_links(self, context, &txn);
                room::collect_kept_links(self, context, &txn);
                txn.progress = first_preparation(self, &txn).map_or(Progress::START, Progress::Preparing);
                self.start_stage(context, txn);
            }
        }
    }

    /// Starts the work of the transaction's current stage. The marker must already be set.
    pub(in crate::apply) fn start_stage(&mut self, context: &mut ApplyContext, txn: Txn) {
        match self.work_kind(&txn) {
            WorkKind::Job(job_plan) => self.start_job(context, txn, job_plan),
            WorkKind::InPlace { .. } if txn.live().is_some() => self.start_step(context, txn),
            WorkKind::InPlace { .. } => {
                self.forget_hash_of_written(&txn);
                self.start_step(context, txn);
            }
            WorkKind::Anywhere | WorkKind::AtPath { .. } | WorkKind::Step { .. } => self.start_step(context, txn),
            WorkKind::Instant => {
                let message = format!("{} has no work for a worker", txn.spec.kind());
                let refusal = Refusal::new(Class::Internal, Reason::NoShape, message);
                self.end(context, txn, Phase::Aborted(refusal));
            }
        }
    }

    pub(crate) fn check_start(&self, txn: &Txn) -> Result<(), Refusal> {
        check_limit(self, txn)?;
        check_labels(&txn.labels)?;
        if let Some(disk) = txn.spec.describe().disk.and_then(|id| self.disks.get(&id))
            && let Err(refusal) = refuse_missing_data(self, disk)
            && self.work_kind(txn) != WorkKind::Instant
        {
            return Err(refusal);
        }
        if let Some(copy) = current_copy(txn) {
            for disk in [Some(copy.source), copy.target].iter().flatten().filter_map(|id| self.disks.get(id)) {
                refuse_missing_data(self, disk)?;
            }
        }
        relocation::check_start(self, txn)?;
        if let Some(live) = txn.live() {
            return live::check_start(self, txn, live);
        }
        commits::check_copy(self, txn)?;
        leases::check_start(self, txn)?;
        let work = self.work_kind(txn);
        self.check_work(txn, &work)?;
        self.check_estimate(txn, Estimate::in_files(self, &work))?;
        check_workers(self, &txn.spec)?;
        self.check_estimate(txn, Estimate::on_luns(self, txn))
    }

    fn check_estimate(&self, txn: &Txn, estimate: Option<Estimate>) -> Result<(), Refusal> {
        let checked = estimate.map_or(Ok(()), |estimate| estimate.check(self, txn));
        checked.map_err(|refusal| self.suggest_in_place(txn, refusal))
    }

    /// Refuses work that no worker can do.
    fn check_work(&self, txn: &Txn, work: &WorkKind) -> Result<(), Refusal> {
        match (work.clone(), &txn.spec) {
            (_, Spec::Domain(DomainChange::Activate { domain })) => self.check_reachable(*domain),
            (WorkKind::Instant, _) => Ok(()),
            (WorkKind::Anywhere, _) => self.check_any_worker(),
            (WorkKind::AtPath { location, .. }, _) => {
                self.check_owner(&location).and_then(|()| check_worker_release(self, txn))
            }
            (WorkKind::Step { domain, .. } | WorkKind::InPlace { domain, .. }, _) => self.check_reachable(domain),
            (WorkKind::Job(job), _) => {
                for domain in [job.source, job.target].into_iter().flatten() {
                    self.check_reachable(domain)?;
                }
                if let (Some(source), Some(target), false) = (job.source, job.target, job.pull) {
                    self.check_common_worker(source, target)?;
                }
                Ok(())
            }
        }
    }

    fn check_any_worker(&self) -> Result<(), Refusal> {
        if self.workers.values().any(Worker::takes_work) {
            return Ok(());
        }
        let message = "no worker is live, and a noop needs one";
        Err(Refusal::new(Class::Precondition, Reason::NoLiveWorker, message)
            .hint("start a worker (sdm worker --help), then repeat under a new request id"))
    }

    fn check_owner(&self, location: &Location) -> Result<(), Refusal> {
        if self.workers.values().any(|worker| worker.takes_work() && worker.owns(location)) {
            return Ok(());
        }
        let message = format!("no live worker owns the path {location}");
        let mut refusal = Refusal::new(Class::Precondition, Reason::NoWorkerForPath, message).hint(
            "start a worker whose --reach covers it (sdm worker list --verbose), then repeat under a new request id",
        );
        for worker in self.workers.values().take(BLOCKERS_SHOWN) {
            let state = if worker.is_live() { "live" } else { "lost" };
            let reach =
                if worker.identity.reach.is_empty() { "all".to_owned() } else { worker.identity.reach.join(", ") };
            refusal = refusal.blocker("worker", worker.identity.name.as_str(), format!("{state}, reaches {reach}"));
        }
        Err(refusal)
    }

    pub(in crate::apply) fn start_step(&mut self, context: &mut ApplyContext, mut txn: Txn) {
        let owner = Owner::Step(txn.id);
        txn.step = Some(Work { unassigned_since_ms: self.meta.clock_ms, ..Work::default() });
        self.put_txn(txn);
        self.assign(context, owner);
    }

    fn start_job(&mut self, context: &mut ApplyContext, mut txn: Txn, job_plan: JobPlan) {
        let work = Work { unassigned_since_ms: self.meta.clock_ms, ..Work::default() };
        // The job id is the lock set's id, which is unique per transaction. Several transactions can run in turn under
        // one client lock set, so those use the index of the entry that began them.
        let id = if txn.client_lock.is_some() { txn.began_index } else { txn.lock.unwrap_or(txn.began_index) };
        let JobPlan { source, target, total_bytes, reserved_bytes, .. } = job_plan;
        // In a block domain, the extents of the attempt take the place of a reservation.
        let reserved_bytes =
            if target.is_some_and(|id| block::layout(self, id).is_some()) { 0 } else { reserved_bytes };
        txn.job = Some(id);
        let job = Job { id, txn: txn.id, target, source, total_bytes, reserved_bytes, work };
        self.put_txn(txn);
        self.put_job(job);
        self.assign(context, Owner::Job(id));
    }

    /// Removes a lock set. Its waiters are checked before the entry ends.
    pub(crate) fn release(&mut self, context: &mut ApplyContext, lock: u64) {
        if let Some(lock) = self.remove_lock(lock) {
            context.released.push(lock);
        }
    }

    /// Grants a waiting lock set that is no longer blocked.
    pub(in crate::apply) fn grant_waiting(&mut self, context: &mut ApplyContext, requested: LockSet) {
        let granted = Some(Granted { token: context.next_token(self), at_ms: self.meta.clock_ms });
        let owner = requested.owner;
        let lock = requested.id;
        let locks = requested.resources.clone();
        self.put_lock(LockSet { granted, ..requested.clone() });
        let id = match owner {
            LockOwner::Txn(id) => id,
            LockOwner::Session(session) => return self.granted_to_session(context, lock, session),
        };
        let Some(txn) = self.txns.get(&id).cloned() else { return };
        if let Err(refusal) = self.check_token_valid(&txn) {
            return self.refuse(context, txn, refusal);
        }
        match self.plan_admitted(&txn.spec, Some(lock)) {
            // The steps of a task take any lock that it has come to need meanwhile.
            Ok(_) if txn.task().is_some() => self.start(context, txn),
            Ok(plan) if awaited_locks(self, &txn, &plan.locks) == locks => {
                if txn.task_id.is_some()
                    && let Some(held) = self.locks.get(&lock).cloned()
                {
                    self.put_lock(LockSet { resources: plan.locks, ..held });
                }
                self.start(context, txn);
            }
            Ok(plan) if follows_move(self, &txn, &locks, &plan.locks) => {
                // The set keeps its id, and so its place in the queues.
                let again = LockSet { resources: plan.locks, ..requested };
                self.put_txn(Txn { summary: plan.summary.into(), ..txn });
                self.release(context, lock);
                self.put_lock(again.clone());
                if !self.is_blocked(&again) {
                    self.grant_waiting(context, again);
                }
            }
            // Keep the reason code of a name conflict or a missing object, so that the loser of a race gets the same
            // code whether or not it waited.
            Err(mut refusal) if refusal.class != Class::Precondition => {
                refusal.message = format!("the state changed during the wait for locks: {}", refusal.message).into();
                self.refuse(context, txn, refusal);
            }
            other => {
                let cause = other.err();
                let detail = cause.as_ref().map_or_else(
                    || "the transaction now needs different locks".to_owned(),
                    |cause| cause.message.to_string(),
                );
                let mut refusal = changed_while_waiting(&detail);
                if let Some(cause) = cause.filter(|cause| !cause.hint.is_empty()) {
                    #[expect(clippy::disallowed_methods, reason = "the search only shortens a hint")]
                    let again =
                        if cause.hint.as_str().contains("new request id") { "" } else { &format!("; then {NEW_ID}") };
                    refusal.hint = format!("{}{again}", cause.hint).into();
                    refusal.blockers = cause.blockers;
                }
                self.refuse(context, txn, refusal);
            }
        }
    }
}

/// Whether a transaction continues with other locks, because only the domains of its disks have changed. A deletion does
/// not, because that domain may have no trash. A task derives its step again.
fn follows_move(state: &State, txn: &Txn, old: &BTreeMap<Resource, Mode>, new: &BTreeMap<Resource, Mode>) -> bool {
    let is_no_domain = |(resource, _): &(&Resource, &Mode)| !matches!(resource, Resource::Domain(_));
    state.meta.feature_level >= LEVEL_11
        && txn.task_id.is_none()
        && deleted_disks(&txn.spec).is_empty()
        && old.iter().filter(is_no_domain).eq(new.iter().filter(is_no_domain))
}
