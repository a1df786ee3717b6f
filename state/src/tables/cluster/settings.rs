//! Limits and policies for `apply`. They are replicated, starting with the first entry, so that different builds decide
//! alike. The default of a new field must preserve the earlier behaviour.

use serde::Deserialize;
use serde::Serialize;

/// Limits and policies, each with its reason.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Settings {
    /// One entry moves the clock by this much at most, so a stopwatch that jumped (a suspended
    /// machine) cannot expire everything at once.
    pub clock_step_max_ms: u64,
    /// Shortest lease: below it an election alone would end every session.
    pub session_ttl_min_ms: u64,
    /// Longest lease: how long a dead client can hold a lock.
    pub session_ttl_max_ms: u64,
    /// Open sessions: bounds the leader's keepalive work.
    pub sessions_max: u64,
    /// Open transactions, waiting ones included: bounds every scan and the snapshot.
    pub open_txns_max: u64,
    /// Finished transactions that are kept.
    pub finished_txns_max: u64,
    /// How long a request id is remembered at most.
    pub request_window_ms: u64,
    /// Finished no-op transactions that are kept. They count separately so that a benchmark does not evict other
    /// results; repeating a pruned no-op is harmless.
    #[serde(skip_serializing_if = "is_finished_noops_default")]
    pub finished_noops_max: u64,
    /// Lock sets of all sessions.
    pub locks_max: u64,
    /// Resources in one lock set.
    pub lock_set_max: u64,
    /// Attempts of one step or job before the transaction aborts.
    pub attempts_max: u32,
    /// First retry delay; it doubles with each attempt.
    pub retry_first_ms: u64,
    /// Longest retry delay.
    pub retry_max_ms: u64,
    /// How long a transaction may be without a worker before it aborts.
    pub unassigned_max_ms: u64,
    /// How long an import or export waits for its client.
    pub peer_absence_max_ms: u64,
    /// How long an attempt may stay with a worker that reports its storage unreachable: a mount that hangs
    /// for good must not keep the transaction's locks.
    pub unreachable_max_ms: u64,
    /// Timeout for a step or a deletion. These touch only a few files, so a longer run is a hang that no probe detects
    /// (for example, on a path that is not a domain yet).
    pub step_max_ms: u64,
    /// Domains: one worker's probe results must fit in one message.
    pub domains_max: u64,
    /// Disks: bounds memory and snapshots.
    pub disks_max: u64,
    /// Workers, including lost ones. The worker lost longest is evicted first.
    pub workers_max: u64,
    /// Members, including non-voting ones.
    pub members_max: u64,
    /// Share of a file system that stays free, in thousandths.
    pub space_floor_permille: u64,
    /// Rows that one entry prunes or assigns at most; the rest come with the next Tick.
    pub work_per_entry: u64,
    /// How long a deleted disk could be restored.
    pub retention_ms: u64,
    /// Largest virtual size of a disk: what qcow2 and ext4 both hold.
    pub disk_bytes_max: u64,
    /// Events kept in one transaction's history.
    pub history_max: u64,
    /// Garbage collection plans that are kept; each takes up to a few hundred kilobytes.
    #[serde(skip_serializing_if = "is_gc_plans_max_default")]
    pub gc_plans_max: u64,
    /// Rows per plan, which one entry must process.
    #[serde(skip_serializing_if = "is_gc_plan_items_max_default")]
    pub gc_plan_items_max: u64,
    /// How long a plan can be applied.
    #[serde(skip_serializing_if = "is_gc_plan_kept_default")]
    pub gc_plan_kept_ms: u64,
    /// Time between two scheduled audits of a domain; 0 disables them. An audit lists the whole domain twice.
    #[serde(skip_serializing_if = "is_audit_interval_default")]
    pub audit_interval_ms: u64,
    /// Entries between state hash comparisons; 0 disables them. The default keeps hash reports at about a thousandth of
    /// all entries.
    #[serde(skip_serializing_if = "is_first_state_hash_every")]
    pub state_hash_every: u64,
    /// Attachments of disks to hosts: bounds memory and snapshots.
    #[serde(skip_serializing_if = "is_attachments_max_default")]
    pub attachments_max: u64,
    /// Disks, volumes and placements that are attached or detached at once. They must fit in one command and one entry.
    #[serde(skip_serializing_if = "is_domain_rows_max_default")]
    pub domain_rows_max: u64,
    /// Events that are kept: enough for a watcher to miss several minutes of a busy cluster, in a few megabytes.
    #[serde(skip_serializing_if = "is_events_max_default")]
    pub events_max: u64,
    /// Volumes in a disk's chain. Each costs the guest a lookup and QEMU an open file.
    #[serde(skip_serializing_if = "is_chain_max_default")]
    pub chain_max: u64,
    /// Interval for rechecking metadata that an abandoned attempt on a lost host may still overwrite.
    #[serde(skip_serializing_if = "is_late_writers_look_default")]
    pub late_writers_look_ms: u64,
    /// A thin volume is extended when fewer than this many of its extents are unwritten.
    #[serde(skip_serializing_if = "is_thin_headroom_default")]
    pub thin_headroom: u32,
    /// The extents that a host may give to thin volumes without a member, in each domain.
    #[serde(skip_serializing_if = "is_thin_reserve_default")]
    pub thin_reserve: u32,
    /// From level 10 on, a stopped disk's snapshot with this much data may be deleted by a commit. A smaller one is copied
    /// in a moment, and a copy needs no fencing. With 0, every deletion that can commit does so.
    #[serde(skip_serializing_if = "is_commit_bytes_min_default")]
    pub commit_bytes_min: u64,
    /// Time between two comparisons of a few records of each block domain with the state; 0 disables them.
    #[serde(skip_serializing_if = "is_lun_check_interval_default")]
    pub lun_check_interval_ms: u64,
}

