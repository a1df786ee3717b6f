//! The metrics of this member's log, of its leader and of the other members.

use crate::consensus::core::Core;
use openraft::async_runtime::WatchReceiver;
use sdm_proto::wire::v1;
use sdm_server::metrics::Scrape;

pub(super) fn collect(scrape: &mut Scrape, core: &Core, status: &v1::GetStatusResponse) {
    let inner = &core.inner;
    let is_leader = status.has_quorum && inner.leadership.borrow().own.is_some();
    let applied = core.view().applied_index().unwrap_or_default();
    let log = inner.raft.data_metrics().borrow_watched().clone();
    let [last, committed, purged] =
        [log.last_log, log.cluster_committed, log.purged].map(|id| id.map_or(0, |id| id.index));
    let snapshot = inner.snapshots.current();
    let snapshot_index = snapshot.as_ref().and_then(|file| file.meta().last_log_id).map_or(0, |id| id.index);
    for (name, help, value) in [
        (
            "sdm_raft_has_leader",
            "Whether this member is up to date with a leader that has a quorum",
            status.has_quorum.into(),
        ),
        ("sdm_raft_is_leader", "Whether this member is the leader and has a quorum", is_leader.into()),
        ("sdm_raft_term", "The current term", status.term),
        ("sdm_raft_commit_index", "The last entry that is known to be committed", committed.max(applied)),
        ("sdm_raft_applied_index", "The last entry that this member has applied", applied),
        ("sdm_raft_log_entries", "The entries in this member's log", last.saturating_sub(purged)),
        ("sdm_raft_snapshot_index", "The last entry in the newest snapshot", snapshot_index),
        ("sdm_raft_snapshot_size_bytes", "The size of the newest snapshot", snapshot.map_or(0, |file| file.length())),
    ] {
        scrape.gauge(name, help, value);
    }
    inner.proposals.collect(scrape);
    let help = "The time to write and sync one batch of the log";
    scrape.histogram("sdm_wal_fsync_duration_seconds", help, &inner.log_syncs);
    let help = "The age of the oldest sync of the log that has not finished";
    scrape.gauge("sdm_wal_unfinished_fsync_seconds", help, inner.sync_times.unfinished().as_secs_f64());
    if let Some(failures) = status.tolerated_failures {
        scrape.gauge("sdm_raft_tolerated_failures", "How many more voters can fail", u64::from(failures));
    }

    let state = |member: &v1::Member| if member.reachable { "reachable" } else { "unreachable" };
    let members = status.members.iter().map(|member| ([&*member.role, state(member)], 1_u64));
    scrape.gauges("sdm_members", "Members, as this member sees them", ["role", "state"], members);
    // An announced member has no id, and has never run.
    let peers = || status.members.iter().filter(|member| member.id != 0 && member.id != core.node_id());
    let reachable = peers().map(|peer| ([&*peer.name], u64::from(peer.reachable)));
    scrape.gauges("sdm_raft_peer_reachable", "Whether another member answers this one", ["peer"], reachable);
    if status.has_quorum {
        let replicating = peers().map(|peer| ([&*peer.name], u64::from(peer.state == "ok")));
        let help = "Whether another member is reachable and durably acknowledges the leader's entries";
        scrape.gauges("sdm_raft_peer_replicating", help, ["peer"], replicating);
    }
    // The lag of an unreachable member is known only if the leader has replicated to it.
    let matched = log.replication.unwrap_or_default();
    let is_known =
        |peer: &&v1::Member| peer.reachable || peer.lag > 0 || matched.get(&peer.id).is_some_and(Option::is_some);
    let lags = peers().filter(is_known).map(|peer| ([&*peer.name], peer.lag));
    scrape.gauges("sdm_raft_peer_lag_entries", "Committed entries that another member lacks", ["peer"], lags);
}
