//! Counts leader changes, events and finished transactions. A task reads them from the applied state, so that `apply`
//! does no work for the metrics.

use crate::consensus::core::Core;
use sdm_server::metrics::Histogram;
use sdm_server::metrics::Scrape;
use sdm_state::State;
use sdm_state::tables::events::Event;
use sdm_state::tables::events::Kind;
use sdm_state::tables::txn::Phase;
use sdm_state::tables::txn::Spec;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;
use std::time::Duration;

/// The pause between two readings. The state keeps 8,192 events, so none is missed below 80,000 events a second.
const PAUSE: Duration = Duration::from_millis(100);

/// The bounds of a transaction's duration, in seconds: from a step on a fast disk to the copy of a large one.
const DURATIONS: [f64; 12] = [0.01, 0.025, 0.1, 0.25, 1.0, 2.5, 10.0, 60.0, 300.0, 900.0, 3_600.0, 14_400.0];

#[derive(Debug, Default)]
pub(super) struct Activity(Mutex<Counts>);

#[derive(Debug)]
struct Counts {
    leader_changes: u64,
    events: BTreeMap<[&'static str; 1], u64>,
    /// By kind and result.
    transactions: BTreeMap<[&'static str; 2], u64>,
    durations: BTreeMap<[&'static str; 1], Histogram>,
    job_bytes: u64,
}

impl Default for Counts {
    /// Every counter starts at 0, because `increase` does not see the first value of a new series.
    fn default() -> Self {
        // No-op transactions have no events.
        let kinds = Spec::KINDS.into_iter().filter(|kind| *kind != "noop");
        let results = kinds.flat_map(|kind| ["committed", "aborted", "refused"].map(|result| ([kind, result], 0)));
        Self {
            leader_changes: 0,
            events: Kind::ALL.into_iter().map(|kind| ([kind.as_str()], 0)).collect(),
            transactions: results.collect(),
            durations: BTreeMap::new(),
            job_bytes: 0,
        }
    }
}

impl Counts {
    fn count(&mut self, state: &State, event: &Event) {
        *self.events.entry([event.kind.as_str()]).or_default() += 1;
        if event.kind != Kind::TxnFinished {
            return;
        }
        let Some(txn) = event.txn.and_then(|id| state.txns.get(&id)) else { return };
        let kind = txn.spec.kind();
        *self.transactions.entry([kind, txn.phase.as_str()]).or_default() += 1;
        let Phase::Committed(outcome) = &txn.phase else { return };
        let duration = Duration::from_millis(txn.finished_ms.saturating_sub(txn.began_ms));
        self.durations.entry([kind]).or_insert_with(|| Histogram::new(DURATIONS)).observe(duration.as_secs_f64());
        if txn.job_id().is_some() && txn.task().is_none() {
            self.job_bytes = self.job_bytes.wrapping_add(outcome.bytes);
        }
    }
}

impl Activity {
    fn counts(&self) -> MutexGuard<'_, Counts> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs until Raft stops.
    pub async fn follow(&self, core: &Core) {
        tokio::join!(self.follow_leaders(core), self.follow_events(core));
    }

    /// The first leader that this process sees is no change.
    async fn follow_leaders(&self, core: &Core) {
        let mut leadership = core.leadership().clone();
        let mut known = None;
        loop {
            let Ok(now) = leadership.wait_for(|now| now.leader.is_some() && Some(now.term) != known).await else {
                return;
            };
            self.counts().leader_changes += u64::from(known.is_some());
            known = Some(now.term);
        }
    }

    async fn follow_events(&self, core: &Core) {
        let mut applied = core.watch();
        let mut counted = core.view().state.applied_index();
        while applied.changed().await.is_ok() {
            counted = self.count_after(&core.view().state, counted);
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Counts the events of the entries after `index`, and returns the last entry.
    fn count_after(&self, state: &State, index: u64) -> u64 {
        let mut counts = self.counts();
        for (_, event) in state.events.from_key(&(index + 1, 0)) {
            counts.count(state, event);
        }
        state.applied_index()
    }

    pub fn collect(&self, scrape: &mut Scrape) {
        let counts = self.counts();
        scrape.counter("sdm_raft_leader_changes_total", "New leaders that this member has seen", counts.leader_changes);
        scrape.counters("sdm_events_total", "Events, as `sdm events` lists them", ["kind"], counts.events.clone());
        let keys = ["kind", "result"];
        scrape.counters("sdm_transactions_total", "Finished transactions", keys, counts.transactions.clone());
        let durations = counts.durations.iter().map(|(kind, histogram)| (*kind, histogram));
        let help = "The duration of committed transactions, including their wait for locks";
        scrape.histograms("sdm_transaction_duration_seconds", help, ["kind"], durations);
        scrape.counter("sdm_job_bytes_total", "The bytes that committed jobs have copied", counts.job_bytes);
    }
}
