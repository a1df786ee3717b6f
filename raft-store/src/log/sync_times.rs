//! Measures how long the log's syncs take, including one that has not finished.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// A disk is slow only if this many consecutive syncs were, because every disk has an occasional slow one.
const SAMPLES: usize = 5;

/// After this time without a sync, the samples no longer describe the disk.
const SAMPLES_VALID: Duration = Duration::from_secs(10);

/// The longest time that an election may need after a vote is durable. It needs one round trip.
const AFTER_VOTE_MAX: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
struct Samples {
    unfinished_since: Option<Instant>,
    last_end: Option<Instant>,
    /// The newest is last.
    durations: VecDeque<Duration>,
}

/// Times operations that run one after another. Clones share it.
#[derive(Clone, Debug, Default)]
pub(super) struct Timer(Arc<Mutex<Samples>>);

/// An operation that ends when this is dropped.
pub(super) struct Timed(Timer);

impl Timer {
    fn samples(&self) -> MutexGuard<'_, Samples> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn begin(&self) -> Timed {
        self.samples().unfinished_since = Some(Instant::now());
        Timed(self.clone())
    }

    fn unfinished(&self) -> Option<Duration> {
        self.samples().unfinished_since.map(|since| since.elapsed())
    }

    fn shortest_recent(&self) -> Duration {
        let samples = self.samples();
        let is_current = samples.last_end.is_some_and(|end| end.elapsed() < SAMPLES_VALID);
        if !is_current || samples.durations.len() < SAMPLES {
            return Duration::ZERO;
        }
        samples.durations.iter().copied().min().unwrap_or_default()
    }
}

impl Drop for Timed {
    fn drop(&mut self) {
        let mut samples = self.0.samples();
        let Some(since) = samples.unfinished_since.take() else { return };
        samples.last_end = Some(Instant::now());
        if samples.durations.len() == SAMPLES {
            samples.durations.pop_front();
        }
        samples.durations.push_back(since.elapsed());
    }
}

/// The measurements of one member's disk. Clones share them, and do not keep the data directory open.
#[derive(Clone, Debug, Default)]
pub struct SyncTimes {
    pub(super) log: Timer,
    pub(super) witness: Timer,
    /// From the decision for a vote until the vote is durable.
    pub(super) vote: Timer,
    pub(super) probes: Arc<Notify>,
}

impl SyncTimes {
    /// The time that each of the recent syncs has taken at least.
    #[must_use]
    pub fn recent(&self) -> Duration {
        self.log.shortest_recent().max(self.witness.shortest_recent())
    }

    /// The age of the oldest sync that has not finished. Zero if there is none.
    #[must_use]
    pub fn unfinished(&self) -> Duration {
        self.log.unfinished().max(self.witness.unfinished()).unwrap_or_default()
    }

    /// Whether Raft waits for a vote to become durable. It handles no message until then.
    #[must_use]
    pub fn is_saving_vote(&self) -> bool {
        self.vote.unfinished().is_some()
    }

    /// Whether a vote is being saved, or became durable so recently that its election may not have ended. The slower
    /// the vote was, the longer that lasts.
    #[must_use]
    pub fn has_just_voted(&self) -> bool {
        let votes = self.vote.samples();
        if votes.unfinished_since.is_some() {
            return true;
        }
        let (Some(end), Some(duration)) = (votes.last_end, votes.durations.back()) else { return false };
        end.elapsed() < AFTER_VOTE_MAX.min(*duration)
    }

    /// Requests a sync of the witness file, so that the disk of an idle member is measured too.
    pub fn probe(&self) {
        self.probes.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::sleep;

    async fn spend(timer: &Timer, ms: u64) {
        let _timed = timer.begin();
        sleep(Duration::from_millis(ms)).await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_disk_is_slow_only_while_consecutive_recent_syncs_are() {
        let times = SyncTimes::default();
        let slow_then_fast = [(900, 0), (700, 0), (800, 0), (800, 0), (800, 700), (5, 5)];
        let slow_again = [(900, 5), (900, 5), (900, 5), (900, 5), (900, 900)];
        for (ms, recent_ms) in slow_then_fast.into_iter().chain(slow_again) {
            spend(&times.log, ms).await;
            assert_eq!(times.recent(), Duration::from_millis(recent_ms));
        }
        sleep(SAMPLES_VALID).await;
        assert_eq!(times.recent(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn an_unfinished_sync_is_measured() {
        let times = SyncTimes::default();
        let timed = times.witness.begin();
        sleep(Duration::from_secs(7)).await;
        assert_eq!(times.unfinished(), Duration::from_secs(7));
        drop(timed);
        assert_eq!(times.unfinished(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn a_vote_is_recent_for_as_long_as_it_took_up_to_a_limit() {
        let times = SyncTimes::default();
        for (took_ms, recent_ms) in [(20, 20), (60_000, 1_000)] {
            spend(&times.vote, took_ms).await;
            sleep(Duration::from_millis(recent_ms - 1)).await;
            assert!(times.has_just_voted());
            sleep(Duration::from_millis(1)).await;
            assert!(!times.has_just_voted());
        }
    }
}
