//! Fencing of work that modifies existing files in place. Once assigned, the work keeps its locks until its worker
//! reports or is fenced (proven unable to write). Neither a lost session nor an abort releases them.
//!
//! ```text
//!              session lost                 back on the same boot
//! assigned ─────────────────▶ fencing ──────────────────────────────▶ assigned
//!    │ reported                  │ host rebooted, confirmed down, or gone from the lockspace
//!    ▼                           ▼
//!  done, or the next attempt   the next attempt elsewhere, or the abort that was asked for
//! ```

use crate::apply::ApplyContext;
use crate::apply::block::grants;
use crate::apply::block::guests;
use crate::apply::disk::merge_sizes;
use crate::apply::vm::fencing::fence_host;
use crate::runs::runs_at;
use crate::shared_storage::block;
use crate::state::State;
use crate::tables::cluster::workers::Worker;
use crate::tables::cluster::workers::WorkerIdentity;
use crate::tables::txn::Fencing;
use crate::tables::txn::MergeMethod;
use crate::tables::txn::Preparation;
use crate::tables::txn::Txn;
use crate::tables::work::Owner;
use crate::tables::work::Pin;
use crate::tables::work::Work;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::WorkerId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

impl State {
    /// Transactions for which a lost worker may still write in place.
    pub fn fencing_txns(&self) -> impl Iterator<Item = &Txn> + '_ {
        self.index.fencing_txns.iter().filter_map(|id| self.txns.get(id))
    }

    /// Whether the next attempt of this work modifies existing files.
    pub(crate) fn will_write_in_place(&self, owner: Owner) -> bool {
        self.owning_txn(owner)
            // Reading a size changes nothing, so it needs no fencing.
            .is_some_and(|txn| match txn.preparation() {
                Some(preparation) => preparation == Preparation::RepairRefcounts,
                None if txn.live().is_some() => txn.needs_result(),
                None if txn.will_measure_merge() => false,
                None if txn.merges_by(MergeMethod::CommitDown) => true,
                None => txn.spec.describe().in_place.is_some() && !txn.reads_catalog() && !txn.is_measuring(),
            })
    }

    /// Whether a running attempt modifies existing files.
    pub(crate) fn writes_in_place(&self, owner: Owner) -> bool {
        self.work_of(owner).is_some_and(|work| work.in_place && work.attempt.is_some())
    }

    /// Keeps the attempt of a lost worker open: a lost session does not prove that writes have stopped.
    pub(crate) fn leave_in_place(&mut self, owner: Owner, worker: WorkerId, session: u64, why: &str) {
        let Some(mut txn) = self.owning_txn(owner).cloned() else { return };
        let name = self.worker_label(worker);
        let since_ms = self.meta.clock_ms;
        txn.fencing = Some(Fencing { worker, session, since_ms, why: why.into() });
        self.note(
            &mut txn,
            format!(
                "worker {name} is lost: {why}; it may still write in place, so the work is not reassigned \
                     until the worker is fenced"
            ),
        );
        self.put_txn(txn);
    }

    /// Defers an abort until in-place writes have stopped. Work that completes first is still committed, because an
    /// in-place change cannot be rolled back.
    pub(crate) fn defer_abort(&mut self, id: TxnId, refusal: Refusal) {
        let Some(mut txn) = self.txns.get(&id).filter(|txn| txn.pending_abort.is_none()).cloned() else { return };
        self.note(&mut txn, format!("abort deferred until the worker reports or is fenced: {refusal}"));
        txn.pending_abort = Some(refusal);
        self.put_txn(txn);
    }

    /// Clears the in-place flag after the attempt reported or its worker was fenced.
    pub(crate) fn settle_in_place(&mut self, owner: Owner) {
        let Some(mut work) = self.work_of(owner).filter(|work| work.in_place).cloned() else { return };
        work.in_place = false;
        self.put_work(owner, work);
        self.end_fencing(owner);
    }

    /// Pins the next attempt to this host until it is fenced: only this host can see and sync its unsynced writes.
    pub(crate) fn pin_in_place(&mut self, owner: Owner, worker: WorkerId, session: u64) {
        let Some(mut work) = self.work_of(owner).filter(|work| work.in_place).cloned() else { return };
        let Some(row) = self.workers.get(&worker) else { return };
        let lease = work.in_place_writer().and_then(|(_, lease)| lease);
        work.pinned = Some(Pin { worker, session, boot_id: row.identity.boot_id.clone(), lease });
        self.put_work(owner, work);
    }

    /// Removes the pin once the host's writes are on storage or can no longer reach it.
    pub(in crate::apply) fn unpin(&mut self, owner: Owner) {
        let Some(mut work) = self.work_of(owner).filter(|work| work.pinned.is_some()).cloned() else { return };
        work.pinned = None;
        self.put_work(owner, work);
    }

    /// Records that no earlier attempt of this work can still write.
    pub(in crate::apply) fn settle_earlier_attempts(&mut self, owner: Owner) {
        let Some(work) = self.work_of(owner).filter(|work| work.is_unsettled()).cloned() else { return };
        self.put_work(owner, Work { pinned: None, must_take_lease: false, ..work });
    }

    /// Refuses a worker whose data directory moved to another machine while the old machine may still write.
    pub(crate) fn refuse_moved(&self, old: &Worker, identity: &WorkerIdentity) -> Result<(), Refusal> {
        let id = old.identity.id;
        let session = old.last_session().unwrap_or_default();
        if old.identity.machine_id == identity.machine_id || self.fenced(id, session) {
            return Ok(());
        }
        let in_place = self.in_place_at(id).into_iter().filter_map(|owner| self.txn_of(owner));
        let writes = in_place.chain(self.txns_pinned_to(id)).next();
        let attached = self.attachments_at(id).next();
        let why = match (writes, attached) {
            (Some(txn), _) => format!("transaction {txn} wrote in place on the old machine"),
            (None, Some(attachment)) => format!("the old machine still has attachment {}", attachment.token),
            (None, None) if runs_at(self, id).next().is_some() => "the old machine still runs a VM".to_owned(),
            (None, None) if block::closed_grants(self, id).next().is_some() => {
                "the old machine may still write to a block domain".to_owned()
            }
            (None, None) => return Ok(()),
        };
        let name = &old.identity.name;
        let message = format!(
            "worker {name} cannot move from machine {} to machine {}: {why}, and that machine is not fenced",
            old.identity.machine_id, identity.machine_id
        );
        Err(Refusal::new(Class::Precondition, Reason::FenceRequired, message)
            .hint(format!(
                "start the worker on the old machine, or, if you are certain that the old machine is down: \
                     sdm worker confirm-down {name} --session {session} --reason TEXT; then start the worker \
                     here again"
            ))
            .blocker("worker", name.as_str(), "lost, not fenced"))
    }

    fn end_fencing(&mut self, owner: Owner) {
        if let Some(mut txn) = self.owning_txn(owner).cloned()
            && txn.fencing.take().is_some()
        {
            self.put_txn(txn);
        }
    }

    /// Returns in-place work to a worker that reconnected on the same boot. The work is pinned, because a leftover
    /// process may write until the worker has checked the storage and reported.
    pub(crate) fn rejoin_in_place(&mut self, worker: WorkerId) {
        let name = self.worker_label(worker);
        let session = self.workers.get(&worker).and_then(|row| row.session).unwrap_or_default();
        for owner in self.in_place_at(worker) {
            self.end_fencing(owner);
            self.pin_in_place(owner, worker, session);
            if let Some(txn) = self.txn_of(owner) {
                self.note_txn(txn, format!("worker {name} reconnected and continues the attempt"));
            }
        }
    }

    /// Fences a worker: reassigns or ends its in-place work, and ends its unfenced attachments and its runs.
    pub(crate) fn fence(&mut self, context: &mut ApplyContext, worker: WorkerId, evidence: &str) {
        for owner in self.in_place_at(worker) {
            self.fence_attempt(context, owner, evidence);
        }
        self.release_pinned(context, worker, evidence);
        self.settle_late_writer(context, worker);
        self.free_unfenced_attachments(worker);
        fence_host(self, context, worker, evidence);
        guests::follow_attachments(self, context);
        grants::fence(self, worker, |_, _| true);
    }

    /// Closes an attempt that can no longer write.
    pub(super) fn fence_attempt(&mut self, context: &mut ApplyContext, owner: Owner, evidence: &str) {
        self.settle_in_place(owner);
        self.unpin(owner);
        merge_sizes::fenced(self, owner);
        self.attempt_failed(context, owner, evidence, true);
    }

    /// Reassigns the work pinned to this host, or completes its deferred abort.
    fn release_pinned(&mut self, context: &mut ApplyContext, worker: WorkerId, evidence: &str) {
        let is_pinned = |owner: &&Owner| {
            let pin = self.work_of(**owner).and_then(|work| work.pinned.as_ref());
            pin.is_some_and(|pin| pin.worker == worker)
        };
        let pinned: Vec<Owner> = self.index.pending.iter().filter(is_pinned).copied().collect();
        for owner in pinned {
            self.release_pin(context, owner, evidence);
        }
    }

    pub(in crate::apply) fn release_pin(&mut self, context: &mut ApplyContext, owner: Owner, evidence: &str) {
        self.unpin(owner);
        merge_sizes::fenced(self, owner);
        let Some(mut work) = self.work_of(owner).cloned() else { return };
        // The assignment timeout starts now.
        work.unassigned_since_ms = self.meta.clock_ms;
        self.put_work(owner, work);
        let Some(id) = self.txn_of(owner) else { return };
        self.note_txn(id, format!("the work is no longer pinned to its worker: {evidence}"));
        if let Some(pending_abort) = self.txns.get(&id).and_then(|txn| txn.pending_abort.clone()) {
            self.abort(context, id, pending_abort, true);
        }
    }

    pub(crate) fn in_place_at(&self, worker: WorkerId) -> Vec<Owner> {
        self.attempts_of(worker).map(|(_, owner)| owner).filter(|owner| self.writes_in_place(*owner)).collect()
    }
}
