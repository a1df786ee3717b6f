//! Counts and times the entries that this member appends as the leader.

use prometheus_client::metrics::counter::Counter;
use sdm_server::metrics::Histogram;
use sdm_server::metrics::Scrape;
use sdm_server::metrics::latency_histogram;
use tokio::time::Instant;

#[derive(Debug)]
pub(crate) struct ProposalMetrics {
    started: Counter,
    committed: Counter,
    failed: Counter,
    duration: Histogram,
}

impl Default for ProposalMetrics {
    fn default() -> Self {
        let counter = Counter::default;
        Self { started: counter(), committed: counter(), failed: counter(), duration: latency_histogram() }
    }
}

/// One proposal, which is counted when it is dropped.
pub(crate) struct Proposal<'a> {
    metrics: &'a ProposalMetrics,
    begun: Instant,
    is_committed: bool,
}

impl ProposalMetrics {
    pub fn begin(&self) -> Proposal<'_> {
        self.started.inc();
        Proposal { metrics: self, begun: Instant::now(), is_committed: false }
    }

    pub fn collect(&self, scrape: &mut Scrape) {
        let committed = self.committed.get();
        let failed = self.failed.get();
        let help =
            "Entries that this member proposed as the leader. A failed one was not confirmed, and may be retried";
        scrape.counters(
            "sdm_raft_proposals_total",
            help,
            ["result"],
            [(["committed"], committed), (["failed"], failed)],
        );
        let pending = self.started.get().saturating_sub(committed + failed);
        scrape.gauge("sdm_raft_proposals_pending", "Proposals that wait for their commit", pending);
        let help = "The time from a proposal until the leader has applied it";
        scrape.histogram("sdm_raft_commit_duration_seconds", help, &self.duration);
    }
}

impl Proposal<'_> {
    pub fn committed(mut self) {
        self.is_committed = true;
    }
}

impl Drop for Proposal<'_> {
    fn drop(&mut self) {
        if self.is_committed {
            self.metrics.committed.inc();
            self.metrics.duration.observe(self.begun.elapsed().as_secs_f64());
        } else {
            self.metrics.failed.inc();
        }
    }
}
