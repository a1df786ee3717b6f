//! Predicts whether and when sanlock fences a lost worker that holds a lease.

use crate::shared_storage::lockspaces::views;
use crate::shared_storage::reservations;
use crate::state::State;
use crate::tables::shared_storage::leases::HostState;
use crate::tables::shared_storage::leases::Lease;
use crate::tables::txn::Txn;
use sdm_proto::ids::TxnId;

/// Whether sanlock will fence the lost holder of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Forecast {
    /// Nothing would stop the host's writes when its lease expires.
    NoWatchdog,
    /// No live worker is in the lockspace.
    NoObserver,
    /// No worker has observed the host for long enough.
    Unknown,
    /// The host is alive.
    Renews,
    /// It is fenced at this time on the cluster's clock, unless it renews.
    Due(u64),
}

impl Forecast {
    /// The value in the API.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::NoWatchdog => "no_watchdog",
            Self::NoObserver => "no_observer",
            Self::Unknown => "observing",
            Self::Renews => "host_renews",
            Self::Due(_) => "pending",
        }
    }

    /// A clause for messages, at the time `now_ms` on the cluster's clock.
    #[must_use]
    pub fn describe(self, now_ms: u64) -> String {
        match self {
            Self::NoWatchdog => "no automatic fencing, because the host has no usable watchdog".to_owned(),
            Self::NoObserver => "no automatic fencing until another worker joins the lockspace".to_owned(),
            Self::Unknown => "sanlock fences the host automatically if it has stopped renewing its lease".to_owned(),
            Self::Renews => "no automatic fencing while the host still renews its lease".to_owned(),
            Self::Due(at_ms) => {
                let seconds = at_ms.saturating_sub(now_ms).div_ceil(1000).max(1);
                format!("sanlock fences the host automatically in {seconds} s, unless it renews its lease")
            }
        }
    }
}

#[must_use]
pub fn forecast(state: &State, lease: Lease) -> Forecast {
    let current = || views(state, lease).map(|(_, view)| view).filter(|view| view.generation == lease.host.generation);
    let has_key = reservations::watched_leases(state).any(|watched| watched == lease);
    if !lease.host.watchdog && !has_key {
        Forecast::NoWatchdog
    } else if !state.workers.values().any(|worker| worker.joined(lease.domain).is_some()) {
        Forecast::NoObserver
    } else if current().any(|view| view.state == HostState::Live) {
        Forecast::Renews
    } else if has_key {
        Forecast::Unknown
    } else {
        current().map(|view| view.dead_at_ms).filter(|at_ms| *at_ms > 0).min().map_or(Forecast::Unknown, Forecast::Due)
    }
}

/// The outlook for a transaction that waits for a lost worker which holds a lease.
#[must_use]
pub fn forecast_of(state: &State, txn: &Txn) -> Option<Forecast> {
    if txn.phase.is_final() {
        return None;
    }
    let (worker, lease) = txn.step.as_ref()?.in_place_writer()?;
    let is_lost = state.workers.get(&worker).is_some_and(|row| !row.is_live());
    if is_lost { lease.map(|lease| forecast(state, lease)) } else { None }
}

/// The start of a hint that offers confirm-down for this transaction. It is empty if no lease applies.
#[must_use]
pub fn fencing_prefix(state: &State, txn: &Txn) -> String {
    forecast_of(state, txn).map(|forecast| format!("{}; ", forecast.describe(state.meta.clock_ms))).unwrap_or_default()
}

impl State {
    /// A hint on how to end a running transaction that holds a lock.
    pub(crate) fn release_hint(&self, id: TxnId) -> String {
        let worker = self.txns.get(&id).and_then(|txn| self.abort_awaits(txn)).and_then(|id| self.workers.get(&id));
        match worker.filter(|worker| !worker.is_live()) {
            Some(lost) => format!(
                "{}if you are certain that the worker's host is down: sdm worker confirm-down {} --session {} \
                     --reason TEXT",
                self.txns.get(&id).map(|txn| fencing_prefix(self, txn)).unwrap_or_default(),
                lost.identity.name,
                lost.last_session().unwrap_or_default()
            ),
            None => format!("wait, or sdm txn abort {id}"),
        }
    }
}
