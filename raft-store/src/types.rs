//! openraft's type configuration, and aliases that limit an openraft upgrade to a few files.
//!
//! Leader ids are `leader_id_adv`, openraft's default. Candidates of one term are ordered by node id, so a split vote
//! is settled without another timeout, and a log id names the leader that wrote it.

use serde::Deserialize;
use serde::Serialize;
use std::fmt;

/// A member's number in the cluster. Never used twice, not even after a member was removed.
pub type NodeId = u64;

/// What the cluster's membership says about a member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberNode {
    /// The name that the operator chose. For display only.
    pub name: String,
    /// The `host:port` at which peers and clients reach the member.
    pub address: String,
}

impl fmt::Display for MemberNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {}", self.name, self.address)
    }
}

openraft::declare_raft_types!(
    /// The types that this cluster's Raft works with.
    pub TypeConfig:
        D = crate::entry::EncodedEntry,
        R = sdm_state::Reply,
        NodeId = NodeId,
        Node = MemberNode,
        Term = u64,
        LeaderId = openraft::impls::leader_id_adv::LeaderId<Self::Term, Self::NodeId>,
);

/// Term and node of a leader.
pub type LeaderId = openraft::impls::leader_id_adv::LeaderId<u64, NodeId>;
/// Leader and index of a log entry.
pub type LogId = openraft::impls::LogId<LeaderId>;
/// A vote, given or won.
pub type Vote = openraft::impls::Vote<LeaderId>;
/// A log entry: blank, a membership change or a state machine entry.
pub type LogEntry = openraft::alias::EntryOf<TypeConfig>;
pub type Payload = openraft::alias::PayloadOf<TypeConfig>;
pub type Membership = openraft::Membership<NodeId, MemberNode>;
/// A membership and the id of the log entry that set it.
pub type StoredMembership = openraft::alias::StoredMembershipOf<TypeConfig>;
pub type SnapshotMeta = openraft::alias::SnapshotMetaOf<TypeConfig>;
/// Called by the log once a write is durable.
pub type IoFlushed = openraft::storage::IOFlushed<TypeConfig>;