const THIN_HEADROOM_DEFAULT: u32 = 8;
const THIN_RESERVE_DEFAULT: u32 = 128;

// The defaults are omitted, so that older states encode to the same bytes.
fn is_thin_headroom_default(value: &u32) -> bool {
    *value == THIN_HEADROOM_DEFAULT
}

fn is_thin_reserve_default(value: &u32) -> bool {
    *value == THIN_RESERVE_DEFAULT
}

const COMMIT_BYTES_MIN_DEFAULT: u64 = 32 << 20;

const LUN_CHECK_INTERVAL_MS_DEFAULT: u64 = 10_000;

/// The default is omitted, so that older states encode to the same bytes.
fn is_lun_check_interval_default(value: &u64) -> bool {
    *value == LUN_CHECK_INTERVAL_MS_DEFAULT
}

/// The default is omitted, so that older states encode to the same bytes.
fn is_commit_bytes_min_default(value: &u64) -> bool {
    *value == COMMIT_BYTES_MIN_DEFAULT
}

const LATE_WRITERS_LOOK_MS_DEFAULT: u64 = 10 * 60_000;

/// The default is omitted, so that older states encode to the same bytes.
fn is_late_writers_look_default(value: &u64) -> bool {
    *value == LATE_WRITERS_LOOK_MS_DEFAULT
}

const AUDIT_INTERVAL_MS_DEFAULT: u64 = 24 * 3_600_000;

/// The default is omitted, so that older states encode to the same bytes.
fn is_audit_interval_default(value: &u64) -> bool {
    *value == AUDIT_INTERVAL_MS_DEFAULT
}

const CHAIN_MAX_DEFAULT: u64 = 32;

/// The default is omitted, so that older states encode to the same bytes.
fn is_chain_max_default(value: &u64) -> bool {
    *value == CHAIN_MAX_DEFAULT
}

/// Clusters of the first release have no such setting, and get this one when their feature level is
/// raised: it never changes.
const STATE_HASH_EVERY: u64 = 4_096;

