//! The timers of Raft that an operator can set.

use std::time::Duration;

/// Timers of Raft, in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftTiming {
    /// Interval between the leader's heartbeats.
    pub heartbeat_ms: u64,
    /// How long a candidate waits before it tries again. All other timeouts derive from it.
    pub election_ms: u64,
}

impl Default for RaftTiming {
    fn default() -> Self {
        RaftTiming { heartbeat_ms: 200, election_ms: 1_000 }
    }
}

impl RaftTiming {
    /// How long a leader may be silent to a majority before they replace it.
    #[must_use]
    pub fn silence_timeout(self) -> Duration {
        Duration::from_millis(self.election_ms * 3 / 4)
    }

    /// How long a health check waits for a member. The upper limit is below the timeouts of clients and of Prometheus.
    #[must_use]
    pub fn ping_timeout(self) -> Duration {
        Duration::from_millis(self.election_ms.clamp(1_000, 5_000))
    }
}
