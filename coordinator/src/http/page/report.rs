//! Collects what a page shows besides the local state: the status, the progress of jobs, and sums. None of it needs a
//! quorum.

use super::throughput::Samples;
use super::throughput::total_rate;
use crate::background::domain_totals;
use crate::consensus::core::Core;
use crate::request::progress::ProgressReader;
use crate::services::cluster;
use crate::services::gc;
use crate::services::job;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::job_control::job_work;
use sdm_state::space::DomainTotals;
use sdm_state::tables::txn::Txn;
use sdm_state::tables::work::Work;
use sdm_state::tasks::open_step;
use sdm_state::tasks::open_tasks;
use std::sync::Arc;
use tokio::sync::watch;

/// The most garbage rows that are summed up for every report. Larger sums are reused for `GARBAGE_SUMS_KEPT_MS`.
const SMALL_GARBAGE_ROWS: u64 = 2_000;
const GARBAGE_SUMS_KEPT_MS: u64 = 30_000;

/// The input of every renderer.
pub(super) struct Context<'a> {
    pub state: &'a State,
    pub report: &'a Report,
    /// The cluster clock.
    pub now_ms: u64,
}

#[derive(Default)]
pub(super) struct Report {
    pub status: v1::GetStatusResponse,
    /// Running jobs first, then the others, each oldest first.
    pub jobs: Vec<v1::Job>,
    /// The last sample is the total rate of `jobs`.
    pub throughput: Samples,
    pub totals: Arc<DomainTotals>,
    pub garbage: v1::GetGarbageStatusResponse,
    /// On the member's own clock.
    pub garbage_summed_ms: u64,
    pub made: jiff::Timestamp,
}

#[derive(Clone)]
pub(super) struct Reporter {
    core: Core,
    progress: ProgressReader,
    samples: watch::Sender<Samples>,
}

impl Reporter {
    /// Starts sampling the throughput, which is the only work while the page has no readers.
    pub(super) fn start(core: &Core) -> Self {
        let reporter = Self {
            core: core.clone(),
            progress: ProgressReader::new(core.clone()),
            samples: watch::Sender::new(Samples::default()),
        };
        core.spawn_query(reporter.clone().sample());
        reporter
    }

    async fn sample(self) {
        loop {
            let rate = total_rate(&self.jobs(|work| work.sent_attempt().is_some()).await);
            self.samples.send_modify(|samples| samples.push(self.core.clock().now_ms(), rate));
            tokio::time::sleep(Samples::INTERVAL).await;
        }
    }

    async fn jobs(&self, is_wanted: fn(&Work) -> bool) -> Vec<v1::Job> {
        let view = self.core.view();
        let state = &view.state;
        let txns: Vec<&Txn> =
            state.open_txns_from(0).filter(|txn| job_work(state, txn).is_some_and(is_wanted)).collect();
        job::with_progress(&self.progress, state, &txns).await
    }

    pub(super) async fn report(&self, previous: Option<Report>) -> Report {
        let status = cluster::status(&self.core).await;
        let mut jobs = self.jobs(|_| true).await;
        let view = self.core.view();
        let now_ms = self.core.clock().now_ms();
        let mut throughput = self.samples.borrow().clone();
        throughput.push(now_ms, total_rate(&jobs));
        // A task takes the place of its step, and shows the progress of all steps.
        let state = &view.state;
        let tasks: Vec<&Txn> = open_tasks(state).collect();
        let steps: Vec<String> = tasks.iter().filter_map(|task| Some(open_step(state, task)?.id.to_string())).collect();
        jobs.retain(|job| !steps.contains(&job.transaction_id));
        jobs.extend(job::with_progress(&self.progress, state, &tasks).await);
        jobs.sort_by_key(|job| job.state != "running");
        let totals = domain_totals::recent(&self.core, &view.state);
        let is_kept = |previous: &Report| {
            view.state.garbage.len() as u64 > SMALL_GARBAGE_ROWS
                && now_ms < previous.garbage_summed_ms + GARBAGE_SUMS_KEPT_MS
        };
        let (garbage, garbage_summed_ms) = match previous.filter(is_kept) {
            Some(previous) => (previous.garbage, previous.garbage_summed_ms),
            None => (gc::status::of(&view.state), now_ms),
        };
        Report { status, jobs, throughput, totals, garbage, garbage_summed_ms, made: jiff::Timestamp::now() }
    }
}
