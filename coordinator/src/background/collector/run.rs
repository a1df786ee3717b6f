//! The collector loop. It sleeps until the state changes or garbage is due, waits a random time so that members do not
//! all propose the same deletions, and proposes what is still left.

use super::plan::Plan;
use super::plan::plan;
use crate::consensus::core::Core;
use rand::RngExt;
use sdm_proto::limits;
use sdm_state::Command;
use sdm_state::Reply;
use std::ops::RangeInclusive;
use tokio::sync::watch;
use tokio::time::Instant;

/// A random wait before each proposal. The first member that wakes usually proposes for all.
const JITTER_MS: RangeInclusive<u64> = 50..=1_000;

/// The wait after a state change. A busy cluster changes constantly, and collection is not urgent.
const SETTLE_MS: u64 = 250;

/// The first backoff after a proposal without effect (another member was faster, or there is no quorum).
const BACKOFF_FIRST_MS: u64 = 1_000;
const BACKOFF_MAX_MS: u64 = 30_000;

/// The state's clock plus the local time since it last advanced. It only schedules proposals; the entry's timestamp
/// decides what is due.
#[derive(Clone, Copy, Debug, Default)]
struct ClockEstimate {
    clock_ms: u64,
    seen_ms: u64,
}

impl ClockEstimate {
    fn update(&mut self, clock_ms: u64, now_ms: u64) {
        if clock_ms != self.clock_ms {
            *self = Self { clock_ms, seen_ms: now_ms };
        }
    }

    fn at(self, now_ms: u64) -> u64 {
        self.clock_ms.saturating_add(now_ms.saturating_sub(self.seen_ms))
    }

    /// Estimates the local time at which the cluster clock reaches `clock_ms`.
    fn when(self, clock_ms: u64) -> u64 {
        self.seen_ms.saturating_add(clock_ms.saturating_sub(self.clock_ms))
    }
}

/// The collector of one member.
#[derive(Debug)]
pub struct Collector {
    core: Core,
    changes: watch::Receiver<Option<u64>>,
    estimate: ClockEstimate,
    backoff_ms: u64,
}

impl Collector {
    #[must_use]
    pub fn new(core: Core) -> Self {
        Self { changes: core.watch(), core, estimate: ClockEstimate::default(), backoff_ms: BACKOFF_FIRST_MS }
    }

    /// Runs until the member shuts down.
    pub async fn run(mut self) {
        let closing = self.core.closing().clone();
        closing.run_until_cancelled(async move { while self.run_once().await {} }).await;
    }

    /// Runs one iteration. Returns false when the member has shut down.
    async fn run_once(&mut self) -> bool {
        let seen = self.current_plan();
        if seen.collect.is_empty() {
            return self.wait_for_work(seen.next_due_ms).await;
        }
        let moment_ms = rand::rng().random_range(JITTER_MS);
        self.pause(moment_ms).await;
        let plan = self.current_plan();
        if !plan.collect.is_empty() {
            self.execute(plan).await;
        }
        true
    }

    /// Plans from the latest view. Later changes wake the loop.
    fn current_plan(&mut self) -> Plan {
        self.changes.borrow_and_update();
        let view = self.core.view();
        let now_ms = self.core.clock().now_ms();
        self.estimate.update(view.state.meta.clock_ms, now_ms);
        plan(&view.state, self.estimate.at(now_ms))
    }

    /// Waits until the state changes or more garbage is due.
    async fn wait_for_work(&mut self, next_due_ms: Option<u64>) -> bool {
        let due = async {
            match next_due_ms {
                Some(at_ms) => self.core.clock().sleep_until(self.estimate.when(at_ms)).await,
                None => std::future::pending().await,
            }
        };
        let changed = tokio::select! {
            changed = self.changes.changed() => changed.is_ok(),
            () = due => return true,
        };
        self.pause(SETTLE_MS).await;
        changed
    }

    async fn execute(&mut self, plan: Plan) {
        let requested = plan.collect.len();
        let deadline = Instant::now() + limits::CALL_TIMEOUT;
        let answer = self.core.propose(Command::Collect { garbage: plan.collect.clone() }, deadline).await;
        match answer.map(|proposed| proposed.reply) {
            Ok(Reply::Collected(assigned)) if !assigned.is_empty() => {
                tracing::info!(requested = requested, assigned = assigned.len(), %plan, "deleting garbage");
                self.backoff_ms = BACKOFF_FIRST_MS;
                return;
            }
            Ok(reply) => tracing::debug!(requested = requested, %reply, "nothing was left to collect"),
            Err(refusal) => tracing::debug!(requested = requested, %refusal, "could not propose a collection"),
        }
        self.pause(self.backoff_ms).await;
        self.backoff_ms = (self.backoff_ms * 2).min(BACKOFF_MAX_MS);
    }

    async fn pause(&self, ms: u64) {
        let clock = self.core.clock();
        clock.sleep_until(clock.now_ms().saturating_add(ms)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_estimate_advances_between_entries_and_resets_on_clock_change() {
        let mut estimate = ClockEstimate::default();
        estimate.update(10_000, 500);
        assert_eq!(estimate.at(700), 10_200);
        assert_eq!(estimate.when(10_200), 700);
        estimate.update(10_000, 900);
        assert_eq!(estimate.at(1_000), 10_500);
        estimate.update(10_100, 1_000);
        assert_eq!((estimate.at(1_000), estimate.when(10_050)), (10_100, 1_000));
    }
}
