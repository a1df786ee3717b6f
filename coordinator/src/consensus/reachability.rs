//! Pings the other members in parallel, for `sdm status` and to name the unreachable members when there is no quorum.

use crate::consensus::core::Core;
use crate::consensus::health::diagnosis;
use crate::consensus::health::own_status::LEADER;
use crate::consensus::health::survey::Survey;
use crate::consensus::peers::within;
use sdm_proto::limits;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::status::from_status;
use sdm_proto::wire::internal::v1::PingRequest;
use sdm_proto::wire::internal::v1::PingResponse;
use sdm_raft_store::MemberNode;
use sdm_raft_store::NodeId;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::PoisonError;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// The shortest timeout of a ping, which needs little work from the peer. See `RaftTiming::ping_timeout`.
pub(crate) const PING_TIME: Duration = Duration::from_secs(1);

/// How long a ping result is reused, because many requests fail at once when the quorum is lost.
const RECENT: Duration = Duration::from_secs(1);

#[derive(Clone, Debug)]
pub(crate) struct Ping {
    pub id: NodeId,
    pub node: MemberNode,
    pub answer: Result<PingResponse, Refusal>,
    /// Unlike a refused connection, a timeout does not show that the member is down.
    pub has_timed_out: bool,
}

/// What a ping asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Detail {
    /// The role, and the measurements for Raft.
    Brief,
    /// Also whether the peer has lost this leader.
    HasLost(NodeId),
    /// All that `sdm status` shows.
    Full,
}

/// How long a finding of lost quorum stays valid.
const LOST_LATELY: Duration = Duration::from_secs(2);

/// The wait, longer than an election, after which a failed request counts as a finding of lost quorum.
const LOST_AFTER: Duration = Duration::from_secs(5);

/// How long a request waits for a leader while that finding is valid. A CLI command makes several requests and should
/// not wait the full timeout for each.
const HELD_WHEN_LOST: Duration = Duration::from_millis(1500);

fn is_lately(at: Instant, now: Instant) -> bool {
    now.saturating_duration_since(at) < LOST_LATELY
}

/// The latest ping results and quorum findings.
#[derive(Debug, Default)]
pub(crate) struct Reachability {
    last: Mutex<Option<(Instant, Arc<Vec<Ping>>)>>,
    /// When a request last found, after a long wait, that no majority is reachable.
    lost: std::sync::Mutex<Option<Instant>>,
    /// How often this member lost the leader while the other members still reached it.
    lost_alone: AtomicU64,
}

impl Reachability {
    /// Records that this member has lost the leader, but a majority has not.
    pub fn count_lost_alone(&self) {
        self.lost_alone.fetch_add(1, Ordering::Relaxed);
    }

    pub fn lost_alone(&self) -> u64 {
        self.lost_alone.load(Ordering::Relaxed)
    }

    fn record_result(&self, lost: bool, waited: Duration, now: Instant) {
        let mut known = self.lost.lock().unwrap_or_else(PoisonError::into_inner);
        let confirmed = known.is_some_and(|at| is_lately(at, now));
        if !lost || waited >= LOST_AFTER || confirmed {
            *known = lost.then_some(now);
        }
    }

    /// How long a request with this deadline waits while there is no leader.
    pub fn held_until(&self, deadline: Instant, now: Instant) -> Instant {
        let lost = *self.lost.lock().unwrap_or_else(PoisonError::into_inner);
        match lost.filter(|at| is_lately(*at, now)) {
            Some(_) => deadline.min(now + HELD_WHEN_LOST),
            None => deadline,
        }
    }

    /// Pings all members, unless a recent result exists.
    pub async fn recent(&self, core: &Core, time: Duration) -> Arc<Vec<Ping>> {
        let mut last = self.last.lock().await;
        if let Some((at, pings)) = last.as_ref().filter(|(at, _)| at.elapsed() < RECENT) {
            tracing::trace!(age = ?at.elapsed(), "reachability is recent");
            return Arc::clone(pings);
        }
        let pings = Arc::new(ping_all(core, Detail::Brief, time).await);
        *last = Some((Instant::now(), Arc::clone(&pings)));
        pings
    }
}

/// All other members: those in the Raft membership, and those that have an id but are not admitted yet.
pub(crate) fn others(core: &Core) -> BTreeMap<NodeId, MemberNode> {
    let view = core.view();
    let joined = view
        .state
        .members
        .values()
        .map(|member| (member.id, MemberNode { name: member.name.to_string(), address: member.address.clone() }));
    let joined: BTreeMap<NodeId, MemberNode> = joined.collect();
    let leadership = core.inner.leadership.borrow();
    let mut all: BTreeMap<NodeId, MemberNode> =
        leadership.raft_members.iter().map(|(id, member)| (*id, member.node.clone())).collect();
    // A new address appears in the member's row first.
    all.extend(joined);
    all.remove(&core.node_id());
    all
}

/// Pings all other members in parallel.
pub(crate) async fn ping_all(core: &Core, detail: Detail, time: Duration) -> Vec<Ping> {
    let pings = others(core).into_iter().map(|(id, node)| async move {
        let begun = Instant::now();
        let answer = ping(core, id, &node.address, detail, time).await;
        let has_timed_out = answer.is_err() && begun.elapsed() >= time.min(limits::CONNECT_TIMEOUT);
        Ping { id, node, answer, has_timed_out }
    });
    futures_util::future::join_all(pings).await
}

