//! Assigns and closes attempts. The entry that closes an attempt also records every path that the attempt could have
//! created as garbage.

use crate::apply::ApplyContext;
use crate::apply::block::grants;
use crate::apply::block::lifecycle::is_held_back;
use crate::apply::disk::commits;
use crate::apply::retirement::Retired;
use crate::apply::retirement::retire;
use crate::apply::stamps;
use crate::apply::work::job_slots::Slot;
use crate::plan::job_slots::is_paused;
use crate::plan::job_slots::needs_slot;
use crate::plan::shared_storage::block_guests;
use crate::plan::shared_storage::leases::lease_for;
use crate::plan::work_kind::JobPlan;
use crate::plan::work_kind::WorkKind;
use crate::shared_storage::block;
use crate::state::State;
use crate::tables::catalog::Domain;
use crate::tables::gc::garbage::Files;
use crate::tables::gc::garbage::Kind;
use crate::tables::gc::garbage::Place;
use crate::tables::gc::proof::Proof;
use crate::tables::txn::Event;
use crate::tables::txn::Txn;
use crate::tables::work::Attempt;
use crate::tables::work::Owner;
use crate::tables::work::Work;
use sdm_proto::failpoint;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;

impl State {
    pub(crate) fn put_work(&mut self, owner: Owner, work: Work) {
        match owner {
            Owner::Step(id) => {
                if let Some(mut txn) = self.txns.get(&id).cloned() {
                    txn.step = Some(work);
                    self.put_txn(txn);
                }
            }
            Owner::Job(id) => {
                if let Some(mut job) = self.jobs.get(&id).cloned() {
                    job.work = work;
                    self.put_job(job);
                }
            }
            Owner::Projection(id) => {
                if let Some(mut projection) = self.projections.get(&id).cloned() {
                    projection.work = work;
                    self.put_projection(projection);
                }
            }
            Owner::Describe(id) => {
                if let Some(mut domain) = self.domains.get(&id).filter(|domain| domain.describing.is_some()).cloned() {
                    domain.describing = Some(Box::new(work));
                    self.put_domain(domain);
                }
            }
            Owner::Deletion(id) => {
                if let Some(mut garbage) = self.garbage.get(&id).cloned() {
                    garbage.work = work;
                    self.put_garbage(garbage);
                }
            }
        }
    }

    /// Whether the work is a live stage that only a worker's result ends.
    pub(crate) fn needs_result(&self, owner: Owner) -> bool {
        self.owning_txn(owner).is_some_and(Txn::needs_result)
    }

    /// An open attempt and its owner.
    #[must_use]
    pub fn attempt(&self, token: sdm_proto::token::Token) -> Option<(Owner, &Attempt)> {
        let owner = *self.index.attempts.get(&token)?;
        Some((owner, self.work_of(owner)?.attempt.as_ref()?))
    }

    /// Appends to a transaction's history. A full history drops a middle entry, to keep its start and end.
    pub(crate) fn note(&self, txn: &mut Txn, text: impl Into<String>) {
        let most = usize::try_from(self.meta.settings.history_max).unwrap_or(usize::MAX).max(2);
        while txn.history.len() >= most {
            txn.history.remove(most / 2);
        }
        let event = Event { at_ms: self.meta.clock_ms, index: self.meta.applied_index, text: text.into().into() };
        txn.history.push(event);
    }

    pub(crate) fn note_txn(&mut self, id: TxnId, text: impl Into<String>) {
        if let Some(mut txn) = self.txns.get(&id).cloned() {
            self.note(&mut txn, text);
            self.put_txn(txn);
        }
    }

    /// Assigns the work to a suitable worker. Returns false if it stays pending, or is queued for a job slot.
    pub(crate) fn assign(&mut self, context: &mut ApplyContext, owner: Owner) -> bool {
        self.dequeue(owner);
        self.assign_with(context, owner, Slot::NotGranted)
    }

