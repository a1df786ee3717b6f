//! The state of every member, from the reports of all members. The leader's report decides who replicates, so every
//! member that reaches the leader comes to the same result.

use super::SLOW_SYNC;
use super::STALLED_SYNC;
use super::own_status;
use super::own_status::LEADER;
use crate::consensus::core::Core;
use crate::consensus::leadership::Leadership;
use crate::consensus::leadership::is_majority;
use crate::consensus::reachability;
use crate::consensus::reachability::Detail;
use crate::consensus::reachability::PING_TIME;
use crate::consensus::reachability::Ping;
use sdm_proto::failpoint;
use sdm_proto::human::age_text;
use sdm_proto::wire::internal::v1::FollowerStatus;
use sdm_proto::wire::internal::v1::RaftStatus;
use sdm_raft_store::MemberNode;
use sdm_raft_store::NodeId;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;

/// The pause before the members are asked again.
const ASK_AGAIN: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Condition {
    Ok,
    Unreachable,
    /// A sync of its disk does not finish.
    Stalled,
    /// The leader lacks a recent durable acknowledgement.
    Behind,
    /// It answers, but no leader reports whether it replicates.
    Unknown,
}

impl Condition {
    pub fn name(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Unreachable => "unreachable",
            Self::Stalled => "stalled",
            Self::Behind => "behind",
            Self::Unknown => "unknown",
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct SurveyedMember {
    pub ping: Ping,
    /// Its own report. Empty if it is unreachable or runs a release before 0.5.
    pub own: RaftStatus,
    /// The leader's report on it, if there is one.
    pub follower: Option<FollowerStatus>,
    has_leader: bool,
}

impl SurveyedMember {
    pub fn name(&self) -> &str {
        &self.ping.node.name
    }

    pub fn is_reachable(&self) -> bool {
        self.ping.answer.is_ok()
    }

    pub fn has_slow_disk(&self) -> bool {
        Duration::from_millis(self.own.sync_ms) >= SLOW_SYNC
    }

    fn has_stalled(&self) -> bool {
        Duration::from_millis(self.own.unfinished_sync_ms) >= STALLED_SYNC
    }

    fn is_behind(&self) -> bool {
        self.follower.is_some_and(|follower| !follower.replicates)
    }

    pub fn condition(&self) -> Condition {
        if !self.is_reachable() {
            Condition::Unreachable
        } else if self.has_stalled() {
            Condition::Stalled
        } else if self.is_behind() {
            Condition::Behind
        } else if self.has_leader {
            Condition::Ok
        } else {
            Condition::Unknown
        }
    }

    /// Whether it answers, but was measured not to store new entries.
    pub fn fails_to_replicate(&self) -> bool {
        matches!(self.condition(), Condition::Stalled | Condition::Behind)
    }

    /// The measurement behind its condition. Empty if that shows no fault.
    pub fn problem(&self) -> String {
        if let Err(refusal) = &self.ping.answer {
            return refusal.message.to_string();
        }
        match (self.condition(), self.follower.map_or(0, |follower| follower.durable_index)) {
            (Condition::Ok | Condition::Unknown | Condition::Unreachable, _) => String::new(),
            (Condition::Stalled, _) => {
                format!("a sync of its disk has not finished for {}", age_text(self.own.unfinished_sync_ms))
            }
            (Condition::Behind, 0) => "it has acknowledged no entry to the leader".to_owned(),
            (Condition::Behind, index) => format!("it has acknowledged the log only up to entry {index}"),
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Survey {
    /// All members that have an id, including this one, in the order of their ids.
    pub members: Vec<SurveyedMember>,
    /// The member that reports itself as leader with a majority. If two do, the one with the later term.
    pub leader: Option<NodeId>,
    pub leadership: Leadership,
}

impl Survey {
    /// Pings the other members. For up to a second, it asks again while the leader is unknown although this member
    /// follows one, or while a member is behind: an election or a restart explains both for a moment.
    pub async fn take(core: &Core, detail: Detail, time: Duration) -> Self {
        let until = Instant::now() + PING_TIME;
        loop {
            let survey = Self::of(core, &reachability::ping_all(core, detail, time).await);
            let has_missed_leader = survey.leader.is_none() && core.inner.last_read.is_confirmed();
            let is_catching_up = survey.members.iter().any(|member| member.condition() == Condition::Behind);
            if !(has_missed_leader || is_catching_up) || Instant::now() + ASK_AGAIN >= until {
                return survey;
            }
            tokio::time::sleep(ASK_AGAIN).await;
        }
    }

    /// Adds this member's own report to the answers of the others.
    pub fn of(core: &Core, others: &[Ping]) -> Self {
        let node = MemberNode { name: core.member_name().to_string(), address: core.inner.local.address.clone() };
        let mut answer = own_status::brief(core);
        // These pings are newer than the regular ones.
        if let Some(raft) = &mut answer.raft {
            raft.unreachable_voters.retain(|id| !others.iter().any(|ping| ping.id == *id && ping.answer.is_ok()));
        }
        let own = Ping { id: core.node_id(), node, answer: Ok(answer), has_timed_out: false };
        let leadership = core.leadership().borrow().clone();
        Self::from_pings(others.iter().cloned().chain([own]).collect(), leadership)
    }

    fn from_pings(mut pings: Vec<Ping>, leadership: Leadership) -> Self {
        pings.sort_by_key(|ping| ping.id);
        let answers = pings.iter().filter_map(|ping| Some((ping.id, ping.answer.as_ref().ok()?)));
        let leading = answers.filter(|(_, answer)| answer.role == LEADER).max_by_key(|(id, answer)| (answer.term, *id));
        let leader = leading.map(|(id, _)| id);
        let followers = leading.and_then(|(_, answer)| answer.raft.clone()).unwrap_or_default().followers;
        let member = |ping: Ping| SurveyedMember {
            own: ping.answer.as_ref().ok().and_then(|answer| answer.raft.clone()).unwrap_or_default(),
            follower: followers.iter().find(|follower| follower.node_id == ping.id).copied(),
            has_leader: leader.is_some(),
            ping,
        };
        Self { members: pings.into_iter().map(member).collect(), leader, leadership }
    }

    pub fn member(&self, id: NodeId) -> Option<&SurveyedMember> {
        self.members.iter().find(|member| member.ping.id == id)
    }

    pub fn voters(&self) -> impl Iterator<Item = &SurveyedMember> {
        self.members.iter().filter(|member| self.leadership.is_voter(member.ping.id))
    }

    /// Whether the voters for which `counts` holds are a majority.
    pub fn has_majority(&self, counts: impl Fn(&SurveyedMember) -> bool) -> bool {
        let ids = self.voters().filter(|voter| counts(voter)).map(|voter| voter.ping.id).collect();
        is_majority(&self.leadership.voters, &ids)
    }

    /// Whether a majority stores new entries. A member that only this one cannot reach still does.
    pub fn can_commit(&self) -> bool {
        self.has_majority(|voter| !voter.has_stalled() && !voter.is_behind())
    }

    /// The pairs of reachable voters of which the first cannot reach the second.
    pub fn broken_links(&self) -> Vec<(&SurveyedMember, &SurveyedMember)> {
        let mut links = Vec::new();
        for from in self.voters() {
            for to in self.voters().filter(|to| to.is_reachable()) {
                if from.own.unreachable_voters.contains(&to.ping.id) {
                    links.push((from, to));
                }
            }
        }
        links
    }

    /// How many voters can fail, whichever they are. Only voters count that replicate and that all reach each other.
    pub fn tolerated_failures(&self) -> u32 {
        // A bug that tests plant: count every voter that answers a ping.
        if failpoint::skips("plant.count-pings") {
            return self
                .spare(&self.voters().filter(|voter| voter.is_reachable()).map(|voter| voter.ping.id).collect());
        }
        let working = self.voters().filter(|voter| voter.condition() == Condition::Ok);
        let mut counted: BTreeSet<NodeId> = working.map(|voter| voter.ping.id).collect();
        let mut links: Vec<_> = self.broken_links().iter().map(|(from, to)| [from.ping.id, to.ping.id]).collect();
        loop {
            links.retain(|link| link.iter().all(|id| counted.contains(id)));
            let broken_at = |id: &NodeId| links.iter().filter(|link| link.contains(id)).count();
            let Some(worst) = links.iter().flatten().copied().max_by_key(broken_at) else { break };
            counted.remove(&worst);
        }
        self.spare(&counted)
    }

    /// By how many voters `counted` exceeds a majority, in each configuration.
    fn spare(&self, counted: &BTreeSet<NodeId>) -> u32 {
        let spare =
            |voters: &BTreeSet<NodeId>| voters.intersection(counted).count().saturating_sub(voters.len() / 2 + 1);
        self.leadership.voters.iter().map(spare).min().map_or(0, |spare| u32::try_from(spare).unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consensus::leadership::RaftMember;
    use sdm_proto::wire::internal::v1::PingResponse;
    use std::sync::Arc;

    /// Voters from 1 to `count`, of which 1 leads.
    fn survey(count: NodeId, behind: &[NodeId], stalled: &[NodeId], broken: &[(NodeId, NodeId)]) -> Survey {
        let node = |id: NodeId| MemberNode { name: format!("m{id}"), address: format!("m{id}:1") };
        let follower = |node_id| FollowerStatus { node_id, durable_index: 9, replicates: !behind.contains(&node_id) };
        let ping = |id| {
            let raft = RaftStatus {
                unfinished_sync_ms: if stalled.contains(&id) { 6_000 } else { 2_900 },
                unreachable_voters: broken.iter().filter(|(from, _)| *from == id).map(|(_, to)| *to).collect(),
                followers: if id == 1 { (2..=count).map(follower).collect() } else { Vec::new() },
                ..RaftStatus::default()
            };
            let role = if id == 1 { LEADER } else { "follower" }.to_owned();
            let answer = Ok(PingResponse { role, raft: Some(raft), ..PingResponse::default() });
            Ping { id, node: node(id), answer, has_timed_out: false }
        };
        let leadership = Leadership {
            raft_members: Arc::new((1..=count).map(|id| (id, RaftMember { node: node(id), voter: true })).collect()),
            voters: Arc::new(vec![(1..=count).collect()]),
            ..Leadership::default()
        };
        Survey::from_pings((1..=count).map(ping).collect(), leadership)
    }

    #[test]
    fn a_voter_that_answers_but_does_not_replicate_does_not_count() {
        assert_eq!(survey(3, &[], &[], &[]).tolerated_failures(), 1);
        assert_eq!(survey(3, &[2], &[], &[]).tolerated_failures(), 0);
        assert_eq!(survey(3, &[], &[1], &[]).tolerated_failures(), 0);
        assert_eq!(survey(5, &[2], &[2], &[]).tolerated_failures(), 1);
        assert!(survey(3, &[2], &[], &[]).can_commit());
        assert!(!survey(3, &[2], &[3], &[]).can_commit());
    }

    #[test]
    fn one_blocked_port_costs_one_voter() {
        assert_eq!(survey(5, &[], &[], &[(2, 1), (3, 1), (4, 1), (5, 1)]).tolerated_failures(), 1);
    }

    /// Tries every set of broken links among five voters.
    #[test]
    fn a_connected_majority_survives_the_tolerated_failures() {
        let pairs: Vec<(NodeId, NodeId)> = (1..=5).flat_map(|a| (a + 1..=5).map(move |b| (a, b))).collect();
        let has = |set: u32, id: NodeId| set & (1 << (id - 1)) != 0;
        for links in 0..1_u32 << pairs.len() {
            let broken: Vec<_> = (0..pairs.len()).filter(|at| links & (1 << at) != 0).map(|at| pairs[at]).collect();
            let tolerated = survey(5, &[], &[], &broken).tolerated_failures();
            let is_connected = |set: u32| !broken.iter().any(|(a, b)| has(set, *a) && has(set, *b));
            for failed in (1..32_u32).filter(|failed| failed.count_ones() == tolerated) {
                let serves = |set: u32| set.count_ones() == 3 && set & failed == 0 && is_connected(set);
                assert!((0..32).any(serves), "{broken:?} does not tolerate {failed:b}");
            }
        }
    }
}
