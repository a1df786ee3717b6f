//! Converts openraft types to and from wire messages. A missing or unknown field is an error and never gets a default.

use openraft::raft::AppendEntriesRequest;
use openraft::raft::AppendError;
use openraft::raft::AppendResult;
use openraft::raft::VoteRequest;
use openraft::raft::VoteResponse;
use sdm_proto::wire::internal::v1 as wire;
use sdm_proto::wire::internal::v1::append_response::Result as WireResult;
use sdm_raft_store::EncodedEntry;
use sdm_raft_store::LeaderId;
use sdm_raft_store::LogEntry;
use sdm_raft_store::LogId;
use sdm_raft_store::MemberNode;
use sdm_raft_store::Membership;
use sdm_raft_store::NodeId;
use sdm_raft_store::Payload;
use sdm_raft_store::StoredMembership;
use sdm_raft_store::TypeConfig;
use sdm_raft_store::Vote;
use sdm_state::encoding::envelope::EnvelopeError;
use serde::Deserialize;
use serde::Serialize;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::collections::BTreeSet;

/// Why a message between members cannot be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WireError {
    /// A required field is missing.
    #[error("a message from another member has no {0}")]
    Missing(&'static str),
    /// The command in an entry cannot be read.
    #[error("cannot decode the command in entry {index}: {source}")]
    Command { index: u64, source: EnvelopeError },
    /// A membership cannot be read.
    #[error("cannot decode a membership: {0}")]
    Membership(String),
    /// A kind of entry that this version does not know.
    #[error("entry {index} has the unknown kind {kind}: run a newer sdm on this member")]
    Kind { index: u64, kind: u8 },
}

impl WireError {
    /// Whether the message comes from a newer version instead of being corrupt.
    pub fn is_newer(&self) -> bool {
        match self {
            Self::Command { source, .. } => source.is_newer(),
            Self::Kind { .. } => true,
            Self::Missing(_) | Self::Membership(_) => false,
        }
    }
}

/// First byte of an entry's payload.
const BLANK: u8 = 0;
const COMMAND: u8 = 1;
const MEMBERSHIP: u8 = 2;

/// A membership in our own form, independent of openraft's serialization.
#[derive(Serialize, Deserialize)]
struct Members {
    configs: Vec<BTreeSet<NodeId>>,
    nodes: BTreeMap<NodeId, MemberNode>,
}

pub(crate) fn log_id(id: &LogId) -> wire::LogId {
    wire::LogId { term: id.leader_id.term, node_id: id.leader_id.node_id, index: id.index }
}

pub(crate) fn read_log_id(id: &wire::LogId) -> LogId {
    LogId { leader_id: LeaderId { term: id.term, node_id: id.node_id }, index: id.index }
}

pub(crate) fn vote(vote: &Vote) -> wire::RaftVote {
    wire::RaftVote { term: vote.leader_id.term, node_id: vote.leader_id.node_id, committed: vote.committed }
}

pub(crate) fn read_vote(vote: Option<&wire::RaftVote>) -> Result<Vote, WireError> {
    let vote = vote.ok_or(WireError::Missing("vote"))?;
    Ok(Vote { leader_id: LeaderId { term: vote.term, node_id: vote.node_id }, committed: vote.committed })
}

fn encode_membership(membership: &Membership) -> Result<Vec<u8>, WireError> {
    let members = Members {
        configs: membership.get_joint_config().clone(),
        nodes: membership.nodes().map(|(id, node)| (*id, node.clone())).collect(),
    };
    rmp_serde::to_vec_named(&members).map_err(|error| WireError::Membership(error.to_string()))
}

fn decode_membership(bytes: &[u8]) -> Result<Membership, WireError> {
    let members: Members =
        sdm_proto::msgpack::decode(bytes).map_err(|error| WireError::Membership(error.to_string()))?;
    if members.configs.is_empty() && members.nodes.is_empty() {
        return Ok(Membership::default());
    }
    Membership::new(members.configs, members.nodes).map_err(|error| WireError::Membership(error.to_string()))
}

/// The membership of a snapshot.
pub(crate) fn stored_membership(stored: &StoredMembership) -> Result<Vec<u8>, WireError> {
    encode_membership(stored.membership())
}

fn payload(payload: &Payload) -> Result<Vec<u8>, WireError> {
    let (kind, body): (u8, Cow<'_, [u8]>) = match payload {
        Payload::Blank => (BLANK, Cow::default()),
        Payload::Normal(command) => (COMMAND, command.bytes().into()),
        Payload::Membership(membership) => (MEMBERSHIP, encode_membership(membership)?.into()),
    };
    let mut bytes = Vec::with_capacity(1 + body.len());
    bytes.push(kind);
    bytes.extend_from_slice(&body);
    Ok(bytes)
}

