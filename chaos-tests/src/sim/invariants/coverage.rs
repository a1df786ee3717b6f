//! The coverage points that a batch of seeds must reach to pass. A run in which nothing happened proves nothing.

use crate::sim::plan::Workload;

/// Coverage is enforced for batches of at least this size.
pub const COVERING_SEEDS: u64 = 50;

const MUST_COVER: [&str; 38] = [
    "leader-in-minority",
    "partition",
    "one-way",
    "bridge",
    "majorities-ring",
    "flapping",
    "client-cut-off",
    "client-without-leader",
    "held-messages",
    "slow-links",
    "kill",
    "power-cut",
    "power-cut-of-all",
    "kill-of-all",
    "kill-of-majority",
    "rolling-restart",
    "levels-raised",
    "restored-from-backup",
    "slow-disk",
    "disk-eio",
    "disk-full",
    "snapshots-fail",
    "power-cut-at-a-call",
    "member-stopped-by-its-disk",
    "wall-clock-jump",
    "member-added",
    "member-removed",
    "removed-member-ended",
    "snapshots-installed",
    "struck-at-a-snapshot",
    "struck-at-a-vote",
    "leases-run-out",
    "session-lost",
    "late-writes-refused",
    "leadership-handed-over",
    "unknown-answers",
    "operations-in-order",
    "states-compared",
];

/// Coverage points that need workers and disks.
const DISKS_MUST_COVER: [&str; 48] = [
    "worker-kill",
    "storage-power-cut",
    "power-cut-of-everything",
    "worker-cut-off",
    "paused-worker",
    "worker-lost",
    "hung-storage",
    "hung-domain",
    "failing-storage",
    "full-storage",
    "attempt-failed",
    "struck-at-a-report",
    "late-reports-refused",
    "struck-at-a-checkpoint",
    "copies-resumed",
    "contents-compared",
    "hashes-compared",
    "domains-checked",
    "domain-audited",
    "leaves-measured",
    "qcow2-compared",
    "nfs-lost-replies",
    "nfs-late-calls",
    "garbage-collected",
    "deletions-judged",
    "pulled-between-workers",
    "storage-torn",
    "nfs-late-writes",
    "did-create",
    "did-copy",
    "did-clone",
    "did-flatten",
    "did-convert",
    "did-delete",
    "did-restore",
    "did-move",
    "did-rename",
    "did-grow",
    "did-snapshot",
    "did-merge",
    "did-merge-in-place",
    "did-revert",
    "did-accept",
    "refcounts-repaired",
    "adopted-after-restore",
    "aborts-asked-for",
    "jobs-paused",
    "limits-set",
];

/// Rare coverage points are enforced only for batches of at least this size.
const SELDOM_SEEDS: u64 = 400;
const SELDOM: [&str; 14] = [
    "client-without-leader",
    "kill-of-all",
    "kill-of-majority",
    "majorities-ring",
    "nfs-late-calls",
    "nfs-late-writes",
    "power-cut-at-a-call",
    "disk-eio",
    "disk-full",
    "snapshots-fail",
    "full-storage",
    "power-cut-of-all",
    "power-cut-of-everything",
    "struck-at-a-vote",
];

pub fn of(workload: Workload) -> Vec<&'static str> {
    let of_disks: &[&str] = if workload == Workload::Disks { &DISKS_MUST_COVER } else { &[] };
    MUST_COVER.iter().chain(of_disks).copied().collect()
}

/// Whether a batch of this size must reach this coverage point.
pub fn is_due(what: &str, seeds: u64) -> bool {
    seeds >= SELDOM_SEEDS || !SELDOM.contains(&what)
}
