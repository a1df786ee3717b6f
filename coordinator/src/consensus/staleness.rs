//! Describes how old this member's own state may be, for answers that no leader has confirmed.

use crate::consensus::core::Core;
use openraft::async_runtime::WatchReceiver;
use sdm_proto::stale::Staleness;
use sdm_raft_store::StateView;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;
use std::time::Duration;
use tokio::time::Instant;

#[derive(Clone, Copy, Debug, Default)]
struct Reads {
    succeeded: Option<Instant>,
    /// The start of the first read that has failed since then.
    failing_since: Option<Instant>,
}

/// The results of the last linearizable reads. The health probe makes one every few seconds.
#[derive(Debug)]
pub(crate) struct LastRead {
    started: Instant,
    reads: Mutex<Reads>,
}

impl Default for LastRead {
    fn default() -> Self {
        Self { started: Instant::now(), reads: Mutex::default() }
    }
}

impl LastRead {
    fn reads(&self) -> MutexGuard<'_, Reads> {
        self.reads.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn record_success(&self) {
        *self.reads() = Reads { succeeded: Some(Instant::now()), failing_since: None };
    }

    pub fn record_failure(&self, begun: Instant) {
        let mut reads = self.reads();
        if reads.succeeded <= Some(begun) {
            reads.failing_since.get_or_insert(begun);
        }
    }

    /// Whether the last read has succeeded.
    pub fn is_confirmed(&self) -> bool {
        let reads = self.reads();
        reads.succeeded.is_some() && reads.failing_since.is_none()
    }

    /// Whether all reads have failed for this long, or since the member started.
    pub fn has_failed_for(&self, time: Duration) -> bool {
        let reads = self.reads();
        reads.succeeded.is_none() || reads.failing_since.is_some_and(|since| since.elapsed() >= time)
    }

    /// The time since the last successful read, or since the member started.
    pub fn age_ms(&self) -> u64 {
        let at = self.reads().succeeded.unwrap_or(self.started);
        u64::try_from(at.elapsed().as_millis()).unwrap_or(u64::MAX)
    }
}

impl Core {
    /// The label for an answer from `view`.
    pub(crate) fn staleness(&self, view: &StateView) -> Staleness {
        let last_read = &self.inner.last_read;
        let since_start = last_read.reads().succeeded.is_none();
        let revision = view.applied_index().unwrap_or_default();
        let log_end = self.inner.raft.data_metrics().borrow_watched().last_log.map_or(0, |id| id.index);
        Staleness {
            member: self.member_name().to_string(),
            revision,
            without_leader_ms: last_read.age_ms(),
            since_start,
            unconfirmed_entries: log_end.saturating_sub(revision),
        }
    }
}
