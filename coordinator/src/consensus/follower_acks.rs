//! Tracks how much of the leader's log each follower has acknowledged. A follower that later lacks an acknowledged
//! entry has lost data or runs on an old copy of its data directory. openraft would panic on that, so the conflict is
//! hidden from it, and the follower is stopped at its next check-in.
//!
//! It also tracks when each follower last confirmed the leadership, for linearizable reads, and whether the follower
//! can call the leader.

use openraft::errors::RPCError;
use openraft::raft::AppendError;
use openraft::raft::AppendResult;
use sdm_raft_store::LeaderId;
use sdm_raft_store::LogId;
use sdm_raft_store::NodeId;
use sdm_raft_store::TypeConfig;
use sdm_raft_store::Vote;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;
use tokio::time::Instant;

use crate::consensus::peers::unreachable;

#[derive(Debug)]
struct Follower {
    /// The leadership that this record applies to. Another leader may have truncated the follower's log.
    vote: Vote,
    acknowledged: Option<LogId>,
    /// An entry that the follower acknowledged and now lacks.
    lost: Option<LogId>,
    /// When the newest request that the follower accepted was sent.
    confirmed: Option<Instant>,
    /// From its last answer to a heartbeat.
    cannot_reach_leader: bool,
}

impl Follower {
    fn new(vote: Vote) -> Self {
        Self { vote, acknowledged: None, lost: None, confirmed: None, cannot_reach_leader: false }
    }
}

/// All followers. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Acknowledgements(Arc<Mutex<BTreeMap<NodeId, Follower>>>);