    pub(super) fn assign_with(&mut self, context: &mut ApplyContext, owner: Owner, slot: Slot) -> bool {
        if self.is_suspended() || is_held_back(self, context, owner) {
            return false;
        }
        self.drop_unusable_checkpoint(owner);
        // An aborted attach of a block domain restores the `.meta` texts that it found.
        let is_hidden = |domain: &Domain| domain.block.is_some() && domain.state.is_hidden();
        let is_early = matches!(owner, Owner::Projection(id) if self.domain_of_placement(id).and_then(|id| self.domains.get(&id)).is_some_and(is_hidden));
        let awaits_release =
            is_early || grants::awaits_release(self, owner) || block_guests::unsealed_disk(self, owner).is_some();
        let Some(mut work) = self.work_of(owner).cloned().filter(|work| work.attempt.is_none()) else { return false };
        if self.frees_own_space(context, owner, &work) {
            // Check again when that garbage is deleted, or after a delay.
            work.retry_at_ms = self.meta.clock_ms.saturating_add(self.meta.settings.retry_first_ms);
            self.put_work(owner, work);
            return false;
        }
        let choice = if awaits_release { None } else { self.choose_worker(owner) };
        let Some(choice) = choice else {
            if work.unassigned_since_ms == 0 {
                work.unassigned_since_ms = self.meta.clock_ms;
                self.put_work(owner, work);
            }
            return false;
        };
        let holds_slot = needs_slot(self, owner, choice);
        if holds_slot && work.attempts == 0 && is_paused(self, owner) {
            return false;
        }
        if holds_slot && slot == Slot::NotGranted && self.must_queue(owner, choice) {
            self.enqueue(owner, work);
            return false;
        }
        if let Owner::Deletion(id) = owner
            && let Some(placement) = self.garbage.get(&id).and_then(|garbage| garbage.placement)
        {
            // A placement that is being deleted needs no metadata update.
            self.remove_projection(placement);
        }
        let mut token = context.next_token(self);
        if failpoint::skips("plant.names-again") {
            let txn = self.txn_of(owner);
            let before =
                self.garbage.values().find(|garbage| garbage.kind == Kind::ClosedAttempt && Some(garbage.txn) == txn);
            token = before.map_or(token, |garbage| garbage.creator);
        }
        work.attempts += 1;
        work.in_place = self.will_write_in_place(owner);
        work.retry_at_ms = 0;
        work.unassigned_since_ms = 0;
        let settles = self.is_to_settle(owner);
        if settles {
            work.is_size_unknown = false;
        }
        let mut attempt = Attempt {
            token,
            number: work.attempts,
            worker: choice.worker,
            source_worker: choice.source_worker,
            assigned_ms: self.meta.clock_ms,
            ticket: token.ticket(&context.entropy, "stream"),
            checkpoint_bytes: 0,
            allocated_bytes: None,
            unreachable_since_ms: 0,
            settles,
            peer_deadline_ms: 0,
            queued: false,
            holds_slot,
            is_long: block::is_long_disposal(self, owner),
            lease: lease_for(self, owner, choice.worker),
        };
        self.send_or_queue(owner, &mut attempt);
        work.attempt = Some(attempt);
        let number = work.attempts;
        let worker = self.worker_label(choice.worker);
        let source = choice.source_worker.map(|id| format!(", which pulls from worker {}", self.worker_label(id)));
        let resumes = work.checkpoint.as_ref().map(|from| format!(", with the checkpoint of attempt {}", from.token));
        let source = source.unwrap_or_default();
        let resumes = resumes.unwrap_or_default();
        let text = format!("attempt {number} ({token}) assigned to worker {worker}{source}{resumes}");
        let attempt = work.attempt.clone();
        self.put_work_and_note(owner, work, text);
        commits::assigned(self, owner);
        if let Some((place, txn)) = self.place_of(owner) {
            stamps::order_departure(self, txn, place.domain);
        }
        if let Some(attempt) = &attempt {
            grants::grant(self, context, owner, attempt);
        }
        if failpoint::skips("plant.collect-running")
            && let (Some((place, txn)), Some(attempt)) = (self.place_of(owner), attempt)
        {
            self.record_attempt_garbage(context, place, txn, &attempt, "planted");
        }
        true
    }

    /// Stores the work and a history note. A step is part of its transaction's row, which is written only once.
    fn put_work_and_note(&mut self, owner: Owner, work: Work, text: String) {
        if let Owner::Step(id) = owner {
            if let Some(mut txn) = self.txns.get(&id).cloned() {
                txn.step = Some(work);
                self.note(&mut txn, text);
                self.put_txn(txn);
            }
            return;
        }
        self.put_work(owner, work);
        if let Some(txn) = self.txn_of(owner) {
            self.note_txn(txn, text);
        }
    }

    /// The pause after the work's latest failure.
    pub(in crate::apply) fn backoff_ms(&self, work: &Work) -> u64 {
        self.backoff_after(work.counted_attempts())
    }

