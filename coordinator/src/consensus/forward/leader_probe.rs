//! Fast failover, before Raft's timers expire.
//!
//! Every follower keeps a forwarding stream open to the leader, even when idle. When the leader's process exits, its
//! kernel breaks the stream and refuses new connections. When its host goes silent, `leader_silence` notices. In both
//! cases the follower asks the other voters whether they have lost the leader too. If a majority has, it drops the
//! leader's lease and starts an election. It repeats this while no new leader is known, because a busy host may miss one
//! attempt, and it retries after a split vote.
//!
//! The majority is needed because one member can be cut off from a live leader. A lease that was dropped does not come
//! back during that leadership, so the follower would support every later attempt to depose the leader. Raft is safe
//! whenever elections are held.

use super::leader_silence;
use crate::consensus::core::Core;
use crate::consensus::leadership::is_majority;
use crate::consensus::reachability;
use futures_util::FutureExt;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::TransferLeaderRequest;
use sdm_raft_store::MemberNode;
use sdm_raft_store::NodeId;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::time::Duration;
use tokio::time::Instant;

/// The number of probes and the pause between them. An exiting process closes its sockets one by one, so its port may
/// still be open at first.
const PROBES: u32 = 10;
const PROBE_PAUSE: Duration = Duration::from_millis(15);

/// The timeout of one probe. A closed port refuses within a round trip.
const PROBE_TIME: Duration = Duration::from_millis(300);

/// The timeouts for a peer's answer and for that peer's own probe. A dead leader's port refuses within a round trip.
const ANSWER_TIME: Duration = Duration::from_millis(200);
const ANSWER_PROBE_TIME: Duration = Duration::from_millis(100);

/// How long and how often to ask the other voters. They notice the loss at slightly different
/// times. A member that was alone last time asks only once per probe.
const ASKING_TIME: Duration = Duration::from_secs(1);
const ASKING_PAUSE: Duration = Duration::from_millis(25);

/// Members start elections this far apart to avoid split votes, in id order and with witnesses last. The first has won
/// by then, unless its log is behind.
const TURN: Duration = Duration::from_millis(80);

/// The pause before asking again, so that the other members can notice the loss.
const ASK_AGAIN: Duration = Duration::from_millis(100);

/// The most requests before this member probes again.
const ASKED_MAX: u32 = 5;

/// The time for a vote (a few disk syncs and a round trip) before it counts as split. It doubles on each retry and is
/// randomized up to twice as long, so that candidates do not collide again.
const VOTE_TIME: Duration = Duration::from_millis(250);

/// How long a member retries its election before it leaves that to Raft's timers.
const CANDIDACY: Duration = Duration::from_secs(10);

/// The pause before a broken stream is reopened and the leader is probed.
const REOPEN_PAUSE: Duration = Duration::from_millis(250);

/// Runs until the member closes.
pub(crate) async fn run(core: Core) {
    let mut leadership = core.inner.leadership.clone();
    let watch = async {
        let mut last_election = None;
        loop {
            let known = leadership.borrow_and_update().clone();
            let changed = leadership.wait_for(|now| now.term != known.term || !now.has_same_leader(&known));
            let remote = known.remote_leader().filter(|(id, _)| *id != core.node_id());
            let hold = async {
                match remote {
                    Some((id, node)) => hold(&core, id, node, &mut last_election).await,
                    None => {
                        core.inner.forwarder.close();
                        if known.leader.is_none()
                            && let Some(last_election) = last_election
                        {
                            retry_election(&core, last_election).await;
                        }
                        std::future::pending().await
                    }
                }
            };
            tokio::select! {
                () = hold => {}
                changed = changed => if changed.is_err() { return },
            }
        }
    };
    tokio::select! {
        () = watch => {}
        () = core.closing().cancelled() => {}
    }
    core.inner.forwarder.close();
}

/// Keeps a stream to this leader open, and starts an election if the leader is lost. Dropped when the leader changes.
async fn hold(core: &Core, id: NodeId, node: &MemberNode, last_election: &mut Option<Instant>) {
    let silence = &core.inner.leader_silence;
    silence.reset();
    let mut alone = false;
    let mut logged = false;
    loop {
        let exited = tokio::select! {
            biased;
            () = wait_for_exit(core, id, &node.address, &mut alone) => true,
            () = leader_silence::wait(core, id, &node.address) => false,
        };
        let is_news = if exited { !alone } else { silence.is_recent() };
        let is_lost = is_lost_by_majority(core, id, if is_news { ASKING_TIME } else { Duration::ZERO }).await;
        let cause = if exited { "refuses connections" } else { "is silent" };
        if !exited && !silence.is_over_timeout() {
            continue;
        }
        if is_lost {
            if !std::mem::replace(&mut logged, true) {
                tracing::info!(event = "leader_lost", leader = node.name, "the leader {cause}, starting an election");
            }
            *last_election = Some(Instant::now());
            start_election(core, id).await;
        } else if !std::mem::replace(&mut alone, true) {
            core.inner.reachability.count_lost_alone();
            tracing::warn!(
                leader = node.name,
                address = node.address,
                "the leader {cause}, but no majority of the voters confirms that: check this member's network"
            );
        }
        tokio::time::sleep(REOPEN_PAUSE).await;
    }
}

