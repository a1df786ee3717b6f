//! Membership changes. Any member accepts a request, and the leader executes one change at a time. Each step is
//! idempotent, so a retry after a lost reply or a leader crash continues where the last try stopped.
//!
//! ```text
//!  join      row in the state ─▶ learner in Raft ─▶ caught up ─▶ voter
//!  remove    (leader: hands over first) ─▶ out of Raft, through a joint configuration ─▶ row removed
//! ```
//!
//! A leaving member is removed from Raft before its row is deleted: a member without a row stops, and its vote may be
//! needed for its own removal. An interrupted removal can leave a row without a Raft member, or a joint configuration.
//! A removal that races with an admission can leave a Raft member without a row.
//!
//! - `admission`: adds a joining member as a learner, then as a voter.
//! - `execute`: add, promote, remove, replace and leadership transfer, on the leader.
//! - `current`: the current Raft membership, and changes that are conditional on it.
//! - `quorum`: refuses changes that would lose the quorum.
//! - `reconciler`: finishes interrupted changes.
//! - `step_down`: gives up a leadership that another member would hold better.
//! - `transfer_leader`: picks a successor and hands leadership to it.

pub(crate) mod admission;
mod current;
mod execute;
mod quorum;
pub(crate) mod reconciler;
pub(crate) mod step_down;
mod transfer_leader;

pub(crate) use current::CurrentMembership;
pub(crate) use current::refusal_of;
pub(crate) use execute::change_here;
pub(crate) use transfer_leader::successor;
pub(crate) use transfer_leader::transfer;

use crate::consensus::core::Core;
use crate::consensus::leader_routing::Attempt;
use crate::consensus::leader_routing::Leader;
use crate::consensus::leader_routing::at_leader;
use crate::consensus::leader_routing::not_leader;
use crate::consensus::peers::within;
use sdm_proto::limits;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::internal::v1 as wire;
use sdm_proto::wire::internal::v1::change_membership_request::Change;
use tokio::time::Instant;

/// Whether `who` (a name or an id) is the only voter in this member's view.
pub(crate) fn is_only_voter(core: &Core, who: &str) -> bool {
    let membership = CurrentMembership::now(core);
    let has_one_voter = membership.voters.len() == 1 && !membership.joint;
    has_one_voter && membership.voters.iter().any(|id| membership.name(*id) == who || who.parse() == Ok(*id))
}

/// Whether `who` names this member, and its row exists in the local view.
fn is_own(core: &Core, who: &str) -> bool {
    let own = core.node_id();
    (core.member_name().as_str() == who || who.parse() == Ok(own)) && core.view().state.members.contains(&own)
}

/// Executes a change on the leader.
///
/// # Errors
/// The reason why the change is refused, or NO_QUORUM. A retry continues where the last try stopped.
pub(crate) async fn change(core: &Core, change: Change) -> Result<wire::ChangeMembershipResponse, Refusal> {
    let deadline = Instant::now() + limits::LEADER_WAIT;
    let goes = match &change {
        Change::Remove(who) => is_own(core, who),
        Change::Replace(replace) => is_own(core, &replace.old),
        _ => false,
    };
    let mut done = at_leader(core, deadline, |leader| {
        let change = &change;
        async move {
            match leader {
                Leader::Here(own) => match change_here(core, own, change).await {
                    Ok(changed) => Attempt::Done(changed),
                    Err(refusal) => Attempt::of_refusal(refusal),
                },
                Leader::There(id, node) => {
                    let mut client = match core.inner.peers.member(id, &node.address) {
                        Ok(client) => client,
                        Err(refusal) => return Attempt::Again(refusal),
                    };
                    let left = deadline.saturating_duration_since(Instant::now());
                    let request = wire::ChangeMembershipRequest { change: Some(change.clone()) };
                    Attempt::of_call(client.change_membership(within(request, left)).await)
                }
            }
        }
    })
    .await?;
    // A member may apply its own removal before the reply arrives. Its retry then reports no change.
    done.changed |= goes;
    if !goes {
        // Let the caller read its own change. A removed member receives no more entries.
        _ = tokio::time::timeout_at(deadline, core.inner.view.wait_applied(done.index)).await;
    }
    Ok(done)
}

/// Executes a forwarded change, without forwarding it again.
pub(crate) async fn change_forwarded(core: &Core, change: &Change) -> Result<wire::ChangeMembershipResponse, Refusal> {
    let Some(own) = core.leadership().borrow().own else { return Err(not_leader(core)) };
    change_here(core, own, change).await
}
