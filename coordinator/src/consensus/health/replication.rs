//! Decides on the leader which followers replicate. A follower answers heartbeats without a sync, so only its
//! acknowledgements of entries show that its link and its disk work.

use crate::consensus::core::Core;
use sdm_proto::limits;
use sdm_proto::wire::internal::v1::FollowerStatus;
use sdm_raft_store::LeaderId;
use std::collections::VecDeque;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;
use std::time::Duration;
use tokio::time::Instant;

/// A follower must acknowledge an entry within this time. A request that depended on it would fail later.
const ACKNOWLEDGE_TIME: Duration = limits::LEADER_WAIT;

/// A follower must have answered a heartbeat within this many ping timeouts.
const SILENT_PINGS_MAX: u32 = 3;

/// The last index of the leader's log at recent times, oldest first.
#[derive(Debug, Default)]
pub(crate) struct LogEnds(Mutex<VecDeque<(Instant, u64)>>);

impl LogEnds {
    fn ends(&self) -> MutexGuard<'_, VecDeque<(Instant, u64)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn record(&self, now: Instant, index: u64) {
        let mut ends = self.ends();
        ends.push_back((now, index));
        while ends.get(1).is_some_and(|(at, _)| now - *at >= ACKNOWLEDGE_TIME) {
            ends.pop_front();
        }
    }

    pub fn clear(&self) {
        self.ends().clear();
    }

    /// The index that every follower should have acknowledged by now.
    fn due(&self, now: Instant) -> u64 {
        let ends = self.ends();
        ends.iter().rfind(|(at, _)| now - *at >= ACKNOWLEDGE_TIME).map_or(0, |(_, index)| *index)
    }
}

/// All other members of the Raft membership, as the leader `own` sees them.
pub(crate) fn followers(core: &Core, own: LeaderId) -> Vec<FollowerStatus> {
    let due = core.inner.log_ends.due(Instant::now());
    let silence_max = SILENT_PINGS_MAX * core.inner.ping_timeout;
    let members = core.leadership().borrow().raft_members.clone();
    let mut followers = Vec::new();
    for &node_id in members.keys().filter(|id| **id != core.node_id()) {
        let (durable, confirmed) = core.inner.peers.acknowledgements().latest(node_id, own);
        let has_due_entries = durable.is_some_and(|id| id.leader_id == own && id.index >= due);
        let is_heard = confirmed.is_some_and(|at| at.elapsed() < silence_max);
        let durable_index = durable.map_or(0, |id| id.index);
        followers.push(FollowerStatus { node_id, durable_index, replicates: has_due_entries && is_heard });
    }
    followers
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_is_due_once_a_request_would_have_timed_out() {
        let ends = LogEnds::default();
        let start = Instant::now();
        for second in 0..100 {
            let now = start + Duration::from_secs(second);
            ends.record(now, 1 + second);
            assert_eq!(ends.due(now), (1 + second).saturating_sub(ACKNOWLEDGE_TIME.as_secs()));
        }
        assert!(ends.ends().len() <= 1 + ACKNOWLEDGE_TIME.as_secs() as usize);
    }
}
