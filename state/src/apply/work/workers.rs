//! Applies worker registration and operator changes: drain, undrain, remove and confirm-down.

use crate::apply::ApplyContext;
use crate::apply::block::keys;
use crate::apply::cluster::later_changes::record_fenced_host;
use crate::apply::domain::sanlock::give_host_ids;
use crate::apply::work::lease_fencing::require_leases_of;
use crate::runs::runs_at;
use crate::shared_storage::block;
use crate::shared_storage::reservations;
use crate::state::State;
use crate::tables::cluster::workers::ConfirmedDown;
use crate::tables::cluster::workers::Draining;
use crate::tables::cluster::workers::Worker;
use crate::tables::cluster::workers::WorkerChange;
use crate::tables::cluster::workers::WorkerIdentity;
use crate::tables::events::Kind;
use crate::tables::shared_storage::leases::LockspaceReports;
use crate::tables::txn::Outcome;
use crate::tables::txn::Phase;
use crate::tables::txn::Txn;
use sdm_proto::ids::WorkerId;
use std::collections::BTreeMap;
use std::collections::BTreeSet;

impl State {
    /// Commits in this entry; no worker is involved.
    pub(in crate::apply) fn commit_worker_change(
        &mut self,
        context: &mut ApplyContext,
        txn: Txn,
        change: &WorkerChange,
    ) {
        let id = change.worker();
        if let Some(row) = self.workers.get(&id).cloned() {
            match change {
                WorkerChange::Drain { .. } => self.drain(&txn, row),
                WorkerChange::Undrain { .. } => self.undrain(context, row),
                WorkerChange::Remove { .. } => self.remove_worker(context, &row),
                WorkerChange::ConfirmDown { session, .. } => self.confirm_down(context, &txn, row, *session),
            }
        }
        let object = format!("worker/{}", self.worker_label(id));
        self.emit_event(Kind::WorkerChanged, object, Some(txn.id), txn.summary.clone());
        let outcome = Outcome { worker: Some(id), ..Outcome::default() };
        self.end(context, txn, Phase::Committed(outcome));
    }

    fn drain(&mut self, txn: &Txn, mut worker: Worker) {
        let by = txn.initiator.clone();
        let reason = txn.reason.clone();
        match &mut worker.draining {
            None => worker.draining = Some(Draining { since_ms: self.meta.clock_ms, by, reason }),
            // A repeated drain updates the reason and keeps the start time.
            Some(known) if !reason.is_empty() && known.reason != reason => (known.by, known.reason) = (by, reason),
            Some(_) => return,
        }
        self.put_worker(worker);
    }

    fn undrain(&mut self, context: &mut ApplyContext, mut worker: Worker) {
        if worker.draining.take().is_some() {
            self.put_worker(worker);
            context.workers_changed = true;
        }
    }

    fn remove_worker(&mut self, context: &mut ApplyContext, worker: &Worker) {
        if let Some(session) = worker.session {
            self.end_session(context, session, "the worker was removed");
        }
        self.settle_late_writer(context, worker.identity.id);
        self.forget_worker(worker.identity.id);
    }

    /// Removes the row of a worker that is not live.
    pub(in crate::apply) fn forget_worker(&mut self, id: WorkerId) {
        self.workers.remove(&id);
    }

    fn confirm_down(&mut self, context: &mut ApplyContext, txn: &Txn, mut worker: Worker, session: u64) {
        let id = worker.identity.id;
        let name = worker.identity.name.clone();
        let by = txn.initiator.clone();
        let reason = txn.reason.clone();
        let evidence = format!("worker {name} (session {session}) was confirmed down by {by}: {reason}");
        worker.confirmed_down = Some(ConfirmedDown { session, at_ms: self.meta.clock_ms, by, reason });
        self.put_worker(worker);
        require_leases_of(self, id);
        keys::revoke_all(self, id);
        record_fenced_host(self, id);
        self.fence(context, id, &evidence);
        context.workers_changed = true;
    }

    /// Registers a worker. A new boot id on the same machine fences its earlier processes. The gateway has made sure
    /// that it is not the boot id of a clone.
    pub(in crate::apply) fn welcome(
        &mut self,
        context: &mut ApplyContext,
        identity: &WorkerIdentity,
        known: Option<&Worker>,
    ) {
        let old = known.map(|worker| &worker.identity);
        let same_machine = old.filter(|old| old.machine_id == identity.machine_id);
        // The new process probes the domains itself, so earlier reports are dropped.
        self.put_worker(Worker {
            identity: identity.clone(),
            session: Some(self.meta.applied_index),
            since_ms: self.meta.clock_ms,
            domains: BTreeMap::new(),
            draining: known.and_then(|worker| worker.draining.clone()),
            last_session: Some(self.meta.applied_index),
            // A confirmation for an earlier session remains valid for that session.
            confirmed_down: known.and_then(|worker| worker.confirmed_down.clone()),
            limit: known.and_then(|worker| worker.limit),
            ignores_limits: false,
            runs_vms: false,
            former_domains: BTreeSet::new(),
            formerly_writable: BTreeSet::new(),
            libvirt: None,
            // The setting is reported after the registration, and jobs may be assigned before that.
            max_jobs: known.map_or(0, |worker| worker.max_jobs),
            // The sanlock daemon of its previous machine may still use the old id.
            host_id: if same_machine.is_some() { known.map_or(0, |worker| worker.host_id) } else { 0 },
            lockspaces: LockspaceReports::default(),
            keys: known.map(|worker| worker.keys.clone()).unwrap_or_default(),
        });
        give_host_ids(self);
        context.workers_changed = true;
        if same_machine.is_none_or(|old| old.boot_id != identity.boot_id) {
            keys::host_restarted(self, context, identity.id);
        }
        match same_machine {
            Some(old) if old.boot_id != identity.boot_id => {
                let evidence = format!("the host of worker {} was rebooted", identity.name);
                self.fence(context, identity.id, &evidence);
            }
            Some(_) => self.rejoin_in_place(identity.id),
            // The worker is new, or left no work on its previous machine.
            None => {}
        }
    }

    /// Whether something in the state needs this worker's row.
    #[must_use]
    pub fn is_needed(&self, worker: &Worker) -> bool {
        let id = worker.identity.id;
        self.attempts_of(id).next().is_some()
            || self.attachments_at(id).next().is_some()
            || runs_at(self, id).next().is_some()
            || self.txns_pinned_to(id).next().is_some()
            || !self.late_at(id).is_empty()
            || block::closed_grants(self, id).next().is_some()
            || reservations::needs_worker(self, worker)
    }
}
