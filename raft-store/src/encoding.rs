//! The stored forms of log ids and memberships, in log records and in snapshots. They are independent of openraft.

use crate::types::LeaderId;
use crate::types::LogId;
use crate::types::MemberNode;
use crate::types::Membership;
use crate::types::NodeId;
use serde::Deserialize;
use serde::Serialize;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::io;

/// Appends a log id.
pub(crate) fn put_log_id(to: &mut Vec<u8>, id: &LogId) {
    to.extend_from_slice(&id.leader_id.term.to_le_bytes());
    to.extend_from_slice(&id.leader_id.node_id.to_le_bytes());
    to.extend_from_slice(&id.index.to_le_bytes());
}

/// Consumes a log id.
pub(crate) fn get_log_id(from: &mut &[u8]) -> Option<LogId> {
    let leader_id = LeaderId { term: get_u64(from)?, node_id: get_u64(from)? };
    Some(LogId { leader_id, index: get_u64(from)? })
}

pub(crate) fn get_u64(from: &mut &[u8]) -> Option<u64> {
    let (bytes, rest) = from.split_first_chunk::<8>()?;
    *from = rest;
    Some(u64::from_le_bytes(*bytes))
}

/// The stored form of a membership.
#[derive(Serialize, Deserialize)]
struct Members {
    configs: Vec<BTreeSet<NodeId>>,
    nodes: BTreeMap<NodeId, MemberNode>,
}

pub(crate) fn encode_membership(membership: &Membership) -> io::Result<Vec<u8>> {
    let members = Members {
        configs: membership.get_joint_config().clone(),
        nodes: membership.nodes().map(|(id, node)| (*id, node.clone())).collect(),
    };
    rmp_serde::to_vec_named(&members).map_err(io::Error::other)
}

pub(crate) fn decode_membership(bytes: &[u8]) -> Option<Membership> {
    let members: Members = sdm_proto::msgpack::decode(bytes).ok()?;
    if members.configs.is_empty() && members.nodes.is_empty() {
        return Some(Membership::default());
    }
    Membership::new(members.configs, members.nodes).ok()
}
