//! Transfers leadership to a chosen successor, so that the cluster does not wait for an election timeout.

use crate::consensus::core::Core;
use crate::consensus::health::STALLED_SYNC;
use crate::consensus::health::replication;
use openraft::Instant;
use openraft::async_runtime::WatchReceiver;
use sdm_raft_store::NodeId;
use std::collections::BTreeSet;
use std::time::Duration;

/// How long handing over may take: one vote round and a heartbeat.
const HAND_OVER_TIME: Duration = Duration::from_secs(2);

/// The syncs that a successor may need before it asks for votes: one under way, and two for its own vote, with a margin.
const CANDIDATE_SYNCS: u32 = 4;

/// A successor must have answered a heartbeat within this time.
const HEARD_WITHIN: Duration = Duration::from_secs(1);

/// The largest lag of a successor. A busy cluster always has this many entries in flight, and they arrive within a
/// fraction of an election timeout. Writes stop until the successor has them.
pub(super) const LAG_ENTRIES_MAX: u64 = 1_000;

/// The recently heard voter with the longest log, if this member is the leader. A witness is the last choice. `None` if
/// all are far behind or have stalled.
pub(crate) fn successor(core: &Core) -> Option<NodeId> {
    let own = core.leadership().borrow().own?;
    let followers = replication::followers(core, own);
    let replicates = |id: NodeId| followers.iter().any(|follower| follower.node_id == id && follower.replicates);
    let metrics = core.raft().metrics();
    let metrics = metrics.borrow_watched();
    let voters: BTreeSet<NodeId> = metrics.membership_config.membership().voter_ids().collect();
    let heard = |id: &NodeId| {
        let acked = metrics.heartbeat.as_ref().and_then(|all| all.get(id)?.as_ref());
        acked.is_some_and(|at| at.elapsed() < HEARD_WITHIN)
    };
    let fit =
        metrics.replication.iter().flatten().filter(|(id, _)| **id != metrics.id && voters.contains(id) && heard(id));
    let last = metrics.last_log_index.unwrap_or_default();
    let fit = fit.filter(|(_, matched)| matched.is_some_and(|at| at.index + LAG_ENTRIES_MAX >= last));
    let fit = fit.filter(|(id, _)| replicates(**id) && !has_stalled(core, **id));
    fit.max_by_key(|(id, matched)| (!core.is_witness(**id), matched.map(|at| at.index))).map(|(id, _)| *id)
}

fn has_stalled(core: &Core, id: NodeId) -> bool {
    let status = core.inner.links.status_of(id).unwrap_or_default();
    Duration::from_millis(status.unfinished_sync_ms) >= STALLED_SYNC
}

/// Transfers leadership to `to`, and returns whether it succeeded. `to` must not be far behind, because a transfer
/// cannot be cancelled: this leader stops writes and heartbeats, so if the successor does not start an election in
/// time, the cluster waits for an election timeout.
pub(crate) async fn transfer(core: &Core, to: NodeId) -> bool {
    tracing::info!(successor = to, "transferring leadership");
    let mut leadership = core.leadership().clone();
    hold_own_election(core, to);
    if core.raft().trigger().transfer_leader(to).await.is_err() {
        return false;
    }
    let over = leadership.wait_for(|now| now.own.is_none() && now.leader == Some(to));
    let handed = matches!(tokio::time::timeout(HAND_OVER_TIME, over).await, Ok(Ok(_)));
    tracing::info!(successor = to, handed, "the leadership transfer ended");
    handed
}

/// openraft lets this leader campaign again after an election timeout. A successor with a slow disk needs longer, and
/// would lose to it each time.
fn hold_own_election(core: &Core, to: NodeId) {
    let sync_ms = core.inner.links.status_of(to).map_or(0, |status| status.sync_ms);
    let time = CANDIDATE_SYNCS * Duration::from_millis(sync_ms).min(STALLED_SYNC);
    let raft = core.raft().clone();
    let mut leadership = core.leadership().clone();
    raft.runtime_config().elect(false);
    // A task of its own, because the caller may be cancelled.
    tokio::spawn(async move {
        _ = tokio::time::timeout(time, leadership.wait_for(|now| now.own.is_none())).await;
        raft.runtime_config().elect(true);
    });
}
