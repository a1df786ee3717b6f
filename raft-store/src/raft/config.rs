//! All openraft settings, with their reasons.

use crate::snapshot::GROWTH_BYTES_MIN;
use openraft::Config;
use openraft::ConfigError;
use openraft::SnapshotPolicy;
use openraft::StepDownPolicy;
use sdm_proto::values::RaftTiming;
use std::sync::Arc;

/// Snapshot and log retention settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogCut {
    /// Minimum log growth, in bytes, before a snapshot is taken.
    pub growth_bytes: u64,
    /// Entries that stay after a snapshot covers them.
    pub entries_kept: u64,
    /// Entries that are purged at once, at least.
    pub purge_entries: u64,
}

impl Default for LogCut {
    fn default() -> Self {
        LogCut { growth_bytes: GROWTH_BYTES_MIN, entries_kept: LOG_ENTRIES_KEPT, purge_entries: PURGE_ENTRIES_MIN }
    }
}

impl LogCut {
    /// Applies these settings to a Raft configuration.
    #[must_use]
    pub fn applied_to(self, config: Config) -> Config {
        Config { max_in_snapshot_log_to_keep: self.entries_kept, purge_batch_size: self.purge_entries, ..config }
    }
}

/// Log entries kept after a snapshot covers them, so that a slightly lagging follower does not need a snapshot.
const LOG_ENTRIES_KEPT: u64 = 10_000;

/// Entries purged at once: purging one by one would cost a write each.
const PURGE_ENTRIES_MIN: u64 = 1_000;

/// How far a follower may lag before a new learner counts as caught up.
const LAG_ENTRIES_MAX: u64 = 1_000;

/// Maximum entries per replication request. The log reader's byte limit is usually reached first.
const REPLICATION_ENTRIES_MAX: u64 = 4_096;

/// Timeout for sending and installing a snapshot, enough for 1 GiB at 300 KiB/s. openraft's default of 200 ms suits
/// only in-memory stores. The transport detects stalled chunks separately.
const SNAPSHOT_TIMEOUT_MS: u64 = 60 * 60 * 1_000;

/// How long a removed leader keeps leading, so that the others learn of the removal from it.
const REMOVED_LEADER_MS: u64 = 150;

/// Builds a member's Raft configuration. Fails if the timing is invalid.
pub fn raft_config(cluster: &str, timing: RaftTiming) -> Result<Arc<Config>, ConfigError> {
    let config = Config {
        cluster_name: cluster.to_owned(),
        heartbeat_interval: timing.heartbeat_ms,
        // The maximum is also the leader's lease, and openraft's own timer waits for the lease and then a random
        // timeout. That timer is only the fallback for `silence_timeout`.
        election_timeout_min: timing.election_ms * 4 / 3,
        election_timeout_max: timing.election_ms * 2,
        install_snapshot_timeout: SNAPSHOT_TIMEOUT_MS,
        max_payload_entries: REPLICATION_ENTRIES_MAX,
        replication_lag_threshold: LAG_ENTRIES_MAX,
        // Driven by bytes, see SnapshotTrigger.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: LOG_ENTRIES_KEPT,
        purge_batch_size: PURGE_ENTRIES_MIN,
        // Followers write in parallel with the leader, which reduces latency. The log's writer still forms batches.
        broadcast_submitted_on_append: Some(true),
        // A member that was cut off must not depose the leader when it comes back.
        enable_pre_vote: Some(true),
        // The state is in memory and the committed log id on disk lags: a leader that restarts must
        // be elected again before it answers.
        enable_leader_restore: Some(false),
        removed_leader_step_down: StepDownPolicy::After(REMOVED_LEADER_MS),
        // Otherwise a leader that reaches only some members can prevent the others from electing a new one.
        quorum_loss_probe_interval: Some(4 * timing.election_ms),
        ..Config::default()
    };
    config.validate().map(Arc::new)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_timing_is_valid_and_the_dangerous_defaults_are_off() {
        let config = raft_config("c", RaftTiming::default()).expect("valid");
        assert_eq!(config.enable_leader_restore, Some(false));
        assert_eq!(config.enable_pre_vote, Some(true));
        assert!(config.purge_batch_size >= 1_000);
        assert!(config.install_snapshot_timeout >= 60_000);
    }

    #[test]
    fn the_extremes_that_the_options_accept_are_valid() {
        for (heartbeat_ms, election_ms) in [(10, 50), (300, 2_000), (1_000, 5_000), (10, 5_000)] {
            raft_config("c", RaftTiming { heartbeat_ms, election_ms }).unwrap();
        }
    }

    #[test]
    fn an_impossible_timing_is_refused() {
        let timing = RaftTiming { heartbeat_ms: 5_000, ..RaftTiming::default() };
        assert!(raft_config("c", timing).is_err());
    }
}
