//! The settings that operators can see and change: their keys, units and allowed values.
//!
//! `apply` refuses a change by this table, so a new key or range needs a feature level once its level is released.

use crate::tables::cluster::settings::Settings;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::values::Unit;
use std::ops::RangeInclusive;

const SECOND: u64 = 1_000;
const MINUTE: u64 = 60 * SECOND;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;

/// One field of [`Settings`], as operators see it.
#[derive(Debug)]
pub struct Setting {
    pub key: &'static str,
    pub meaning: &'static str,
    pub unit: Unit,
    /// `None` for a setting that cannot be changed safely.
    pub allowed: Option<RangeInclusive<u64>>,
    pub get: fn(&Settings) -> u64,
    /// Stores an allowed value.
    pub(crate) set: fn(&mut Settings, u64),
}

macro_rules! settings {
    ($($key:literal: $field:ident, $unit:ident, $allowed:expr, $meaning:literal;)*) => {
        /// All settings that operators see, sorted by key.
        #[allow(clippy::useless_conversion, clippy::unnecessary_fallible_conversions, reason = "the types differ")]
        pub static SETTINGS: &[Setting] = &[$(Setting {
            key: $key,
            meaning: $meaning,
            unit: Unit::$unit,
            allowed: $allowed,
            get: |settings| settings.$field.into(),
            set: |settings, value| settings.$field = value.try_into().unwrap_or(settings.$field),
        },)*];
    };
}

// The upper ends bound memory, snapshots and the work of one entry. The lower ends keep the cluster usable: there are
// more sessions than workers, a transaction is free to undo a change, and timeouts outlast an election and a lease.
// Events and results cannot be reduced, because watchers and retried requests rely on them.
settings! {
    "attachments_max": attachments_max, Count, Some(1..=1_000_000), "Attachments of disks to hosts";
    "attempts_max": attempts_max, Count, Some(2..=100), "Attempts of a step or job before its transaction aborts";
    "audit_interval": audit_interval_ms, Milliseconds, Some(0..=366 * DAY),
        "Time between scheduled audits of a domain; 0s disables them";
    "chain_max": chain_max, Count, Some(2..=32), "Volumes in a chain; longer chains are kept, but cannot grow or arrive with a domain";
    "commit_size_min": commit_bytes_min, Bytes, Some(0..=32 << 40),
        "Data from which a stopped disk's snapshot may be deleted by a commit instead of a copy";
    // A lower limit would abort moves and copies of existing disks, and a higher one exceeds what ext4 holds.
    "disk_size_max": disk_bytes_max, Bytes, None, "Virtual size of a disk";
    "disks_max": disks_max, Count, Some(1..=10_000_000), "Disks and templates";
    // One worker's probe results must fit in one message.
    "domains_max": domains_max, Count, None, "Storage domains";
    "events_max": events_max, Count, Some(8_192..=65_536), "Events that the replicated state keeps";
    "finished_txns_max": finished_txns_max, Count, Some(10_000..=100_000), "Remembered request results";
    "gc_plan_expiry": gc_plan_kept_ms, Milliseconds, Some(MINUTE..=DAY), "How long a collection plan can be applied";
    "gc_plan_rows_max": gc_plan_items_max, Count, Some(1..=1_000), "Rows in a collection plan";
    "gc_plans_max": gc_plans_max, Count, Some(1..=64), "Collection plans that are kept";
    "locks_max": locks_max, Count, Some(1_000..=1_000_000), "Lock sets, held or waiting";
    "lun_check_interval": lun_check_interval_ms, Milliseconds, Some(0..=DAY),
        "Time between the checks that notice a restored LUN; 0s disables them";
    "no_worker_timeout": unassigned_max_ms, Milliseconds, Some(MINUTE..=DAY),
        "How long a transaction waits for a worker";
    "open_txns_max": open_txns_max, Count, Some(1_000..=100_000), "Open transactions";
    "peer_timeout": peer_absence_max_ms, Milliseconds, Some(30 * SECOND..=HOUR),
        "How long an import or export waits for its client";
    "request_window": request_window_ms, Milliseconds, Some(HOUR..=30 * DAY), "How long a request id is remembered";
    "retention": retention_ms, Milliseconds, Some(0..=366 * DAY),
        "How long deleted disks stay in the trash, unless their domain sets it";
    "retry_delay_first": retry_first_ms, Milliseconds, Some(100..=HOUR), "Delay before the first retry; it then doubles";
    "retry_delay_max": retry_max_ms, Milliseconds, Some(SECOND..=HOUR), "Longest delay before a retry";
    // Workers ask for 10 s, which must stay allowed.
    "session_ttl_max": session_ttl_max_ms, Milliseconds, Some(10 * SECOND..=HOUR), "Longest lease of a new session";
    "session_ttl_min": session_ttl_min_ms, Milliseconds, Some(3 * SECOND..=10 * SECOND),
        "Shortest lease of a new session";
    "sessions_max": sessions_max, Count, Some(2_000..=100_000), "Sessions of workers and lock clients";
    "space_floor": space_floor_permille, Permille, Some(0..=500), "Share of a file domain that jobs leave free";
    "step_timeout": step_max_ms, Milliseconds, Some(MINUTE..=DAY), "How long a step or deletion runs before a retry";
    "thin_headroom": thin_headroom, Count, Some(1..=1_024), "Unwritten extents at which a thin disk in a block domain grows";
    "thin_reserve": thin_reserve, Count, Some(2..=8_192), "Extents with which a host grows thin disks without a member";
    "unreachable_timeout": unreachable_max_ms, Milliseconds, Some(30 * SECOND..=DAY),
        "How long an attempt waits for unreachable storage";
    // Each worker needs a session.
    "workers_max": workers_max, Count, None, "Workers, including lost ones";
}

impl Setting {
    /// Looks up a key.
    pub fn named(key: &str) -> Result<&'static Self, Refusal> {
        SETTINGS.iter().find(|setting| setting.key == key).ok_or_else(|| {
            let shown: String = key.chars().take(64).collect();
            Refusal::new(Class::NotFound, Reason::SettingNotFound, format!("there is no setting {shown:?}"))
                .hint("sdm settings list")
        })
    }

    #[must_use]
    pub fn default_value(&self) -> u64 {
        (self.get)(&Settings::default())
    }
}
