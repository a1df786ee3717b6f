//! What this member reports in a ping about its role, its disk and the other members.

use super::STALLED_SYNC;
use super::replication;
use crate::consensus::core::Core;
use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver;
use sdm_proto::wire::internal::v1::PingResponse;
use sdm_proto::wire::internal::v1::RaftStatus;
use sdm_raft_store::LeaderId;
use std::time::Duration;

pub(crate) const LEADER: &str = "leader";

/// A leader without a quorum acknowledgement for this long is not reported as leader. This covers several heartbeats.
const QUORUM_ACK_TIMEOUT: Duration = Duration::from_secs(3);

/// This member's leadership, if a majority has acknowledged it recently.
fn followed_leadership(core: &Core) -> Option<LeaderId> {
    let leadership = core.leadership().borrow().clone();
    let own = leadership.own?;
    let is_alone = leadership.raft_members.values().filter(|member| member.voter).count() <= 1;
    let acked = core.raft().data_metrics().borrow_watched().last_quorum_acked;
    (is_alone || acked.is_some_and(|at| at.elapsed() < QUORUM_ACK_TIMEOUT)).then_some(own)
}

pub(crate) fn has_stalled(core: &Core) -> bool {
    core.inner.sync_times.unfinished() >= STALLED_SYNC
}

/// The answer to a brief ping.
pub(crate) fn brief(core: &Core) -> PingResponse {
    let leadership = followed_leadership(core);
    let role = if leadership.is_some() {
        LEADER
    } else if core.leadership().borrow().is_voter(core.node_id()) {
        "follower"
    } else {
        "learner"
    };
    let milliseconds = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    let raft = RaftStatus {
        sync_ms: milliseconds(core.inner.sync_times.recent()),
        unfinished_sync_ms: milliseconds(core.inner.sync_times.unfinished()),
        unreachable_voters: core.inner.links.broken(),
        is_witness: core.inner.is_witness,
        followers: leadership.map(|own| replication::followers(core, own)).unwrap_or_default(),
        confirmed_leader: core.leadership().borrow().leader.filter(|_| core.inner.last_read.is_confirmed()),
    };
    let term = core.leadership().borrow().term;
    PingResponse { role: role.to_owned(), term, raft: Some(raft), ..PingResponse::default() }
}