impl Acknowledgements {
    fn followers(&self) -> MutexGuard<'_, BTreeMap<NodeId, Follower>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn with<T>(&self, id: NodeId, vote: Vote, look: impl FnOnce(&mut Follower) -> T) -> Option<T> {
        let mut followers = self.followers();
        let follower = followers.entry(id).or_insert(Follower::new(vote));
        if vote > follower.vote {
            *follower = Follower::new(vote);
        }
        // Acknowledgements to an earlier leadership do not count.
        (vote == follower.vote).then(|| look(follower))
    }

    fn acknowledge(&self, id: NodeId, vote: Vote, at: Option<LogId>) {
        self.with(id, vote, |follower| {
            if at > follower.acknowledged {
                follower.acknowledged = at;
            }
            if follower.lost.is_some() && at >= follower.lost {
                follower.lost = None;
            }
        });
    }

    /// Records that a follower lacks the entry `at`. Returns the acknowledged entry if the follower has lost it.
    fn lacks(&self, id: NodeId, vote: Vote, at: LogId) -> Option<LogId> {
        self.with(id, vote, |follower| {
            let had = follower.acknowledged.filter(|acknowledged| at.index <= acknowledged.index)?;
            if follower.lost.is_none() {
                tracing::error!(
                    member = id,
                    lacks = at.index,
                    acknowledged = had.index,
                    "a member lacks an entry that it had acknowledged and will be stopped: its data \
                         directory is an old copy or is corrupt"
                );
            }
            follower.lost = Some(at);
            Some(had)
        })
        .flatten()
    }

    fn confirm(&self, id: NodeId, vote: Vote, sent: Instant) {
        self.with(id, vote, |follower| follower.confirmed = follower.confirmed.max(Some(sent)));
    }

    /// The followers that accepted a request which `leader` sent at or after `since`.
    pub fn followers_since(&self, leader: LeaderId, since: Instant) -> BTreeSet<NodeId> {
        let follows = |follower: &Follower| follower.vote.leader_id == leader && follower.confirmed >= Some(since);
        self.followers().iter().filter(|(_, follower)| follows(follower)).map(|(id, _)| *id).collect()
    }

    /// The last entry that a follower has acknowledged to `leader`, and when its last accepted request was sent.
    pub fn latest(&self, id: NodeId, leader: LeaderId) -> (Option<LogId>, Option<Instant>) {
        match self.followers().get(&id) {
            Some(follower) if follower.vote.leader_id == leader => (follower.acknowledged, follower.confirmed),
            _ => (None, None),
        }
    }

    pub fn set_cannot_reach_leader(&self, id: NodeId, vote: Vote, cannot_reach_leader: bool) {
        self.with(id, vote, |follower| follower.cannot_reach_leader = cannot_reach_leader);
    }

    /// The followers that have told `leader` that their calls do not reach it.
    pub fn cut_off_from(&self, leader: LeaderId) -> BTreeSet<NodeId> {
        let is_cut_off = |follower: &Follower| follower.vote.leader_id == leader && follower.cannot_reach_leader;
        self.followers().iter().filter(|(_, follower)| is_cut_off(follower)).map(|(id, _)| *id).collect()
    }

    /// A process that starts with all acknowledged entries is not the one that lacked some. It cannot prove that by an
    /// acknowledgement, because it accepts no entries before its check-in.
    pub fn on_start(&self, id: NodeId, last_index: u64) {
        let mut followers = self.followers();
        let Some(follower) = followers.get_mut(&id) else { return };
        if follower.acknowledged.is_some_and(|acknowledged| acknowledged.index <= last_index) {
            follower.lost = None;
        }
    }

    /// The index of an entry that the follower acknowledged and then lost.
    pub fn reverted(&self, id: NodeId) -> Option<u64> {
        self.followers().get(&id)?.lost.map(|lost| lost.index)
    }

    fn check_conflict(&self, id: NodeId, vote: Vote, at: LogId) -> Result<(), RPCError<TypeConfig>> {
        match self.lacks(id, vote, at) {
            None => Ok(()),
            Some(had) => Err(RPCError::Unreachable(unreachable(format!(
                "member {id} lacks entry {} but had acknowledged entry {}: its data directory is an old copy",
                at.index, had.index
            )))),
        }
    }

    /// Checks the response to entries or a heartbeat. `sent` is when its request was sent, if that is known.
    pub fn on_answer(
        &self,
        id: NodeId,
        vote: Option<Vote>,
        sent: Option<Instant>,
        answer: Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        let Some(vote) = vote else { return answer };
        match &answer {
            Ok(Ok(matching)) => self.acknowledge(id, vote, *matching),
            Ok(Err(AppendError::Conflict { log_id, .. })) => self.check_conflict(id, vote, *log_id)?,
            _ => return answer,
        }
        if let Some(sent) = sent {
            self.confirm(id, vote, sent);
        }
        answer
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn vote(term: u64) -> Vote {
        Vote { leader_id: LeaderId { term, node_id: 1 }, committed: true }
    }

    fn at(term: u64, index: u64) -> LogId {
        LogId { leader_id: LeaderId { term, node_id: 1 }, index }
    }

    fn conflict_at(log_id: LogId) -> AppendError<TypeConfig> {
        AppendError::Conflict { log_id, hint: None }
    }

    #[test]
    fn follower_that_lost_acknowledged_entries_is_flagged_until_caught_up() {
        let known = Acknowledgements::default();
        let conflict = |term, index| known.on_answer(2, Some(vote(term)), None, Ok(Err(conflict_at(at(term, index)))));
        // A new leader searches for the point where the logs diverge, so conflicts are normal.
        assert!(conflict(5, 90).is_ok());
        known.on_answer(2, Some(vote(5)), None, Ok(Ok(Some(at(5, 80))))).unwrap().unwrap();
        assert!(conflict(5, 81).is_ok(), "it never acknowledged the entry");
        assert_eq!(known.reverted(2), None);
        assert!(conflict(5, 80).is_err());
        assert_eq!(known.reverted(2), Some(80));
        assert_eq!(known.reverted(3), None);
        // A heartbeat asks for the last entry that it is known to have.
        let beat = |answer| known.on_answer(2, Some(vote(5)), Some(Instant::now()), Ok(answer));
        assert!(beat(Err(conflict_at(at(5, 80)))).is_err());
        beat(Ok(Some(at(5, 80)))).unwrap().unwrap();
        assert_eq!(known.reverted(2), None);
    }

    #[test]
    fn start_with_all_acknowledged_entries_is_not_blamed_for_a_copy() {
        let known = Acknowledgements::default();
        known.on_answer(2, Some(vote(5)), None, Ok(Ok(Some(at(5, 80))))).unwrap().unwrap();
        assert!(known.on_answer(2, Some(vote(5)), None, Ok(Err(conflict_at(at(5, 80))))).is_err());
        known.on_start(2, 79);
        assert_eq!(known.reverted(2), Some(80));
        known.on_start(2, 80);
        assert_eq!(known.reverted(2), None);
    }

    #[test]
    fn answer_confirms_leadership_only_as_of_its_own_request() {
        let known = Acknowledgements::default();
        let (sent, leader) = (Instant::now(), vote(5).leader_id);
        let later = sent + Duration::from_millis(1);
        known.on_answer(2, Some(vote(5)), Some(sent), Ok(Ok(Some(at(5, 80))))).unwrap().unwrap();
        known.on_answer(3, Some(vote(5)), Some(later), Ok(Err(AppendError::HigherVote(vote(6))))).unwrap().unwrap_err();
        assert_eq!(known.followers_since(leader, sent), BTreeSet::from([2]));
        assert_eq!(known.followers_since(leader, later), BTreeSet::new());
        assert_eq!(known.followers_since(vote(7).leader_id, sent), BTreeSet::new());
        known.on_answer(2, Some(vote(5)), Some(later), Ok(Ok(None))).unwrap().unwrap();
        assert_eq!(known.followers_since(leader, later), BTreeSet::from([2]));
    }

    #[test]
    fn truncation_by_another_leader_is_not_data_loss() {
        let known = Acknowledgements::default();
        known.on_answer(2, Some(vote(5)), None, Ok(Ok(Some(at(5, 80))))).unwrap().unwrap();
        let conflict = |term, index| known.on_answer(2, Some(vote(term)), None, Ok(Err(conflict_at(at(5, index)))));
        assert!(conflict(7, 80).is_ok());
        // A late response on an earlier stream does not affect the later leadership.
        known.on_answer(2, Some(vote(5)), None, Ok(Ok(Some(at(5, 99))))).unwrap().unwrap();
        assert!(conflict(7, 99).is_ok());
        assert_eq!(known.reverted(2), None);
    }
}
