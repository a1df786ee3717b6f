//! The timers of Raft that an operator can set.

use std::time::Duration;

/// Timers of Raft, in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftTiming {
    /// Interval between the leader's heartbeats. A follower must answer within three quarters of it.
    pub heartbeat_ms: u64,
    /// How long a candidate waits for votes. All other timeouts derive from it.
    pub election_ms: u64,
}

impl Default for RaftTiming {
    /// A vote can take four syncs: a batch in progress and the vote, each with its witness. One second allows 250 ms per
    /// sync. With less, a cluster on slow disks might never elect a leader.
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
}
