//! Each voter regularly pings the other voters. Raft shows only that the leader reaches its followers, but they must
//! reach it to forward requests, and each other to replace it.

use crate::consensus::core::Core;
use crate::consensus::reachability;
use crate::consensus::reachability::Detail;
use futures_util::future::join_all;
use sdm_proto::wire::internal::v1::RaftStatus;
use sdm_raft_store::MemberNode;
use sdm_raft_store::NodeId;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;
use std::time::Duration;
use tokio::time::Instant;

/// A link is broken after this many consecutive pings without an answer.
const FAILURES_MIN: u32 = 2;

/// The timeout of the ping that confirms a broken link. Its caller waits for at least a second.
const CONFIRM_TIME: Duration = Duration::from_millis(250);

/// How often the disk is measured when nothing else syncs it.
const PROBE_EVERY: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
struct Link {
    failures: u32,
    /// From the last answer. A release before 0.5 sends none.
    status: Option<RaftStatus>,
}

/// The results of this voter's pings.
#[derive(Debug, Default)]
pub(crate) struct Links(Mutex<BTreeMap<NodeId, Link>>);

impl Links {
    fn links(&self) -> MutexGuard<'_, BTreeMap<NodeId, Link>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether a voter has stopped answering this one.
    pub fn is_broken(&self, id: NodeId) -> bool {
        self.links().get(&id).is_some_and(|link| link.failures >= FAILURES_MIN)
    }

    pub fn broken(&self) -> Vec<NodeId> {
        self.links().iter().filter(|(_, link)| link.failures >= FAILURES_MIN).map(|(id, _)| *id).collect()
    }

    /// What a voter last reported about itself.
    pub fn status_of(&self, id: NodeId) -> Option<RaftStatus> {
        self.links().get(&id)?.status.clone()
    }
}

/// Runs until the member closes.
pub(crate) async fn run(core: Core) {
    let measuring = async { tokio::join!(ping_voters(&core), probe_disk(&core)) };
    core.closing().run_until_cancelled(measuring).await;
}

async fn ping_voters(core: &Core) {
    let time = core.inner.ping_timeout;
    loop {
        let next = Instant::now() + time;
        let voters = other_voters(core);
        core.inner.links.links().retain(|id, _| voters.contains_key(id));
        join_all(voters.iter().map(|(id, node)| ping(core, *id, node, time))).await;
        tokio::time::sleep_until(next).await;
    }
}

async fn probe_disk(core: &Core) {
    loop {
        tokio::time::sleep(PROBE_EVERY).await;
        core.inner.sync_times.probe();
    }
}

/// Pings the voters of the broken links again, because one of them may have just started.
pub(crate) async fn confirm_broken(core: &Core) {
    let mut voters = other_voters(core);
    voters.retain(|id, _| core.inner.links.is_broken(*id));
    join_all(voters.iter().map(|(id, node)| ping(core, *id, node, CONFIRM_TIME))).await;
}

async fn ping(core: &Core, id: NodeId, node: &MemberNode, time: Duration) {
    let answer = reachability::ping(core, id, &node.address, Detail::Brief, time).await;
    let mut links = core.inner.links.links();
    let link = links.entry(id).or_default();
    match answer {
        Ok(answer) => *link = Link { failures: 0, status: answer.raft },
        Err(_) => link.failures = link.failures.saturating_add(1),
    }
}

/// Empty if this member does not vote.
fn other_voters(core: &Core) -> BTreeMap<NodeId, MemberNode> {
    let leadership = core.leadership().borrow().clone();
    let mut members = reachability::others(core);
    members.retain(|id, _| leadership.is_voter(*id) && leadership.is_voter(core.node_id()));
    members
}