fn read_payload(index: u64, bytes: &[u8]) -> Result<Payload, WireError> {
    let (kind, body) = bytes.split_first().ok_or(WireError::Missing("payload"))?;
    match *kind {
        BLANK => Ok(Payload::Blank),
        COMMAND => {
            EncodedEntry::decode(body).map(Payload::Normal).map_err(|source| WireError::Command { index, source })
        }
        MEMBERSHIP => decode_membership(body).map(Payload::Membership),
        kind => Err(WireError::Kind { index, kind }),
    }
}

fn entry(entry: &LogEntry) -> Result<wire::LogEntry, WireError> {
    Ok(wire::LogEntry { log_id: Some(log_id(&entry.log_id)), payload: payload(&entry.payload)?.into() })
}

fn read_entry(entry: &wire::LogEntry) -> Result<LogEntry, WireError> {
    let log_id = read_log_id(entry.log_id.as_ref().ok_or(WireError::Missing("log id"))?);
    Ok(LogEntry { log_id, payload: read_payload(log_id.index, &entry.payload)? })
}

/// Keeps a commit id only if the sending leader wrote that entry.
///
/// A leader that runs release 0.1 can send the commit id of the next leader while it steps down (openraft issue 2245),
/// and this member would commit entries that were replaced. A leader commits its own first entry at once, so nothing is
/// delayed.
fn own_commit(vote: &Vote, commit: Option<LogId>) -> Option<LogId> {
    commit.filter(|id| id.leader_id == vote.leader_id)
}

pub(crate) fn append(request: &AppendEntriesRequest<TypeConfig>) -> Result<wire::AppendRequest, WireError> {
    Ok(wire::AppendRequest {
        vote: Some(vote(&request.vote)),
        prev_log_id: request.prev_log_id.as_ref().map(log_id),
        entries: request.entries.iter().map(entry).collect::<Result<_, _>>()?,
        leader_commit: request.leader_commit.as_ref().map(log_id),
        news: false,
    })
}

pub(crate) fn read_append(request: &wire::AppendRequest) -> Result<AppendEntriesRequest<TypeConfig>, WireError> {
    let vote = read_vote(request.vote.as_ref())?;
    Ok(AppendEntriesRequest {
        vote,
        prev_log_id: request.prev_log_id.as_ref().map(read_log_id),
        entries: request.entries.iter().map(read_entry).collect::<Result<_, _>>()?,
        leader_commit: own_commit(&vote, request.leader_commit.as_ref().map(read_log_id)),
    })
}

/// Builds the response to one request, which states exactly how much of the follower's log is durable.
pub(crate) fn append_response(result: &AppendResult<TypeConfig>) -> wire::AppendResponse {
    let result = match result {
        Ok(matching) => WireResult::PartialSuccess(wire::PartialSuccess { matching: matching.as_ref().map(log_id) }),
        // Without the hint, the leader finds the matching entry by a binary search.
        Err(AppendError::Conflict { log_id: _, hint: _ }) => WireResult::Conflict(wire::Empty {}),
        Err(AppendError::HigherVote(higher)) => WireResult::HigherVote(vote(higher)),
    };
    wire::AppendResponse { result: Some(result), knows_news: true, cannot_reach_leader: false }
}

/// The entries that a request in flight covers: (the one before them, the last one).
pub(crate) type Range = (Option<LogId>, Option<LogId>);

pub(crate) fn range(request: &AppendEntriesRequest<TypeConfig>) -> Range {
    let last = request.entries.last().map(|entry| entry.log_id);
    (request.prev_log_id, last.or(request.prev_log_id))
}

/// Reads the response to the request that covered this range.
pub(crate) fn read_append_response(
    (previous, last): Range,
    response: &wire::AppendResponse,
) -> Result<AppendResult<TypeConfig>, WireError> {
    Ok(match response.result.as_ref().ok_or(WireError::Missing("result"))? {
        WireResult::Success(_) => Ok(last),
        WireResult::PartialSuccess(partial) => Ok(partial.matching.as_ref().map(read_log_id)),
        WireResult::Conflict(_) => {
            // Nothing can conflict with the start of the log.
            let log_id = previous.ok_or(WireError::Missing("log id to conflict with"))?;
            Err(AppendError::Conflict { log_id, hint: None })
        }
        WireResult::HigherVote(higher) => Err(AppendError::HigherVote(read_vote(Some(higher))?)),
    })
}

pub(crate) fn vote_request(request: &VoteRequest<TypeConfig>) -> wire::VoteRequest {
    wire::VoteRequest {
        vote: Some(vote(&request.vote)),
        last_log_id: request.last_log_id.as_ref().map(log_id),
        leadership_transfer: request.leadership_transfer_from.is_some(),
    }
}

/// `own` is this member's vote. A request does not say which leader ordered a transfer, so a transfer counts as ordered
/// by the leader that this member follows. That only overrides the leader's lease, on which no read relies.
pub(crate) fn read_vote_request(request: &wire::VoteRequest, own: Vote) -> Result<VoteRequest<TypeConfig>, WireError> {
    Ok(VoteRequest {
        vote: read_vote(request.vote.as_ref())?,
        last_log_id: request.last_log_id.as_ref().map(read_log_id),
        leadership_transfer_from: request.leadership_transfer.then_some(own),
    })
}

