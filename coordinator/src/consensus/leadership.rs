//! This member's view of the leader and the Raft membership, derived from openraft's metrics. A dead leader stays in
//! this view until another is elected; use `read` to confirm the leader with a quorum.

use openraft::async_runtime::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use sdm_raft_store::LeaderId;
use sdm_raft_store::MemberNode;
use sdm_raft_store::NodeId;
use sdm_raft_store::Raft;
use sdm_raft_store::TypeConfig;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::sync::watch;

/// One member in Raft's membership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RaftMember {
    pub node: MemberNode,
    pub voter: bool,
}

/// The leader and the membership as this member knows them. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Leadership {
    /// The latest term that this member has seen.
    pub term: u64,
    pub leader: Option<NodeId>,
    /// This member's own leadership, if it leads.
    pub own: Option<LeaderId>,
    /// All members, including this one once it is admitted.
    pub raft_members: Arc<BTreeMap<NodeId, RaftMember>>,
    /// The voter sets that each need a majority. There are two during a membership change.
    pub voters: Arc<Vec<BTreeSet<NodeId>>>,
}

impl Leadership {
    fn of(metrics: &RaftServerMetrics<TypeConfig>) -> Self {
        let vote = &metrics.vote;
        let leads = metrics.state.is_leader() && vote.committed && vote.leader_id.node_id == metrics.id;
        let membership = metrics.membership_config.membership();
        let voters: Vec<NodeId> = membership.voter_ids().collect();
        let raft_member =
            |(id, node): (&NodeId, &MemberNode)| (*id, RaftMember { node: node.clone(), voter: voters.contains(id) });
        Self {
            term: vote.leader_id.term,
            leader: metrics.current_leader,
            own: leads.then_some(vote.leader_id),
            raft_members: Arc::new(membership.nodes().map(raft_member).collect()),
            voters: Arc::new(membership.get_joint_config().clone()),
        }
    }

    /// Address of the leader, unless it is this member or its address is unknown.
    pub fn remote_leader(&self) -> Option<(NodeId, &MemberNode)> {
        if self.own.is_some() {
            return None;
        }
        let id = self.leader?;
        self.raft_members.get(&id).map(|member| (id, &member.node))
    }

    /// Whether both have the same leader at the same address. A joining member learns the leader's id before its
    /// address.
    pub fn has_same_leader(&self, other: &Self) -> bool {
        (self.leader, self.own) == (other.leader, other.own) && self.remote_leader() == other.remote_leader()
    }

    pub fn is_voter(&self, id: NodeId) -> bool {
        self.raft_members.get(&id).is_some_and(|member| member.voter)
    }

    pub fn leader_name(&self) -> Option<&str> {
        self.raft_members.get(&self.leader?).map(|member| member.node.name.as_str())
    }
}

/// Whether `of` is a majority of each configuration. There are two during a membership change.
pub(crate) fn is_majority(configs: &[BTreeSet<NodeId>], of: &BTreeSet<NodeId>) -> bool {
    !configs.is_empty() && configs.iter().all(|voters| voters.intersection(of).count() > voters.len() / 2)
}

/// Starts the watch task. It ends when Raft stops and drops the channel's sender.
pub(crate) fn watch_leadership(
    raft: &Raft,
) -> (watch::Receiver<Leadership>, impl Future<Output = ()> + Send + 'static) {
    let mut metrics = raft.server_metrics();
    let (sender, receiver) = watch::channel(Leadership::of(&metrics.borrow_watched()));
    let follow = async move {
        loop {
            let now = Leadership::of(&metrics.borrow_and_update());
            sender.send_if_modified(|known| {
                if (known.leader, known.own) != (now.leader, now.own) {
                    let name = now.leader_name().unwrap_or("none");
                    tracing::info!(term = now.term, leader = name, own = now.own.is_some(), "leadership changed");
                }
                let changed = *known != now;
                *known = now;
                changed
            });
            if metrics.changed().await.is_err() {
                return;
            }
        }
    };
    (receiver, follow)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn joint_majority_needs_each_configuration() {
        let set = |ids: &[NodeId]| ids.iter().copied().collect::<BTreeSet<NodeId>>();
        let three = [set(&[1, 2, 3])];
        assert!(!is_majority(&three, &set(&[3])));
        assert!(is_majority(&three, &set(&[2, 3])));
        assert!(!is_majority(&three, &set(&[3, 4, 5])), "who does not vote does not count");
        assert!(!is_majority(&[set(&[1, 2])], &set(&[2])));
        let joint = [set(&[1, 2, 3]), set(&[3, 4, 5])];
        assert!(!is_majority(&joint, &set(&[2, 3])));
        assert!(is_majority(&joint, &set(&[2, 3, 4])));
        assert!(!is_majority(&[], &set(&[1])));
    }

    #[test]
    fn learning_leader_address_counts_as_leader_change() {
        let heard = Leadership { term: 3, leader: Some(1), ..Leadership::default() };
        let node = |address: &str| MemberNode { name: "a".to_owned(), address: address.to_owned() };
        let at = |address: &str| {
            let raft_members = Arc::new(BTreeMap::from([(1, RaftMember { node: node(address), voter: true })]));
            Leadership { raft_members, ..heard.clone() }
        };
        assert!(!at("a:1").has_same_leader(&heard));
        assert!(!at("b:1").has_same_leader(&at("a:1")), "it moved");
        let mut grown = at("a:1");
        Arc::make_mut(&mut grown.raft_members).insert(2, RaftMember { node: node("c:1"), voter: false });
        assert!(grown.has_same_leader(&at("a:1")), "other members do not matter");
    }
}
