//! Pure functions that convert rows of the state to API messages. They omit secrets, except for the transfer ticket
//! that an import or export needs.
//!
//! - `attachment`, `disk`, `domain`, `event`, `garbage`, `lock`, `vm`, `volume`, `worker`: one kind of row each.
//! - `block`: the LUNs, volume slots and blocked space of block domains. `lun_faults`: the warnings of their probes.
//! - `replica`: a replica, with the ages and times that need the member's wall clock.
//! - `space`: a domain's size and free space.
//! - `leases`: sanlock's lockspaces and leases.
//! - `storage`: a domain's probe and mounts, and the warnings about them.
//! - `findings`: what a check has found in a disk's files.
//! - `health`: what is known about each object, and the findings about it.
//! - `later_changes`: what has happened to a disk since the backup of a restored cluster.
//! - `work`: transactions and their jobs.

mod attachment;
pub(crate) mod block;
mod disk;
mod domain;
mod event;
pub(crate) mod findings;
mod garbage;
pub(crate) mod health;
pub(crate) mod later_changes;
pub(crate) mod leases;
mod lock;
mod lun_faults;
mod replica;
pub(crate) mod space;
mod storage;
mod vm;
mod volume;
mod work;
mod worker;

pub(crate) use attachment::attachment;
pub(crate) use disk::disk;
pub(crate) use disk::disk_with;
pub(crate) use domain::domain;
pub(crate) use domain::state_name as domain_state;
pub(crate) use domain::why_unreachable as domain_unreachable_reason;
pub(crate) use event::event;
pub(crate) use garbage::blocked_by as garbage_blocker;
pub(crate) use garbage::collection_plan;
pub(crate) use garbage::garbage;
pub(crate) use garbage::state_name as garbage_state;
pub(crate) use lock::holder;
pub(crate) use lock::lock;
pub(crate) use lock::state_name as lock_state;
pub(crate) use replica::backup_policy;
pub(crate) use replica::earlier_vm_names;
pub(crate) use replica::local_seconds;
pub(crate) use replica::promoted_disks;
pub(crate) use replica::replica;
pub(crate) use replica::replica_ages;
pub(crate) use replica::replica_detail;
pub(crate) use replica::vm_name;
pub(crate) use space::space;
pub(crate) use storage::detach_warning;
pub(crate) use storage::storage;
pub(crate) use storage::unsafe_mounts;
pub(crate) use vm::WITHHELD_FIRMWARE;
pub(crate) use vm::any_vm;
pub(crate) use vm::vm_disk;
pub(crate) use vm::whole_vm;
pub(crate) use volume::USERS_SHOWN;
pub(crate) use volume::places;
pub(crate) use volume::snapshot;
pub(crate) use volume::snapshots;
pub(crate) use volume::volume;
pub(crate) use work::dry_run::dry_run;
pub(crate) use work::job::job;
pub(crate) use work::job::state_name as job_state;
pub(crate) use work::next_action::abort_deferral;
pub(crate) use work::next_action::next_action;
pub(crate) use work::next_action::next_commands;
pub(crate) use work::task::acting;
pub(crate) use work::task::task_preview;
pub(crate) use work::task::whole_progress;
pub(crate) use work::transaction::current_work;
pub(crate) use work::transaction::transaction;
pub(crate) use work::transaction::without_history;
pub(crate) use worker::state_name as worker_state;
pub(crate) use worker::worker;

use crate::present::health::Finding;
use crate::present::health::Health;
use crate::read_scope;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::location::Location;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::HealthCheck;
use sdm_state::State;

/// A warning or notice of `sdm status`.
pub(crate) fn check(code: impl Into<String>, severity: &str, message: String, hint: impl Into<String>) -> HealthCheck {
    HealthCheck { code: code.into(), severity: severity.to_owned(), message, hint: hint.into() }
}

pub(crate) fn warning(finding: Finding) -> HealthCheck {
    check(finding.code, "warn", finding.message, finding.hint)
}

/// Nothing is good in a stale read, because later readings may be missing from this member's state.
pub(crate) fn health(health: Health) -> v1::Health {
    let state = health.word().to_owned();
    match health {
        Health::Good { .. } if read_scope::is_stale() => self::health(Health::Unknown),
        Health::Good { evidence, at_unix_ms } => {
            let evidence = evidence.word().to_owned();
            v1::Health { state, evidence, checked_unix_ms: at_unix_ms.unwrap_or(0), ..Default::default() }
        }
        Health::Unknown => v1::Health { state, ..Default::default() },
        Health::Overdue(Finding { code, message, hint }) | Health::Bad(Finding { code, message, hint }) => {
            v1::Health { state, code: code.into(), message, hint, ..Default::default() }
        }
    }
}

/// A hash in hex; empty when there is none.
pub(crate) fn hex(hash: Option<[u8; 32]>) -> String {
    hash.map(|bytes| sdm_proto::human::hex(&bytes)).unwrap_or_default()
}

/// The wall-clock time at which `txn` created a row. A row from below feature level 8 has not `recorded` it.
fn created_unix_ms(state: &State, recorded: u64, txn: TxnId) -> u64 {
    if recorded > 0 { recorded } else { state.txns.get(&txn).map_or(0, |txn| txn.began_unix_ms) }
}

/// The domain's name, or its id if the catalog has no such domain.
fn domain_label(state: &State, id: DomainId) -> String {
    state.domains.get(&id).map_or_else(|| id.to_string(), |domain| domain.name.to_string())
}

/// The value of `Domain.type`.
fn domain_type(location: &Location) -> &'static str {
    match location {
        Location::File { .. } => "file",
        Location::Block { .. } => "block",
    }
}

/// Seconds until `at_ms`, rounded up and at least 1, because "in 0 s" reads as if it had already happened.
fn seconds_until(state: &State, at_ms: u64) -> u64 {
    at_ms.saturating_sub(state.meta.clock_ms).div_ceil(1000).max(1)
}

/// A count with its noun, such as "1 volume" or "2 volumes".
pub(crate) fn plural(count: impl ToString, noun: &str) -> String {
    let count = count.to_string();
    let suffix = if count == "1" { "" } else { "s" };
    format!("{count} {noun}{suffix}")
}