fn is_first_state_hash_every(every: &u64) -> bool {
    *every == STATE_HASH_EVERY
}

const ATTACHMENTS_MAX_DEFAULT: u64 = 100_000;

/// The default is omitted, so that older states encode to the same bytes.
fn is_attachments_max_default(value: &u64) -> bool {
    *value == ATTACHMENTS_MAX_DEFAULT
}

const DOMAIN_ROWS_MAX_DEFAULT: u64 = 600;

fn is_domain_rows_max_default(value: &u64) -> bool {
    *value == DOMAIN_ROWS_MAX_DEFAULT
}

const EVENTS_MAX_DEFAULT: u64 = 8_192;

/// The default is omitted, so that older states encode to the same bytes.
fn is_events_max_default(value: &u64) -> bool {
    *value == EVENTS_MAX_DEFAULT
}

const GC_PLANS_MAX_DEFAULT: u64 = 16;
const GC_PLAN_ITEMS_MAX_DEFAULT: u64 = 1_000;
const GC_PLAN_KEPT_MS_DEFAULT: u64 = 30 * 60_000;

// The plan defaults are omitted, so that older states encode to the same bytes.
fn is_gc_plans_max_default(value: &u64) -> bool {
    *value == GC_PLANS_MAX_DEFAULT
}

fn is_gc_plan_items_max_default(value: &u64) -> bool {
    *value == GC_PLAN_ITEMS_MAX_DEFAULT
}

fn is_gc_plan_kept_default(value: &u64) -> bool {
    *value == GC_PLAN_KEPT_MS_DEFAULT
}

const FINISHED_NOOPS_DEFAULT: u64 = 1_000;

/// The default is omitted, so that older states encode to the same bytes.
fn is_finished_noops_default(value: &u64) -> bool {
    *value == FINISHED_NOOPS_DEFAULT
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            clock_step_max_ms: 120_000,
            session_ttl_min_ms: 3_000,
            session_ttl_max_ms: 600_000,
            sessions_max: 10_000,
            open_txns_max: 10_000,
            finished_txns_max: 10_000,
            finished_noops_max: FINISHED_NOOPS_DEFAULT,
            request_window_ms: 24 * 3_600_000,
            locks_max: 100_000,
            lock_set_max: 64,
            attempts_max: 6,
            retry_first_ms: 1_000,
            retry_max_ms: 60_000,
            unassigned_max_ms: 600_000,
            peer_absence_max_ms: 60_000,
            unreachable_max_ms: 60_000,
            step_max_ms: 300_000,
            domains_max: 1_000,
            disks_max: 1_000_000,
            workers_max: 1_000,
            members_max: 64,
            space_floor_permille: sdm_proto::location::FLOOR_PERMILLE,
            work_per_entry: 256,
            retention_ms: 0,
            disk_bytes_max: 16 << 40,
            history_max: 64,
            gc_plans_max: GC_PLANS_MAX_DEFAULT,
            gc_plan_items_max: GC_PLAN_ITEMS_MAX_DEFAULT,
            gc_plan_kept_ms: GC_PLAN_KEPT_MS_DEFAULT,
            audit_interval_ms: AUDIT_INTERVAL_MS_DEFAULT,
            state_hash_every: STATE_HASH_EVERY,
            attachments_max: ATTACHMENTS_MAX_DEFAULT,
            domain_rows_max: DOMAIN_ROWS_MAX_DEFAULT,
            events_max: EVENTS_MAX_DEFAULT,
            chain_max: CHAIN_MAX_DEFAULT,
            late_writers_look_ms: LATE_WRITERS_LOOK_MS_DEFAULT,
            thin_headroom: THIN_HEADROOM_DEFAULT,
            thin_reserve: THIN_RESERVE_DEFAULT,
            commit_bytes_min: COMMIT_BYTES_MIN_DEFAULT,
            lun_check_interval_ms: LUN_CHECK_INTERVAL_MS_DEFAULT,
        }
    }
}
