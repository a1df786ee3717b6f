//! The status warnings about replicas, and the notice about VMs without a backup.

use super::status_checks::push_checks;
use super::status_checks::push_findings;
use crate::present;
use crate::present::check;
use crate::present::health::replicas;
use sdm_proto::ovirt::Uuid;
use sdm_proto::reason::Reason;
use sdm_proto::runtime::unix_ms;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::replicas::lost_writes;
use sdm_state::replicas::vm_backups::Backup;
use sdm_state::replicas::vm_backups::vm_backup;
use sdm_state::runs::vm_label;
use std::collections::BTreeMap;

/// How many VMs the notice names.
const NAMED_MAX: usize = 5;

pub(super) fn replica_checks(state: &State, checks: &mut Vec<v1::HealthCheck>) {
    push_checks(checks, Reason::WritesLost, "error", lost_writes::errors(state));
    push_findings(checks, state.replicas.values().flat_map(|replica| replicas::findings(state, replica)));
    push_findings(checks, replicas::policy_findings(state));
}

/// Not every VM needs a backup, so this is a notice.
pub(super) fn backup_notice(state: &State) -> Option<v1::HealthCheck> {
    let defined = state.definitions.iter().map(|(id, row)| (*id, &row.definition.name));
    let vms: BTreeMap<_, _> = defined.chain(state.runs.values().map(|run| (run.id, &run.name))).collect();
    let lacks_backup = |id: Uuid| {
        let is_backed_up = matches!(vm_backup(state, id, unix_ms()), None | Some(Backup::Complete { .. }));
        !is_backed_up && !state.meta.backups.excluded_vms.contains(&id)
    };
    let mut names: Vec<String> =
        vms.into_iter().filter(|(id, _)| lacks_backup(*id)).map(|(_, name)| vm_label(name).to_string()).collect();
    if names.is_empty() {
        return None;
    }
    names.sort();
    let count = present::plural(names.len(), "VM");
    let more = if names.len() > NAMED_MAX { " and others" } else { "" };
    names.truncate(NAMED_MAX);
    let message = format!("{count} without a complete backup: {}{more}", names.join(", "));
    let hint = match state.meta.backups.policy {
        Some(_) => "sdm vm list --no-backup; for a point now: sdm vm backup VM",
        None => "sdm vm list --no-backup; for nightly backups: sdm vm backup --all --to DOMAIN --at 02:00",
    };
    Some(check(Reason::VmsWithoutBackup, "info", message, hint.to_owned()))
}
