//! Changes of the membership: asked at any member, done by the leader, one after another. Each looks
//! at what is so already, so a repetition (after an answer that was lost, a leader that died in the
//! middle) goes on where the one before was.
//!
//! ```text
//!  join      row in the state ─▶ learner in Raft ─▶ caught up ─▶ voter
//!  remove    (leader: hands over first) ─▶ out of Raft, through a joint configuration ─▶ row removed
//! ```
//!
//! Raft's membership goes first when a member leaves: a member whose row is gone is told that it is
//! removed and stops, and its vote may be needed for the very change that takes it out. A removal that
//! stopped in between leaves a row without a seat, and a joint configuration at worst; one that nobody
//! waited for may cross an admission and leave a seat without a row: `keeper` ends them all.

pub(crate) mod admission;
mod current;
mod execute;
mod quorum;
pub(crate) mod reconciler;
mod transfer_leader;

pub(crate) use current::Picture;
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

/// Whether nobody else votes, as this member sees it now. `who`: a name or an id.
pub(crate) fn is_only_voter(core: &Core, who: &str) -> bool {
    let picture = Picture::now(core);
    let mut voters = picture.voters.iter();
    let only = voters.next().filter(|_| voters.next().is_none() && !picture.joint);
    only.is_some_and(|id| picture.name(*id) == who || who.parse() == Ok(*id))
}

/// Whether this member is called so and has a row, as it knows.
fn is_own(core: &Core, who: &str) -> bool {
    let own = core.node_id();
    (core.member_name().as_str() == who || who.parse() == Ok(own)) && core.view().state.members.contains(&own)
}

/// Does it at the leader.
///
/// # Errors
/// Why it cannot be; NO_QUORUM, to be repeated: it goes on where it was.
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
    // Its own removal may reach a member before the answer does: then it asked once more, and heard that it is so already.
    done.changed |= goes;
    if !goes {
        // Whoever asked here shall see it here; a member that was taken out hears no more.
        _ = tokio::time::timeout_at(deadline, core.inner.view.wait_applied(done.index)).await;
    }
    Ok(done)
}

/// The leader's side of one hop: here or nowhere.
pub(crate) async fn change_forwarded(core: &Core, change: &Change) -> Result<wire::ChangeMembershipResponse, Refusal> {
    let Some(own) = core.inner.leadership.borrow().own else { return Err(not_leader(core)) };
    change_here(core, own, change).await
}
