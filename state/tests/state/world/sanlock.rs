//! Makes the workers of a test cluster report on lockspaces.

use super::World;
use super::worker_id;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_state::Command;
use sdm_state::command::SessionRef;
use sdm_state::tables::cluster::workers::Worker;
use sdm_state::tables::shared_storage::leases::Host;
use sdm_state::tables::shared_storage::leases::HostView;
use sdm_state::tables::shared_storage::leases::LockspaceReports;
use sdm_state::tables::shared_storage::leases::Membership;
use sdm_state::tables::shared_storage::leases::Sanlock;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::DomainChange;
use sdm_state::tables::work::Report;

pub fn enable_sanlock(domain: DomainId) -> Spec {
    Spec::Domain(DomainChange::EnableSanlock { domain, sanlock: Sanlock { io_timeout_s: 10 } })
}

pub fn lease_held() -> Report {
    Report::Failed { reason: Reason::LeaseHeld.into(), message: "another host holds it".into(), hint: String::new() }
}

impl World {
    pub fn worker(&self, worker: &str) -> &Worker {
        self.state.workers.get(&worker_id(worker)).expect("a worker")
    }

    pub fn live_session(&self, worker: &str) -> Option<SessionRef> {
        let id = self.state.workers.get(&worker_id(worker))?.session?;
        Some(SessionRef { id, epoch: id })
    }

    pub fn session_of(&self, worker: &str) -> SessionRef {
        self.live_session(worker).expect("a live worker")
    }

    pub fn lose(&mut self, worker: &str) {
        self.apply(Command::ExpireSessions { sessions: vec![self.session_of(worker)] });
    }

    /// Replaces one item of the worker's report.
    pub fn report_lockspace(&mut self, worker: &str, domain: DomainId, membership: Membership) {
        let mut items = self.worker(worker).lockspaces.items.clone();
        items.insert(domain, membership);
        let reports = LockspaceReports { sequence: self.index, items };
        self.apply(Command::ReportLockspaces { session: self.session_of(worker), reports });
    }

    pub fn join(&mut self, worker: &str, domain: DomainId, generation: u64, watchdog: bool) {
        let host = Host { id: self.worker(worker).host_id, generation, watchdog };
        self.report_lockspace(
            worker,
            domain,
            Membership::Joined { host, watched: Default::default(), details: Default::default() },
        );
    }

    pub fn fail_to_join(&mut self, worker: &str, domain: DomainId) {
        let refusal = Refusal::new(Class::Precondition, Reason::SanlockUnavailable, "sanlock is not running");
        self.report_lockspace(worker, domain, Membership::Failed(Box::new(refusal.hint("start sanlock"))));
    }

    /// A joined worker reports what it sees of another worker's host.
    pub fn see(&mut self, observer: &str, domain: DomainId, worker: &str, view: HostView) {
        let host = self.worker(observer).joined(domain).expect("a joined observer");
        let watched = [(self.worker(worker).host_id, view)].into();
        self.report_lockspace(observer, domain, Membership::Joined { host, watched, details: Default::default() });
    }

    /// Enables SANLock. The workers join with generation 1 and a watchdog.
    pub fn with_sanlock(&mut self, domain: DomainId, workers: &[&str]) {
        let txn = self.begin(enable_sanlock(domain));
        self.step_of(txn);
        for worker in workers {
            self.join(worker, domain, 1, true);
        }
        self.step_of(txn);
        assert_eq!(self.phase(txn).as_str(), "committed");
    }

    /// Ends the transaction's current attempt with this report, or with success.
    pub fn end_attempt(&mut self, txn: TxnId, report: Option<Report>) {
        let found = self.state.workers.values().filter(|row| row.is_live()).find_map(|row| {
            let name = row.identity.name.to_string();
            Some((self.assignments(&name).into_iter().find(|at| at.txn == txn)?, name))
        });
        let (assignment, worker) = found.expect("an attempt");
        let report = report.or_else(|| self.answer(&assignment)).expect("a report");
        self.report(self.session_of(&worker), assignment.token, report);
    }

    pub fn step_of(&mut self, txn: TxnId) {
        self.end_attempt(txn, None);
    }
}
