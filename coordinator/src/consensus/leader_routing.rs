//! Runs an operation on the leader, locally or over one hop, and retries until a deadline when the leader changes or
//! does not answer.

use crate::consensus::core::Core;
use crate::consensus::health::own_status;
use crate::consensus::leadership::Leadership;
use crate::consensus::reachability;
use crate::consensus::reachability::PING_TIME;
use sdm_proto::auth::is_wrong_peer;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::status::from_status;
use sdm_proto::status::refusal_in;
use sdm_raft_store::LeaderId;
use sdm_raft_store::MemberNode;
use sdm_raft_store::NodeId;
use std::future::Future;
use std::pin::pin;
use std::time::Duration;
use tokio::time::Instant;
use tonic::Response;
use tonic::Status;

/// The first pause before the same leader is retried. It doubles each time.
const RETRY_FIRST: Duration = Duration::from_millis(50);
/// The longest pause. An election ends the pause early.
const RETRY_MAX: Duration = Duration::from_millis(500);

/// Where the leader is.
#[derive(Clone, Debug)]
pub(crate) enum Leader {
    Here(LeaderId),
    There(NodeId, MemberNode),
}

/// The result of one try.
#[derive(Debug)]
pub(crate) enum Attempt<T> {
    Done(T),
    /// A permanent refusal.
    Refused(Refusal),
    /// A retry may succeed, later or on another member.
    Again(Refusal),
}

impl<T> Attempt<T> {
    /// Classifies the result of a call to another member. Every such call is idempotent, so transport errors and
    /// temporary refusals are retried. So is a refusal by a different process at the leader's address: that host may
    /// have lost its data directory, and a new leader is about to be elected.
    pub fn of_call(outcome: Result<Response<T>, Status>) -> Self {
        match outcome {
            Ok(response) => Self::Done(response.into_inner()),
            Err(status) => match refusal_in(&status) {
                Some(refusal) if is_wrong_peer(&refusal) => Self::Again(refusal),
                Some(refusal) => Self::of_refusal(refusal),
                None => Self::Again(from_status(&status)),
            },
        }
    }

    pub fn of_refusal(refusal: Refusal) -> Self {
        match refusal.class {
            Class::Unavailable | Class::Timeout => Self::Again(refusal),
            _ => Self::Refused(refusal),
        }
    }

    pub fn map<U>(self, change: impl FnOnce(T) -> U) -> Attempt<U> {
        match self {
            Self::Done(value) => Attempt::Done(change(value)),
            Self::Refused(refusal) => Attempt::Refused(refusal),
            Self::Again(refusal) => Attempt::Again(refusal),
        }
    }
}

/// The refusal that makes the caller look for the current leader.
pub(crate) fn not_leader(core: &Core) -> Refusal {
    let message = format!("member {} is not the leader", core.member_name());
    Refusal::new(Class::Unavailable, Reason::NotLeader, message)
        .hint("retry the request; members find the leader automatically")
}

/// Refuses requests while this process is not in the Raft membership.
fn refuse_outsider(core: &Core) -> Result<(), Refusal> {
    if core.inner.leadership.borrow().raft_members.contains_key(&core.node_id()) {
        return Ok(());
    }
    let message = format!("{} is not a member of the cluster yet", core.member_name());
    Err(Refusal::new(Class::Unavailable, Reason::NotAMemberYet, message)
        .hint("try another endpoint until this member has been admitted"))
}

/// Refuses requests while Raft waits for a stalled disk, because this member learns of no new leader until then.
fn refuse_stalled(core: &Core) -> Result<(), Refusal> {
    if !core.inner.sync_times.is_saving_vote() || !own_status::has_stalled(core) {
        return Ok(());
    }
    let message = format!("a sync of the disk of member {} does not finish", core.member_name());
    Err(Refusal::new(Class::Unavailable, Reason::MemberDiskStalled, message)
        .hint("use another endpoint, and check the disk and the file system of this member's data directory"))
}

fn leader_of(core: &Core, leadership: &Leadership) -> Option<Leader> {
    match (leadership.own, leadership.remote_leader()) {
        (Some(own), _) => Some(Leader::Here(own)),
        // This member is still recorded as the leader, but no longer leads.
        (None, Some((id, node))) if id != core.node_id() => Some(Leader::There(id, node.clone())),
        _ => None,
    }
}

/// The part of the time until `deadline` that is reserved for finding out which members are unreachable.
pub(crate) fn report_time(deadline: Instant) -> Duration {
    PING_TIME.min(deadline.saturating_duration_since(Instant::now()) / 4)
}

