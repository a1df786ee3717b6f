//! Describes how old this member's own state may be, for answers that no leader has confirmed.

use crate::consensus::core::Core;
use openraft::async_runtime::WatchReceiver;
use sdm_proto::stale::Staleness;
use sdm_raft_store::StateView;
use std::sync::Mutex;
use std::sync::PoisonError;
use tokio::time::Instant;

/// When the last linearizable read succeeded. The health probe makes one every few seconds.
#[derive(Debug)]
pub(crate) struct LastRead {
    started: Instant,
    at: Mutex<Option<Instant>>,
}

impl Default for LastRead {
    fn default() -> Self {
        Self { started: Instant::now(), at: Mutex::default() }
    }
}

impl LastRead {
    pub fn record(&self) {
        *self.at.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
    }
}

impl Core {
    /// The label for an answer from `view`.
    pub(crate) fn staleness(&self, view: &StateView) -> Staleness {
        let last_read = &self.inner.last_read;
        let at = *last_read.at.lock().unwrap_or_else(PoisonError::into_inner);
        let revision = view.applied_index().unwrap_or_default();
        let log_end = self.inner.raft.data_metrics().borrow_watched().last_log.map_or(0, |id| id.index);
        Staleness {
            member: self.member_name().to_string(),
            revision,
            without_leader_ms: u64::try_from(at.unwrap_or(last_read.started).elapsed().as_millis()).unwrap_or(u64::MAX),
            since_start: at.is_none(),
            unconfirmed_entries: log_end.saturating_sub(revision),
        }
    }
}