pub(crate) fn vote_response(response: &VoteResponse<TypeConfig>) -> wire::VoteResponse {
    wire::VoteResponse {
        vote: Some(vote(&response.vote)),
        vote_granted: response.vote_granted,
        last_log_id: response.last_log_id.as_ref().map(log_id),
    }
}

pub(crate) fn read_vote_response(response: &wire::VoteResponse) -> Result<VoteResponse<TypeConfig>, WireError> {
    Ok(VoteResponse {
        vote: read_vote(response.vote.as_ref())?,
        vote_granted: response.vote_granted,
        last_log_id: response.last_log_id.as_ref().map(read_log_id),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use sdm_state::Command;
    use sdm_state::Entry;

    fn id(term: u64, index: u64) -> LogId {
        LogId { leader_id: LeaderId { term, node_id: 2 }, index }
    }

    fn request() -> AppendEntriesRequest<TypeConfig> {
        let nodes = BTreeMap::from([(2, MemberNode { name: "b".to_owned(), address: "b:1".to_owned() })]);
        let membership = Membership::new(vec![BTreeSet::from([2])], nodes).unwrap();
        let command = Entry { stamp_ms: 7, unix_ms: 0, entropy: [3; 16], command: Command::Tick };
        AppendEntriesRequest {
            vote: Vote { leader_id: LeaderId { term: 4, node_id: 2 }, committed: true },
            prev_log_id: Some(id(3, 8)),
            entries: vec![
                LogEntry { log_id: id(4, 9), payload: Payload::Blank },
                LogEntry { log_id: id(4, 10), payload: Payload::Normal(EncodedEntry::new(command)) },
                LogEntry { log_id: id(4, 11), payload: Payload::Membership(membership) },
            ],
            leader_commit: Some(id(4, 9)),
        }
    }

    #[test]
    fn request_round_trips() {
        let request = request();
        let back = read_append(&append(&request).unwrap()).unwrap();
        assert_eq!(back.vote, request.vote);
        assert_eq!(back.prev_log_id, request.prev_log_id);
        assert_eq!(back.entries, request.entries);
        assert_eq!(back.leader_commit, request.leader_commit);
        assert_eq!(range(&request), (Some(id(3, 8)), Some(id(4, 11))));
    }

    #[test]
    fn commit_id_of_another_leader_is_not_accepted() {
        for other in [id(5, 10), id(3, 9)] {
            let sent = append(&AppendEntriesRequest { leader_commit: Some(other), ..request() }).unwrap();
            assert_eq!(read_append(&sent).unwrap().leader_commit, None);
        }
    }

    #[test]
    fn every_append_response_round_trips() {
        let higher = Vote { leader_id: LeaderId { term: 9, node_id: 1 }, committed: false };
        let previous = Some(id(3, 8));
        for answer in [
            Ok(Some(id(4, 11))),
            Ok(None),
            Err(AppendError::Conflict { log_id: id(3, 8), hint: None }),
            Err(AppendError::HigherVote(higher)),
        ] {
            let back = read_append_response((previous, None), &append_response(&answer)).unwrap();
            assert_eq!(back, answer);
        }
    }

    /// Releases up to 0.3 answer a heartbeat without a log id.
    #[test]
    fn success_without_a_log_id_acknowledges_the_whole_request() {
        let response = wire::AppendResponse {
            result: Some(WireResult::Success(wire::Empty {})),
            knows_news: true,
            cannot_reach_leader: false,
        };
        assert_eq!(read_append_response(range(&request()), &response).unwrap(), Ok(Some(id(4, 11))));
    }

    #[test]
    fn only_a_transfer_overrides_the_lease_of_the_followed_leader() {
        let followed = request().vote;
        let candidate = Vote { leader_id: LeaderId { term: 5, node_id: 3 }, committed: false };
        for from in [None, Some(followed)] {
            let sent = VoteRequest { vote: candidate, last_log_id: Some(id(4, 11)), leadership_transfer_from: from };
            assert_eq!(read_vote_request(&vote_request(&sent), followed).unwrap(), sent);
        }
    }

    #[test]
    fn missing_or_unknown_field_is_an_error() {
        assert!(matches!(read_append(&wire::AppendRequest::default()), Err(WireError::Missing("vote"))));
        assert!(matches!(read_payload(5, &[9, 1]), Err(WireError::Kind { index: 5, kind: 9 })));
        assert!(matches!(read_payload(5, &[COMMAND, 1]), Err(WireError::Command { index: 5, .. })));
        assert!(matches!(read_payload(5, &[MEMBERSHIP, 1]), Err(WireError::Membership(_))));
        assert!(matches!(read_payload(5, &[]), Err(WireError::Missing(_))));
    }
}
