//! Decides whether a follower needs a new commit index at once. The answer to a lock request comes from the leader, so
//! nothing on a follower waits for such an entry, and its commit can be sent with the next entries. This saves a message
//! and a wakeup of each follower per request.

use openraft::raft::AppendEntriesRequest;
use sdm_raft_store::LogEntry;
use sdm_raft_store::Payload;
use sdm_raft_store::TypeConfig;
use sdm_state::Command;
use sdm_state::State;

/// What one replication stream has sent.
#[derive(Debug, Default)]
pub(super) struct CommitUrgency {
    /// The newest entry that the follower may wait for. `None` before the first request.
    awaited: Option<u64>,
    /// The newest commit index that was sent or is about to be sent.
    announced: Option<u64>,
}

impl CommitUrgency {
    /// Records the next request, and returns whether its commit index is urgent.
    pub(super) fn record(&mut self, request: &AppendEntriesRequest<TypeConfig>, state: &State) -> bool {
        // An earlier stream sent the entries before this one's first, and they may be of any kind.
        let earlier = self.awaited.unwrap_or_else(|| request.prev_log_id.map_or(0, |id| id.index));
        // While a request waits for a lock, any release may grant it.
        let has_waiters = state.locks.len() > state.locks_held();
        let newest = request.entries.iter().rfind(|entry| has_waiters || !is_lock_request(entry));
        self.awaited = Some(newest.map_or(earlier, |entry| entry.log_id.index));
        let is_urgent = has_waiters || self.awaited > self.announced;
        self.announced = request.leader_commit.map(|id| id.index);
        is_urgent
    }
}

fn is_lock_request(entry: &LogEntry) -> bool {
    match &entry.payload {
        Payload::Normal(entry) => matches!(entry.command, Command::AcquireLocks(_) | Command::ReleaseLocks { .. }),
        Payload::Blank | Payload::Membership(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use sdm_raft_store::EncodedEntry;
    use sdm_raft_store::LeaderId;
    use sdm_raft_store::LogId;
    use sdm_raft_store::Vote;
    use sdm_state::command::Entry;
    use sdm_state::command::SessionRef;

    fn release() -> Payload {
        let command = Command::ReleaseLocks { session: SessionRef { id: 1, epoch: 1 }, sequence: 1, lock: 1 };
        Payload::Normal(EncodedEntry::new(Entry { stamp_ms: 0, unix_ms: 0, entropy: [0; 16], command }))
    }

    #[test]
    fn only_commits_of_lock_requests_may_wait() {
        let leader_id = LeaderId { term: 1, node_id: 1 };
        let id = |index| LogId { leader_id, index };
        let mut urgency = CommitUrgency::default();
        let mut send = |previous: u64, payload: Option<Payload>, commit: u64| {
            let request = AppendEntriesRequest {
                vote: Vote { leader_id, committed: true },
                prev_log_id: Some(id(previous)),
                entries: payload.into_iter().map(|payload| LogEntry { log_id: id(previous + 1), payload }).collect(),
                leader_commit: Some(id(commit)),
            };
            urgency.record(&request, &State::default())
        };
        send(5, None, 4);
        assert!(send(5, None, 5), "an earlier stream sent entry 5");
        send(5, Some(release()), 5);
        assert!(!send(6, None, 6));
        send(6, Some(Payload::Blank), 6);
        send(7, Some(release()), 6);
        assert!(send(8, None, 7));
        assert!(!send(8, None, 8));
    }
}