/// Retries `attempt` on the leader until it succeeds, is refused, or the deadline passes.
///
/// # Errors
/// The attempt's refusal; NOT_A_MEMBER_YET; MEMBER_STOPPING; MEMBER_DISK_STALLED; NO_QUORUM at the deadline.
pub(crate) async fn at_leader<T, F>(core: &Core, deadline: Instant, attempt: impl Fn(Leader) -> F) -> Result<T, Refusal>
where
    F: Future<Output = Attempt<T>>,
{
    if let Some(reason) = core.inner.stop_reason.get() {
        return Err(stopping_because(core, &reason));
    }
    refuse_outsider(core)?;
    refuse_stalled(core)?;
    let begun = Instant::now();
    let deadline = core.inner.reachability.held_until(deadline, begun);
    let report_time = report_time(deadline);
    let mut last = None;
    let outcome = {
        // Pinned here, because a future that is moved into other futures adds its size to each of them.
        let trying = pin!(try_until_done(core, attempt, &mut last));
        unless_stopping(core, tokio::time::timeout_at(deadline - report_time, trying)).await?
    };
    match outcome {
        // The refusal is about this member, not about its client.
        Ok(Err(refusal)) if refusal.reason == Reason::RemovedMember => {
            let stop_refusal = stopping_because(core, &refusal);
            core.inner.stop_reason.set(refusal);
            Err(stop_refusal)
        }
        Ok(outcome) => outcome,
        Err(_) => Err(Box::pin(reachability::no_quorum(core, begun.elapsed(), last.as_ref(), report_time)).await),
    }
}

/// The kind of blocker whose id is another address to try.
pub(crate) const REDIRECT_BLOCKER: &str = "ask";

/// Awaits `waiting`, unless this member must stop first.
///
/// # Errors
/// MEMBER_STOPPING.
pub(crate) async fn unless_stopping<T>(core: &Core, waiting: impl Future<Output = T>) -> Result<T, Refusal> {
    tokio::select! {
        biased;
        reason = core.inner.stop_reason.wait() => Err(stopping_because(core, &reason)),
        outcome = waiting => Ok(outcome),
    }
}

/// A retryable refusal that redirects the client to the other members.
fn stopping_because(core: &Core, reason: &Refusal) -> Refusal {
    let message = format!("member {} is stopping: {}", core.member_name(), reason.message);
    let refusal = Refusal::new(Class::Unavailable, Reason::MemberStopping, message).hint("try another endpoint");
    let others = reachability::others(core).into_values();
    others
        .fold(refusal, |refusal, node| refusal.blocker(REDIRECT_BLOCKER, node.address, format!("member {}", node.name)))
}

async fn try_until_done<T, F>(
    core: &Core,
    attempt: impl Fn(Leader) -> F,
    last: &mut Option<Refusal>,
) -> Result<T, Refusal>
where
    F: Future<Output = Attempt<T>>,
{
    let mut leadership = core.inner.leadership.clone();
    let mut pause = RETRY_FIRST;
    loop {
        let known = leadership.borrow_and_update().clone();
        let another = leadership.wait_for(|now| !now.has_same_leader(&known));
        let Some(leader) = leader_of(core, &known) else {
            if another.await.is_err() {
                return Err(stopping(core));
            }
            continue;
        };
        let attempt = pin!(attempt(leader));
        let trying = async {
            match attempt.await {
                Attempt::Again(refusal) => {
                    tracing::debug!(reason = refusal.reason, message = %refusal.message, "retrying at the leader");
                    *last = Some(refusal);
                    tokio::time::sleep(pause).await;
                    None
                }
                Attempt::Done(value) => Some(Ok(value)),
                Attempt::Refused(refusal) => Some(Err(refusal)),
            }
        };
        tokio::select! {
            outcome = trying => match outcome {
                Some(outcome) => return outcome,
                None => pause = (pause * 2).min(RETRY_MAX),
            },
            changed = another => match changed {
                Ok(_) => pause = RETRY_FIRST,
                Err(_) => return Err(stopping(core)),
            },
        }
    }
}

/// The refusal for a member that is shutting down, with the reason if there is one.
pub(crate) fn stopping(core: &Core) -> Refusal {
    if let Some(reason) = core.inner.stop_reason.get() {
        return stopping_because(core, &reason);
    }
    Refusal::new(Class::Unavailable, Reason::MemberStopping, format!("member {} is shutting down", core.member_name()))
        .hint("try another endpoint")
}

#[cfg(test)]
mod tests {
    use super::*;
    use sdm_proto::status::to_status;

    #[test]
    fn only_member_refusals_are_final() {
        for status in [
            Status::unknown("broken pipe"),
            Status::internal("h2 protocol error"),
            Status::cancelled("operation was canceled"),
            Status::unavailable("tcp connect error"),
            Status::deadline_exceeded("timeout expired"),
            Status::out_of_range("too large"),
        ] {
            assert!(matches!(Attempt::<()>::of_call(Err(status.clone())), Attempt::Again(_)), "{status:?}");
        }
        let response = |class| Err(to_status(&Refusal::new(class, Reason::BadMessage, "refused by a member")));
        for class in [Class::Internal, Class::Invalid, Class::Denied, Class::Exhausted] {
            assert!(matches!(Attempt::<()>::of_call(response(class)), Attempt::Refused(_)), "{class:?}");
        }
        for class in [Class::Unavailable, Class::Timeout] {
            assert!(matches!(Attempt::<()>::of_call(response(class)), Attempt::Again(_)), "{class:?}");
        }
    }

    #[test]
    fn refusal_from_other_process_at_leader_address_is_retried() {
        for reason in [Reason::WrongCluster, Reason::WrongEpoch, Reason::WrongPeer] {
            let response = Err(to_status(&Refusal::new(Class::Denied, reason, "this is member/1 of another cluster")));
            assert!(matches!(Attempt::<()>::of_call(response), Attempt::Again(_)), "{reason}");
        }
    }
}