    /// Whether a client sends or receives the data.
    pub(super) fn needs_peer(&self, owner: Owner) -> bool {
        let Owner::Job(id) = owner else { return false };
        let txn = self.jobs.get(&id).and_then(|job| self.txns.get(&job.txn));
        txn.is_some_and(|txn| matches!(self.work_kind(txn), WorkKind::Job(JobPlan { peer: true, .. })))
    }

    /// Where this owner's attempts create files; `None` if they cannot leave any behind.
    fn place_of(&self, owner: Owner) -> Option<(Place, TxnId)> {
        let in_domain = |id: DomainId| {
            let domain = self.domains.get(&id)?;
            Some(Place::within(domain))
        };
        match owner {
            Owner::Step(id) => match self.work_kind(self.txns.get(&id)?) {
                WorkKind::Step { domain, builds: true } | WorkKind::InPlace { domain, builds: true, .. } => {
                    Some((in_domain(domain)?, id))
                }
                WorkKind::AtPath { location, makes: true } => {
                    let domain = self.work_of(owner)?.attempt.as_ref()?.token.domain(self.cluster_id());
                    Some((Place { domain, location, whole_domain: true }, id))
                }
                WorkKind::Instant
                | WorkKind::Anywhere
                | WorkKind::AtPath { .. }
                | WorkKind::Step { .. }
                | WorkKind::InPlace { .. }
                | WorkKind::Job(_) => None,
            },
            Owner::Job(id) => {
                let job = self.jobs.get(&id)?;
                // A block job writes into a placement that the transaction already has.
                if self.needs_result(owner) {
                    return None;
                }
                Some((in_domain(job.target?)?, job.txn))
            }
            // All deletions of a garbage item use the same temporary name, so a closed one leaves nothing new.
            Owner::Deletion(_) => None,
            // These write into a published directory and create no new paths.
            Owner::Projection(_) | Owner::Describe(_) => None,
        }
    }

    /// Closes the current attempt. Its later reports are refused, and its files become garbage.
    pub(crate) fn close_attempt(
        &mut self,
        context: &mut ApplyContext,
        owner: Owner,
        evidence: &str,
        leaves_names: bool,
    ) {
        let Some(mut work) = self.work_of(owner).cloned() else { return };
        let Some(attempt) = work.attempt.take() else { return };
        // In a block domain, an attempt has its extents even if it wrote nothing, and writes nothing without them.
        let has_extents = || self.extent_maps.contains(&attempt.token.placement(self.cluster_id()));
        let place = self
            .place_of(owner)
            .filter(|(place, _)| if place.location.is_block() { has_extents() } else { leaves_names });
        work.unassigned_since_ms = self.meta.clock_ms;
        self.put_work(owner, work);
        let Some((place, txn)) = place else { return };
        if !failpoint::skips("plant.forget-garbage") {
            self.record_attempt_garbage(context, place, txn, &attempt, evidence);
        }
    }

    /// Records every path that the attempt could have created as garbage.
    fn record_attempt_garbage(
        &mut self,
        context: &mut ApplyContext,
        place: Place,
        txn: TxnId,
        attempt: &Attempt,
        evidence: &str,
    ) {
        let placement = if place.whole_domain { None } else { Some(attempt.token.placement(self.cluster_id())) };
        let files = Files {
            id: context.next_token(self),
            kind: Kind::ClosedAttempt,
            place,
            placement,
            creator: attempt.token,
            cluster: None,
            txn,
            evidence: evidence.into(),
            bytes: placement.and_then(|id| block::own_bytes(self, id)).unwrap_or(attempt.checkpoint_bytes),
        };
        retire(self, Retired::Files(files), Proof::NeverCommitted);
    }

    /// Assigns pending work, up to the limit per entry.
    pub(crate) fn assign_pending(&mut self, context: &mut ApplyContext) {
        let most = usize::try_from(self.meta.settings.work_per_entry).unwrap_or(usize::MAX);
        let now = self.meta.clock_ms;
        let mut assigned = 0;
        for owner in self.index.pending.clone() {
            let Some(mut work) = self.work_of(owner).filter(|work| work.retry_at_ms <= now).cloned() else { continue };
            if assigned < most {
                let is_assigned = self.assign(context, owner);
                let is_queued = self.work_of(owner).is_some_and(|work| work.queued.is_some());
                if is_assigned || is_queued {
                    assigned += 1;
                }
            } else {
                // Due at once, so the next Tick assigns it.
                work.retry_at_ms = now.max(1);
                self.put_work(owner, work);
            }
        }
        self.assign_projections(context, most.saturating_sub(assigned));
    }
}