/// Reopens the stream until the leader's port refuses connections. Clears `alone` whenever the leader was reached.
async fn wait_for_exit(core: &Core, id: NodeId, address: &str, alone: &mut bool) {
    loop {
        match core.inner.forwarder.stream_to(&core.inner.peers, id, address) {
            Ok(stream) => {
                stream.ended().await;
                *alone &= !stream.was_open();
                // Only the end of a stream that was open is evidence. The leader may just be at another address.
                if stream.reached() && is_gone(core, address).await {
                    return;
                }
            }
            Err(refusal) => tracing::debug!(%refusal, "cannot open a forwarding stream to the leader"),
        }
        tokio::time::sleep(REOPEN_PAUSE).await;
    }
}

/// Whether the host refuses connections to this address.
async fn is_gone(core: &Core, address: &str) -> bool {
    for _ in 0..PROBES {
        match tokio::time::timeout(PROBE_TIME, core.transport().probe(address.to_owned())).await {
            Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => return true,
            // The leader is alive, or still exiting.
            Ok(Ok(_)) => tokio::time::sleep(PROBE_PAUSE).await,
            _ => return false,
        }
    }
    false
}

/// Whether a single connection attempt is refused.
async fn is_refused(core: &Core, address: &str, time: Duration) -> bool {
    let tried = tokio::time::timeout(time, core.transport().probe(address.to_owned())).await;
    matches!(tried, Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused)
}

/// Tells a peer whether this member has lost `leader`: it is silent, or refuses a new connection.
pub(crate) async fn has_lost(core: &Core, leader: NodeId) -> bool {
    let address = {
        let leadership = core.inner.leadership.borrow();
        if leadership.leader != Some(leader) {
            return true;
        }
        // This member is the leader, or does not know the leader.
        let Some((_, node)) = leadership.remote_leader() else { return false };
        node.address.clone()
    };
    if core.inner.leader_silence.is_over_timeout() {
        return true;
    }
    let stream = core.inner.forwarder.stream_to(&core.inner.peers, leader, &address);
    let holds = stream.is_ok_and(|stream| stream.was_open() && stream.ended().now_or_never().is_none());
    !holds && is_refused(core, &address, ANSWER_PROBE_TIME).await
}

/// Whether a majority of the voters, including this member, has lost the leader. Asks at least once, and retries for
/// `time`.
async fn is_lost_by_majority(core: &Core, gone: NodeId, time: Duration) -> bool {
    let until = Instant::now() + time;
    loop {
        if ask_whether_lost(core, gone).await {
            return true;
        }
        if Instant::now() >= until {
            return false;
        }
        tokio::time::sleep(ASKING_PAUSE).await;
    }
}

/// Asks the other voters once, and returns as soon as a majority agrees.
async fn ask_whether_lost(core: &Core, gone: NodeId) -> bool {
    let (configs, nodes) = {
        let metrics = core.inner.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let nodes: BTreeMap<NodeId, MemberNode> = membership.nodes().map(|(id, node)| (*id, node.clone())).collect();
        (membership.get_joint_config().clone(), nodes)
    };
    let mut lost = BTreeSet::from([core.node_id()]);
    let others = nodes.iter().filter(|(id, _)| **id != gone && **id != core.node_id());
    let other_voters = others.filter(|(id, _)| configs.iter().any(|config| config.contains(id)));
    let mut answers: FuturesUnordered<_> = other_voters
        .map(|(id, node)| async move { (*id, reachability::has_lost(core, *id, node, gone, ANSWER_TIME).await) })
        .collect();
    while !is_majority(&configs, &lost) {
        match answers.next().await {
            Some((id, true)) => _ = lost.insert(id),
            Some((_, false)) => {}
            None => return false,
        }
    }
    true
}

/// Drops the dead leader's lease and starts an election in this member's turn.
async fn start_election(core: &Core, gone: NodeId) {
    let raft = &core.inner.raft;
    let vote = raft.server_metrics().borrow_watched().vote;
    if !vote.committed || vote.leader_id.node_id != gone {
        return;
    }
    let turn = {
        let leadership = core.inner.leadership.borrow();
        let voters = leadership.raft_members.iter().filter(|(id, member)| member.voter && **id != gone);
        let mut voters: Vec<NodeId> = voters.map(|(id, _)| *id).collect();
        voters.sort_by_key(|id| core.is_witness(*id));
        voters.iter().position(|id| *id == core.node_id())
    };
    // A learner waits for the others.
    let Some(turn) = turn.and_then(|turn| u32::try_from(turn).ok()) else { return };
    // A named successor would start an election at once. Naming the dead leader only ends the local lease.
    if raft.handle_transfer_leader(TransferLeaderRequest::new(vote, gone, None)).await.is_err() {
        return;
    }
    tokio::time::sleep(TURN * turn).await;
    for _ in 0..ASKED_MAX {
        if raft.trigger().elect(true).await.is_err() {
            return;
        }
        tokio::time::sleep(ASK_AGAIN).await;
    }
}

/// Retries the election while there is no leader, because votes were split or lost.
async fn retry_election(core: &Core, last_election: Instant) {
    let mut time = VOTE_TIME;
    loop {
        let part = f64::from(rand::random::<u8>()) / f64::from(u8::MAX);
        tokio::time::sleep(time.mul_f64(1.0 + part)).await;
        time *= 2;
        if last_election.elapsed() > CANDIDACY || core.inner.raft.trigger().elect(true).await.is_err() {
            return;
        }
        tracing::info!("no candidate has a majority yet, starting another election");
    }
}
