//! Adds a joining member to Raft: first as a learner, then as a voter once it has caught up. Runs on the leader, and a
//! retry continues where the last try stopped.

use crate::consensus::core::Core;
use crate::consensus::leader_routing::Attempt;
use crate::consensus::leader_routing::Leader;
use crate::consensus::leader_routing::at_leader;
use crate::consensus::leader_routing::not_leader;
use crate::consensus::leader_routing::stopping;
use crate::consensus::peers::within;
use crate::membership::CurrentMembership;
use crate::membership::refusal_of;
use openraft::ChangeMembers;
use openraft::async_runtime::WatchReceiver;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::internal::v1::AdmitRequest;
use sdm_raft_store::LeaderId;
use sdm_raft_store::MemberNode;
use sdm_raft_store::NodeId;
use sdm_state::State;
use sdm_state::tables::cluster::members::Member;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;

/// The timeout of one request on the leader. It is shorter than the caller's timeout.
const ADMIT_TIME: Duration = Duration::from_secs(50);

/// How long one request waits for the newcomer to catch up.
const CATCH_UP_TIME: Duration = Duration::from_secs(40);

/// The largest lag that counts as caught up. A voter that lags more would delay every commit that needs it.
pub(crate) const LAG_ENTRIES_MAX: u64 = 100;

/// Admits a member. A `forwarded` request is not forwarded again.
///
/// # Errors
/// MEMBER_NOT_FOUND; NOT_LEADER or NO_QUORUM, to be tried again.
pub(crate) async fn admit(
    core: &Core,
    id: NodeId,
    stay_learner: bool,
    forwarded: bool,
) -> Result<&'static str, Refusal> {
    let deadline = Instant::now() + ADMIT_TIME;
    at_leader(core, deadline, |leader| async move {
        match leader {
            Leader::Here(own) => match admit_here(core, own, id, stay_learner).await {
                Ok(role) => Attempt::Done(role),
                // Return the cause of the wait to the caller, which retries.
                Err(refusal) if refusal.reason == Reason::NotCaughtUp => Attempt::Refused(refusal),
                Err(refusal) => Attempt::of_refusal(refusal),
            },
            Leader::There(..) if forwarded => Attempt::Refused(not_leader(core)),
            Leader::There(leader, node) => {
                let mut client = match core.inner.peers.member(leader, &node.address) {
                    Ok(client) => client,
                    Err(refusal) => return Attempt::Again(refusal),
                };
                let left = deadline.saturating_duration_since(Instant::now());
                let answer = client.admit(within(AdmitRequest { node_id: id, stay_learner }, left)).await;
                Attempt::of_call(answer).map(|answer| if answer.role == "voter" { "voter" } else { "learner" })
            }
        }
    })
    .await
}

async fn admit_here(core: &Core, leader: LeaderId, id: NodeId, stay_learner: bool) -> Result<&'static str, Refusal> {
    // Before this leadership's first entry is applied, the row may not be here yet.
    core.inner.stopwatch.started(leader).await;
    {
        let _alone = core.inner.membership.lock().await;
        refuse_lost_leadership(core, leader)?;
        let (node, stay_learner) = {
            let view = core.view();
            let row = joined(&view.state, id)?;
            (MemberNode { name: row.name.to_string(), address: row.address.clone() }, stay_learner || row.learner)
        };
        let membership = CurrentMembership::now(core);
        if !membership.nodes.contains_key(&id) {
            tracing::info!(member = id, name = node.name, address = node.address, "admitting a learner");
            core.raft().add_learner(id, node, false).await.map_err(|error| refusal_of(core, error))?;
        }
        if stay_learner && !membership.voters.contains(&id) {
            return Ok("learner");
        }
    }
    caught_up(core, id, LAG_ENTRIES_MAX, CATCH_UP_TIME).await?;
    let _alone = core.inner.membership.lock().await;
    refuse_lost_leadership(core, leader)?;
    // The member may have been removed meanwhile. A voter without a row would vote forever.
    joined(&core.view().state, id)?;
    let membership = CurrentMembership::now(core);
    // For a voter, this only finishes a change that an earlier leader left incomplete.
    if !membership.voters.contains(&id) || membership.joint {
        tracing::info!(member = id, "promoting a learner that has caught up");
        membership.change(core, ChangeMembers::AddVoterIds(BTreeSet::from([id]))).await?;
    }
    Ok("voter")
}

/// A re-elected leader may not have applied the removals of the leader before it yet.
fn refuse_lost_leadership(core: &Core, leader: LeaderId) -> Result<(), Refusal> {
    if core.leadership().borrow().own == Some(leader) { Ok(()) } else { Err(not_leader(core)) }
}

/// The row that a member got when it joined. A removal deletes it, so the result is valid only while no membership
/// change can intervene.
fn joined(state: &State, id: NodeId) -> Result<&Member, Refusal> {
    state.members.get(&id).ok_or_else(|| {
        Refusal::new(Class::NotFound, Reason::MemberNotFound, format!("there is no member {id}")).hint(
            "the member never joined this cluster or was removed: start it with --join on an empty data directory",
        )
    })
}

/// Waits until the member lags the leader's log by at most `lag_max` entries.
///
/// # Errors
/// NOT_CAUGHT_UP after this time; NOT_LEADER.
pub(crate) async fn caught_up(core: &Core, id: NodeId, lag_max: u64, time: Duration) -> Result<(), Refusal> {
    let wait = core.raft().wait(None);
    let near = wait.metrics(
        |metrics| {
            let matched = metrics.replication.as_ref().and_then(|all| all.get(&id).cloned().flatten());
            let last = metrics.last_log_index.unwrap_or_default();
            !metrics.state.is_leader() || matched.is_some_and(|at| at.index + lag_max >= last)
        },
        "a member has caught up",
    );
    let Ok(near) = tokio::time::timeout(time, near).await else {
        let raft_member = core.leadership().borrow().raft_members.get(&id).cloned();
        let (name, address) =
            raft_member.map_or_else(Default::default, |raft_member| (raft_member.node.name, raft_member.node.address));
        let metrics = core.raft().data_metrics();
        let metrics = metrics.borrow_watched();
        let last = metrics.last_log.map_or(0, |id| id.index);
        let at = metrics.replication.as_ref().and_then(|all| all.get(&id).cloned().flatten()).map_or(0, |id| id.index);
        let message = format!(
            "{name} at {address} did not catch up within {time:?}: its log lags by {} (it is at entry {at} \
                 of {last})",
            last.saturating_sub(at)
        );
        return Err(Refusal::new(Class::Unavailable, Reason::NotCaughtUp, message).hint(
            "a large state takes time to transfer; if the lag persists, check that the members can reach \
                 that address (--advertise)",
        ));
    };
    match near {
        Ok(metrics) if metrics.state.is_leader() => Ok(()),
        Ok(_) => Err(not_leader(core)),
        Err(_) => Err(stopping(core)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_state::Sample;
    use sdm_state::Command;

    #[test]
    fn member_removed_during_admission_is_not_added() {
        let mut sample = Sample::new();
        assert_eq!(joined(&sample.state, 1).map(|row| row.id), Ok(1));
        sample.apply(Command::RemoveMember { id: 1 });
        let refusal = joined(&sample.state, 1).unwrap_err();
        assert_eq!((refusal.class, refusal.reason.as_str()), (Class::NotFound, "MEMBER_NOT_FOUND"));
    }
}