/// Whether a peer has lost the leader too. A timeout counts as no.
pub(crate) async fn has_lost(core: &Core, id: NodeId, node: &MemberNode, leader: NodeId, time: Duration) -> bool {
    ping(core, id, &node.address, Detail::HasLost(leader), time).await.is_ok_and(|answer| answer.leader_lost)
}

/// Whether a peer answers in time that it leads.
pub(crate) async fn leads(core: &Core, id: NodeId, address: &str, time: Duration) -> bool {
    ping(core, id, address, Detail::Brief, time).await.is_ok_and(|answer| answer.role == LEADER)
}

pub(crate) async fn ping(
    core: &Core,
    id: NodeId,
    address: &str,
    detail: Detail,
    time: Duration,
) -> Result<PingResponse, Refusal> {
    let request = match detail {
        Detail::Brief => PingRequest { leader: 0, brief: true },
        Detail::HasLost(leader) => PingRequest { leader, brief: true },
        Detail::Full => PingRequest { leader: 0, brief: false },
    };
    let mut client = core.inner.peers.member(id, address)?;
    match tokio::time::timeout(time, client.ping(within(request, time))).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(from_status(&status)),
        Err(_) => {
            let message = format!("{address} did not answer within {} ms", time.as_millis());
            Err(Refusal::new(Class::Unavailable, Reason::Unreachable, message))
        }
    }
}

/// Formats a member's name with the id that other messages use.
fn named(name: &str, id: NodeId) -> String {
    format!("{name} (id {id})")
}

/// The start of the hint for a lost quorum, if the cluster has not recorded this member's new address. Members that
/// have all moved call each other only at their old addresses.
pub(crate) fn address_change_hint(core: &Core) -> Option<String> {
    let view = core.view();
    let old = &view.state.members.get(&core.node_id())?.address;
    let new = &core.inner.local.address;
    if old == new {
        return None;
    }
    // A member ignores a join address that it knows as another member's.
    let is_reused = view.state.members.values().any(|member| member.address == *new);
    let target = if is_reused { "one member's new address, which no member may have had before," } else { new };
    Some(format!(
        "member {} has moved from {old} to {new}. If the others have moved too, set member.join (or --join) to {target} \
         on each other member, and restart those. Otherwise, ",
        core.member_name()
    ))
}

/// Builds the `NO_QUORUM` refusal. `last` is the error of the last try.
pub(crate) async fn no_quorum(core: &Core, waited: Duration, last: Option<&Refusal>, time: Duration) -> Refusal {
    let pings = core.inner.reachability.recent(core, time).await;
    let leadership = core.inner.leadership.borrow().clone();
    let voters = leadership.raft_members.values().filter(|member| member.voter).count();
    let (answered, silent): (Vec<&Ping>, Vec<&Ping>) =
        pings.iter().filter(|ping| leadership.is_voter(ping.id)).partition(|ping| ping.answer.is_ok());
    let reached = answered.len() + usize::from(leadership.is_voter(core.node_id()));
    let needed = voters / 2 + 1;
    let names: Vec<String> = silent.iter().map(|ping| named(&ping.node.name, ping.id)).collect();
    let who = if names.is_empty() { String::new() } else { format!(", but not {}", names.join(", ")) };
    let last_known = leadership.leader.zip(leadership.leader_name());
    let last_known = last_known.map_or_else(|| "none".to_owned(), |(id, name)| named(name, id));
    let why = last.map_or_else(String::new, |last| format!("; last error: {}", last.message));
    let message = format!(
        "no leader with a quorum after {:.1} s: member {} reaches {reached} of {voters} voters, itself \
             included{who} (last known leader: {last_known}{why})",
        waited.as_secs_f64(),
        named(core.member_name().as_str(), core.node_id()),
    );
    core.inner.reachability.record_result(reached < needed, waited, Instant::now());
    // Another process may be listening at the leader's address, which starting a member would not fix.
    let other = last.filter(|last| last.class == Class::Denied && !last.hint.is_empty());
    let other = other.map_or_else(String::new, |last| format!("{}; ", last.hint));
    let remedy = diagnosis::remedy(core, &Survey::of(core, &pings));
    let hint = format!("{other}{remedy}; `sdm status` shows the state of each member");
    let mut refusal = Refusal::new(Class::Unavailable, Reason::NoQuorum, message).hint(hint);
    for ping in pings.iter() {
        if let Err(error) = &ping.answer {
            refusal = refusal.blocker(
                "member",
                ping.node.name.clone(),
                format!("id {}, at {}: {}", ping.id, ping.node.address, error.message),
            );
        }
    }
    refusal
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_right_after_timeout_waits_less() {
        let reachability = Reachability::default();
        let now = Instant::now();
        let deadline = now + Duration::from_secs(60);
        reachability.record_result(true, Duration::from_secs(3), now);
        assert_eq!(reachability.held_until(deadline, now), deadline, "an election may take as long");
        reachability.record_result(true, LOST_AFTER, now);
        assert_eq!(reachability.held_until(deadline, now), now + HELD_WHEN_LOST);
        assert_eq!(reachability.held_until(now, now), now);
        let later = now + LOST_LATELY / 2;
        reachability.record_result(true, HELD_WHEN_LOST, later);
        assert_eq!(reachability.held_until(deadline, now + LOST_LATELY), now + LOST_LATELY + HELD_WHEN_LOST);
        let later = later + LOST_LATELY;
        assert_eq!(reachability.held_until(deadline, later), deadline);
        reachability.record_result(true, LOST_AFTER, later);
        reachability.record_result(false, LOST_AFTER, later);
        assert_eq!(reachability.held_until(deadline, later), deadline, "a majority is reached again");
    }
}
