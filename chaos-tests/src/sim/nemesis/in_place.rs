//! Faults that strike in-place work between two of its writes, or any work on a LUN, and the hosts' watchdogs.
//!
//! These faults must last until another host could take over, so they continue after the others have healed.
//!
//! While a write is stalled, its host is cut off from the members or also from the storage, loses its sanlock daemon or
//! its power, or is confirmed down by mistake. These properties must hold:
//!
//! - No attempt writes a volume after its successor has opened it, and the guest's data stays correct.
//! - While a write is in flight, its work stays with its host. After a mistaken `confirm-down`, the lease must stop the
//!   successor instead.
//! - If a host with a watchdog loses power during leased work, the other hosts finish the work without an operator.
//!
//! The simulated sanlock daemons have sanlock's timing on a clock that runs eight times as fast. One host in three has
//! no watchdog. In a run with LUNs, no live host is confirmed down, because nothing protects an extent's next owner
//! from that mistake.

use super::Nemesis;
use super::between;
use super::millis;
use crate::history::Guarantee;
use crate::sim::fault::Fault;
use crate::sim::fault::HOST_POWER_CUT;
use crate::sim::fault::WATCHDOG_RESET;
use crate::sim::fault::WORKER_KILL;
use crate::sim::invariants::fencing::OrderLabel;
use crate::sim::plan::pick;
use crate::sim::shared::Phase;
use rand::RngExt;
use sdm_proto::ids::TxnId;
use sdm_state::tables::shared_storage::reservations::KeyState;
use std::path::Path;
use std::time::Duration;
use turmoil::Sim;

/// The length of a second for the sanlock daemons, so that a takeover fits into a run.
const SANLOCK_SECOND: Duration = Duration::from_millis(125);

/// Longer than a session lasts (12 s) and than sanlock takes to declare a host dead (up to 16 s), with time for a
/// successor to begin.
const OUTAGE_MS: (u64, u64) = (19_000, 25_000);

/// How long after the other faults have ended the work of a dead host may remain unfinished.
const TAKEOVER_TIME: Duration = Duration::from_secs(90);

/// What happens to a stalled order's host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Incident {
    /// Nothing. Random faults may hit it.
    Slow,
    /// It loses the members, but not the storage.
    CutOff,
    /// It is cut off, and an operator wrongly confirms that it is down.
    MistakenForDown,
    /// It loses both the members and the storage.
    Isolated,
    /// It is cut off, and its sanlock daemon dies.
    DaemonDies,
    PowerCut,
    /// Its worker is killed and started again.
    Killed,
    /// It loses power, and an operator confirms that.
    ConfirmedDown,
}

/// A host that stays without power until other hosts have finished its transaction.
#[derive(Debug)]
pub(super) struct DeadHost {
    worker: String,
    txn: TxnId,
    deadline: Duration,
}

impl Nemesis {
    /// Advances the sanlock daemons, and resets the hosts whose watchdog fires.
    pub(super) fn run_watchdogs(&mut self, sim: &mut Sim<'_>, now: Duration) {
        let sanlock = self.shared.sanlock.clone();
        if u128::from(sanlock.now_s()) >= now.as_millis() / SANLOCK_SECOND.as_millis() {
            return;
        }
        for worker in sanlock.advance(&self.shared.storage) {
            let boot = millis(&mut self.random, 500, 5_000);
            self.start_lasting(sim, Fault::Down(WATCHDOG_RESET, vec![worker]), now, boot);
        }
    }

    /// Lets in-place work stall, one order at a time, and decides what happens to its host.
    pub(super) fn strike_in_place(&mut self, sim: &mut Sim<'_>, now: Duration) {
        self.await_takeover(now);
        self.forbid_takeover();
        if let Some((order, path)) = self.shared.storage.stalls.take_new() {
            self.start_incident(sim, now, &order, Path::new(&path));
        }
        let is_free = self.shared.works() && !self.has_lasting_fault();
        self.shared.storage.stalls.arm(is_free && self.plan().stalls && !self.awaits_sanlock());
    }

    /// A run has time for only one or two long stalls. If it enables SANLock, they wait for that.
    fn awaits_sanlock(&self) -> bool {
        let newest = self.shared.applied.newest().filter(|_| self.plan().uses_sanlock());
        newest.is_some_and(|view| view.state.domains.values().all(|row| row.sanlock.is_none()))
    }

    pub(super) fn has_lasting_fault(&self) -> bool {
        self.active.iter().any(|active| active.is_lasting)
    }

