//! Linearizable reads on any member. The leader confirms its leadership and commit index with a quorum, and this member
//! answers from its own state once it has applied that index. Concurrent readers share a round. No lease is used, so
//! clock errors cannot cause a stale read.

use crate::consensus::core::Core;
use crate::consensus::leader_routing::Attempt;
use crate::consensus::leader_routing::Leader;
use crate::consensus::leader_routing::at_leader;
use crate::consensus::leader_routing::not_leader;
use crate::consensus::leader_routing::report_time;
use crate::consensus::leader_routing::stopping;
use crate::consensus::leader_routing::unless_stopping;
use crate::consensus::leadership::is_majority;
use crate::consensus::peers::within;
use crate::consensus::reachability;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::LinearizableReadError;
use openraft::errors::RaftError;
use openraft::raft::ReadPolicy;
use sdm_proto::failpoint;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::internal::v1::ReadIndexRequest;
use sdm_proto::wire::internal::v1::ReadIndexResponse;
use sdm_raft_store::LeaderId;
use sdm_raft_store::LogId;
use sdm_raft_store::NodeId;
use sdm_raft_store::StateView;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How long one try at a leader may take: a heartbeat round and a hop, with room for a busy disk.
/// A leader that lost its quorum answers by itself after its lease.
const TRY_TIME: Duration = Duration::from_secs(3);

/// See `Core::read`.
pub(crate) async fn read(core: &Core, deadline: Instant) -> Result<Arc<StateView>, Refusal> {
    if failpoint::skips("plant.read-index") {
        return Ok(core.view());
    }
    let begun = Instant::now();
    let view = read_confirmed(core, begun, deadline).await;
    match view {
        Ok(_) => core.inner.last_read.record_success(),
        Err(_) => core.inner.last_read.record_failure(begun),
    }
    view
}

async fn read_confirmed(core: &Core, begun: Instant, deadline: Instant) -> Result<Arc<StateView>, Refusal> {
    let at = confirmed(core, deadline).await?;
    let applied = tokio::time::timeout_at(deadline, core.inner.view.wait_applied(at.index));
    match unless_stopping(core, applied).await? {
        Ok(view) => Ok(view),
        Err(_) => {
            let own = core.view().applied_index().unwrap_or_default();
            let message = format!(
                "member {} has applied entries up to {own}, but did not reach entry {} within {:.1} s",
                core.member_name(),
                at.index,
                begun.elapsed().as_secs_f64()
            );
            Err(Refusal::new(Class::Timeout, Reason::MemberBehind, message)
                .hint("use another endpoint, or retry later"))
        }
    }
}

/// A log id that covers everything committed before this call; its leader led after this call.
pub(crate) async fn confirmed(core: &Core, deadline: Instant) -> Result<LogId, Refusal> {
    let begun = Instant::now();
    let report_time = report_time(deadline);
    match core.inner.reads.ask((), deadline - report_time).await {
        Some(answer) => answer,
        None if core.closing().is_cancelled() => Err(stopping(core)),
        None => Err(reachability::no_quorum(core, begun.elapsed(), None, report_time).await),
    }
}

/// Runs one read round, for `coalesce::drive`.
pub(crate) async fn round(core: Core, deadline: Instant) -> Result<LogId, Refusal> {
    at_leader(&core, deadline, |leader| {
        let core = &core;
        async move {
            let trying = async {
                match leader {
                    Leader::Here(_) => confirm_here(core).await,
                    Leader::There(id, node) => match core.inner.peers.member(id, &node.address) {
                        Ok(mut client) => {
                            Attempt::of_call(client.read_index(within(ReadIndexRequest {}, TRY_TIME)).await)
                                .map(|response| from_wire(&response))
                        }
                        Err(refusal) => Attempt::Again(refusal),
                    },
                }
            };
            match tokio::time::timeout(TRY_TIME, trying).await {
                Ok(attempt) => attempt,
                Err(_) => Attempt::Again(Refusal::new(
                    Class::Unavailable,
                    Reason::LeaderSilent,
                    format!("the leader did not answer within {} s", TRY_TIME.as_secs()),
                )),
            }
        }
    })
    .await
}

async fn confirm_here(core: &Core) -> Attempt<LogId> {
    let begun = Instant::now();
    loop {
        match read_index(core).await {
            Attempt::Done(at) if !is_followed_since(core, at.leader_id, begun) => {}
            outcome => return outcome,
        }
    }
}

/// Whether a majority answered requests that `leader` sent after `since`.
///
/// openraft may assume that followers wait for the leader's lease. In a fast failover they do not, so a read checks for
/// itself that the answers are newer than the read.
fn is_followed_since(core: &Core, leader: LeaderId, since: Instant) -> bool {
    let mut followers = core.inner.peers.acknowledgements().followers_since(leader, since);
    followers.insert(core.node_id());
    let metrics = core.inner.raft.server_metrics();
    is_majority(metrics.borrow_watched().membership_config.membership().get_joint_config(), &followers)
}

async fn read_index(core: &Core) -> Attempt<LogId> {
    match core.inner.raft.get_read_linearizer(ReadPolicy::ReadIndex).await {
        Ok(linearizer) => Attempt::Done(*linearizer.read_log_id().log_id()),
        Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(missing))) => {
            Attempt::Again(not_followed(core, &missing.got))
        }
        Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(_))) => Attempt::Again(not_leader(core)),
        Err(RaftError::Fatal(_)) => Attempt::Again(stopping(core)),
    }
}

/// The refusal of a leader without a quorum.
fn not_followed(core: &Core, followed_by: &BTreeSet<NodeId>) -> Refusal {
    let leadership = core.inner.leadership.borrow();
    let voters: Vec<_> = leadership.raft_members.iter().filter(|(_, member)| member.voter).collect();
    let silent = voters.iter().filter(|(id, _)| **id != core.node_id() && !followed_by.contains(id));
    let silent: Vec<&str> = silent.map(|(_, member)| member.node.name.as_str()).collect();
    let message = format!(
        "leader {} lost its quorum: {} of {} voters did not confirm its leadership ({})",
        core.member_name(),
        silent.len(),
        voters.len(),
        silent.join(", ")
    );
    Refusal::new(Class::Unavailable, Reason::NoQuorum, message)
}

/// Handles a peer's read round on the leader. Raft shares heartbeats between local and remote rounds.
pub(crate) async fn confirm_for_peer(core: &Core) -> Result<ReadIndexResponse, Refusal> {
    match tokio::time::timeout(TRY_TIME, confirm_here(core)).await {
        Ok(Attempt::Done(at)) => {
            Ok(ReadIndexResponse { term: at.leader_id.term, node_id: at.leader_id.node_id, index: at.index })
        }
        Ok(Attempt::Again(refusal) | Attempt::Refused(refusal)) => Err(refusal),
        Err(_) => Err(not_leader(core)),
    }
}

fn from_wire(response: &ReadIndexResponse) -> LogId {
    LogId { leader_id: LeaderId { term: response.term, node_id: response.node_id }, index: response.index }
}
