//! What a restore of the cluster or of its storage has left for the operator.

use super::status_checks::push_checks;
use super::status_checks::push_warnings;
use crate::present::check;
use crate::present::later_changes;
use crate::present::plural;
use sdm_proto::human::bytes_text;
use sdm_proto::reason::Reason;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::runs::vm_label;
use sdm_state::tables::runs::Run;

pub(super) fn restore_checks(state: &State, checks: &mut Vec<v1::HealthCheck>) {
    let changes = state.disks_with_later_change();
    let all = changes.filter_map(|disk| Some(later_changes::describe(state, disk, disk.later_change.as_deref()?)));
    push_warnings(checks, Reason::ChangedSinceBackup, all.collect());
}

pub(super) fn restore_notices(state: &State) -> Vec<v1::HealthCheck> {
    // Until the release, the suspension is the finding.
    if state.is_suspended() {
        return Vec::new();
    }
    let mut notices: Vec<_> = waiting_space(state).into_iter().collect();
    push_checks(&mut notices, Reason::ChangedSinceBackup, "info", undefined_vms(state));
    notices
}

/// Such a VM may never have had a definition, so this is no warning.
fn undefined_vms(state: &State) -> Vec<(String, String)> {
    let later = state.runs.values().filter(|run| run.is_newer_than_backup && !state.definitions.contains(&run.id));
    let describe = |run: &Run| {
        let vm = vm_label(&run.name);
        let host = state.worker_label(run.worker());
        let message = format!("VM {vm} was started after the backup, and has no definition in the cluster");
        (message, format!("while it runs, define it on host {host}: virsh dumpxml {} | sdm vm define -", run.id))
    };
    later.map(describe).collect()
}

fn waiting_space(state: &State) -> Option<v1::HealthCheck> {
    // A disk that has left the trash since the backup has a warning of its own, and must not be offered here.
    let waiting = || state.garbage_in_doubt().filter(|row| !row.is_revived());
    let first = waiting().next()?;
    let count = plural(waiting().count(), "garbage item");
    let bytes = bytes_text(waiting().map(|row| row.bytes).fold(0, u64::saturating_add));
    let message = format!("{bytes} in {count} are held since a restore, because nothing proves that they are unneeded");
    let hint =
        format!("`sdm gc list` shows them, and `sdm gc show ID` each reason; to free one: sdm gc unhold {}", first.id);
    Some(check(Reason::GarbageHeld, "info", message, hint))
}