    fn start_incident(&mut self, sim: &mut Sim<'_>, now: Duration, order: &OrderLabel, path: &Path) {
        use Incident::*;
        let worker = order.worker.clone();
        let (txn, is_leased) = self.assignment_of(order).map_or((None, false), |(txn, leased)| (Some(txn), leased));
        let is_protected = is_leased && self.plan().has_watchdog(&worker);
        let reaches = |other: &String| self.plan().reach(other).iter().any(|prefix| path.starts_with(prefix));
        let has_successor = self.plan().worker_names().iter().any(|other| *other != worker && reaches(other));
        let incidents: &[Incident] = match (is_leased, is_protected) {
            _ if !order.is_in_place() => {
                &[Slow, CutOff, CutOff, CutOff, Isolated, Killed, Killed, PowerCut, ConfirmedDown, ConfirmedDown]
            }
            _ if !has_successor => &[Slow, Slow, Slow, Isolated, PowerCut],
            (true, true) if self.random.random() => &[MistakenForDown, PowerCut],
            (false, _) => &[Slow, CutOff, CutOff, Isolated, PowerCut],
            (true, false) => &[CutOff, Isolated, Isolated, Isolated, DaemonDies, DaemonDies, PowerCut],
            (true, true) => &[Slow, CutOff, MistakenForDown, MistakenForDown, Isolated, DaemonDies, PowerCut, PowerCut],
        };
        let incident = match *pick(&mut self.random, incidents) {
            // No lease protects the next owner of an extent from this mistake.
            MistakenForDown if self.plan().has_luns() => CutOff,
            incident => incident,
        };
        self.writer = txn.map(|txn| (txn, worker.clone()));
        let time = match incident {
            Slow | PowerCut | ConfirmedDown => millis(&mut self.random, 100, 4_000),
            _ => millis(&mut self.random, OUTAGE_MS.0, OUTAGE_MS.1),
        };
        self.shared.coverage().count(if is_leased { "stalled-with-a-lease" } else { "stalled-without-a-lease" });
        self.shared.coverage().add("collection-stalled", u64::from(order.is_deletion()));
        self.start_lasting(sim, Fault::Stalled(worker.clone()), now, time);
        let cut = Fault::Cut("cut-off-in-place", between(std::slice::from_ref(&worker), &self.plan().member_names()));
        let faults = match incident {
            Slow => Vec::new(),
            CutOff => vec![cut],
            MistakenForDown => vec![cut, Fault::MistakenForDown(worker)],
            Isolated => vec![cut, Fault::HungStorage(worker)],
            DaemonDies => vec![cut, Fault::DeadDaemon(worker)],
            Killed => {
                let restart = millis(&mut self.random, 40, 2_000);
                return self.start_lasting(sim, Fault::Down(WORKER_KILL, vec![worker]), now, restart);
            }
            ConfirmedDown => {
                let time = millis(&mut self.random, OUTAGE_MS.0, OUTAGE_MS.1);
                self.start_lasting(sim, Fault::Down(HOST_POWER_CUT, vec![worker.clone()]), now, time);
                return self.start_lasting(sim, Fault::ConfirmedDown(worker), now, time);
            }
            PowerCut => {
                let txn = txn.filter(|_| is_protected && has_successor);
                self.dead_host = txn.map(|txn| DeadHost { worker: worker.clone(), txn, deadline: now + TAKEOVER_TIME });
                let time = if txn.is_some() { Duration::MAX } else { millis(&mut self.random, 500, OUTAGE_MS.1) };
                return self.start_lasting(sim, Fault::Down(HOST_POWER_CUT, vec![worker]), now, time);
            }
        };
        for fault in faults {
            self.start_lasting(sim, fault, now, time);
        }
    }

    /// The transaction of an order that writes in place, and whether the cluster assigned it with a lease.
    fn assignment_of(&self, order: &OrderLabel) -> Option<(TxnId, bool)> {
        let view = self.shared.applied.newest().filter(|_| order.is_in_place())?;
        let mut attempts =
            view.state.txns.values().filter_map(|txn| Some((txn.id, txn.step.as_ref()?.attempt.as_ref()?)));
        attempts
            .find(|(_, attempt)| Some(attempt.token) == order.attempt)
            .map(|(txn, attempt)| (txn, attempt.lease.is_some()))
    }

    /// While a write is in flight, its work must stay with its host, unless that host is confirmed down or revoked.
    fn forbid_takeover(&mut self) {
        let Some((id, worker)) = self.writer.take().filter(|_| self.shared.storage.stalls.is_stalled()) else { return };
        let Some(view) = self.shared.applied.newest() else { return };
        let row = view.state.workers.values().find(|row| row.identity.name.as_str() == worker);
        let mut keys = row.into_iter().flat_map(|row| row.keys.values());
        let is_revoked = keys.any(|key| key.fenced_attempts.is_some() && key.state != KeyState::Revoking);
        if is_revoked
            || row.is_some_and(|row| view.state.fenced(row.identity.id, row.last_session().unwrap_or_default()))
        {
            return;
        }
        let txn = view.state.txns.get(&id);
        let awaited = txn.and_then(|txn| view.state.workers.get(&view.state.abort_awaits(txn)?));
        if awaited.is_some_and(|awaited| awaited.identity.name.as_str() == worker) {
            self.writer = Some((id, worker));
        } else {
            let what = format!("in-place work was taken from {worker} while its write was in flight: {txn:?}");
            self.shared.violated(Guarantee::Fenced, what);
        }
    }

    /// Leased work of a dead host must end without an operator, and without that host.
    fn await_takeover(&mut self, now: Duration) {
        let Some(dead) = &mut self.dead_host else { return };
        if *self.shared.phase.borrow() == Phase::Working {
            dead.deadline = now + TAKEOVER_TIME;
        }
        let Some(view) = self.shared.applied.newest() else { return };
        match view.state.txns.get(&dead.txn) {
            Some(txn) if !txn.phase.is_final() && now < dead.deadline => return,
            Some(txn) if !txn.phase.is_final() => {
                let what = format!("no host took over leased work from the dead host {}: {txn:?}", dead.worker);
                self.shared.violated(Guarantee::Serves, what);
            }
            Some(txn) if txn.phase.as_str() == "committed" => self.shared.coverage().count("taken-over-from-dead-host"),
            _ => {}
        }
        self.dead_host = None;
        for active in self.active.iter_mut().filter(|active| active.is_lasting && active.until == Duration::MAX) {
            active.until = now;
        }
    }
}
