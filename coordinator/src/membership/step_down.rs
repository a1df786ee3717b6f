//! Watches this member while it leads, and hands the leadership over if another member would serve better. Raft keeps a
//! leader for as long as its heartbeats arrive, even if no other member can reach it or its disk has stalled.

use super::transfer_leader;
use crate::consensus::core::Core;
use crate::consensus::health::own_status;
use crate::consensus::health::replication;
use crate::consensus::leadership::is_majority;
use openraft::async_runtime::WatchReceiver;
use sdm_raft_store::LeaderId;
use sdm_raft_store::NodeId;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;

/// The checks within one ping timeout.
const CHECKS_PER_PING: u32 = 2;

/// A cause must last for this many checks. Followers need one ping to notice that a restarted member is back.
const CHECKS_MIN: u32 = 2 * CHECKS_PER_PING;

/// The least time between two transfers, because each try stops all writes for a moment.
const RETRY_PAUSE: Duration = Duration::from_secs(10);

/// A member whose sync has been running for this long may be on the same stalled storage as the leader.
const UNFINISHED_MS_MAX: u64 = 1_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    Unreachable,
    StalledDisk,
    Witness,
}

/// Runs until the member closes.
pub(crate) async fn run(core: Core) {
    let mut leadership = core.leadership().clone();
    let watching = async {
        let mut next_try = Instant::now();
        loop {
            let own = leadership.borrow_and_update().own;
            let leading = async {
                match own {
                    Some(own) => {
                        _ = tokio::join!(record_log_ends(&core), step_down_when_needed(&core, own, &mut next_try))
                    }
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = leading => {}
                changed = leadership.wait_for(|now| now.own != own) => if changed.is_err() { return },
            }
            core.inner.log_ends.clear();
        }
    };
    core.closing().run_until_cancelled(watching).await;
}

async fn record_log_ends(core: &Core) {
    loop {
        let end = core.raft().data_metrics().borrow_watched().last_log.map_or(0, |id| id.index);
        core.inner.log_ends.record(Instant::now(), end);
        tokio::time::sleep(core.inner.ping_timeout / CHECKS_PER_PING).await;
    }
}

async fn step_down_when_needed(core: &Core, own: LeaderId, next_try: &mut Instant) {
    let mut checks = 0;
    loop {
        tokio::time::sleep(core.inner.ping_timeout / CHECKS_PER_PING).await;
        let Some(cause) = cause(core, own) else {
            checks = 0;
            continue;
        };
        checks += 1;
        let is_confirmed = cause != Cause::Unreachable || checks >= CHECKS_MIN;
        if !is_confirmed || Instant::now() < *next_try {
            continue;
        }
        let Some(successor) = successor(core, own, cause) else { continue };
        let why = match cause {
            Cause::Unreachable => "a majority of the voters cannot connect to it",
            Cause::StalledDisk => "a sync of its disk does not finish",
            Cause::Witness => "it is a witness",
        };
        tracing::warn!(event = "leader_stepped_down", "this member hands over the leadership, because {why}");
        *next_try = Instant::now() + RETRY_PAUSE;
        transfer_leader::transfer(core, successor).await;
    }
}

fn cause(core: &Core, own: LeaderId) -> Option<Cause> {
    let voters = core.leadership().borrow().voters.clone();
    if is_majority(&voters, &core.inner.peers.acknowledgements().cut_off_from(own)) {
        Some(Cause::Unreachable)
    } else if own_status::has_stalled(core) {
        Some(Cause::StalledDisk)
    } else {
        core.inner.is_witness.then_some(Cause::Witness)
    }
}

/// A successor with which the cluster would work better than now.
fn successor(core: &Core, own: LeaderId, cause: Cause) -> Option<NodeId> {
    let successor = transfer_leader::successor(core)?;
    let is_better = match cause {
        Cause::Unreachable => true,
        // The successor needs durable votes, and this member can give none.
        Cause::StalledDisk => {
            let voters = core.leadership().borrow().voters.clone();
            let writing = writing_followers(core, own);
            writing.contains(&successor) && is_majority(&voters, &writing)
        }
        Cause::Witness => !core.is_witness(successor) && writing_followers(core, own).contains(&successor),
    };
    is_better.then_some(successor)
}

fn writing_followers(core: &Core, own: LeaderId) -> BTreeSet<NodeId> {
    let mut writing = BTreeSet::new();
    for follower in replication::followers(core, own) {
        let status = core.inner.links.status_of(follower.node_id).unwrap_or_default();
        if follower.replicates && status.unfinished_sync_ms < UNFINISHED_MS_MAX {
            writing.insert(follower.node_id);
        }
    }
    writing
}
