//! Invariants of runs and their attachments.

use crate::shared_storage::lockspaces;
use crate::state::State;
use crate::tables::attachments::Access;
use std::collections::BTreeSet;

pub(super) fn check(state: &State, violations: &mut Vec<String>) {
    let mut expected = Vec::new();
    for run in state.runs.values() {
        let hosts: BTreeSet<_> = run.sides.iter().map(|side| side.worker).collect();
        if !(1..=2).contains(&run.sides.len()) || hosts.len() != run.sides.len() {
            violations.push(format!("run {} has {} sides on {} hosts", run.id, run.sides.len(), hosts.len()));
        }
        for side in &run.sides {
            expected.extend(run.disks.iter().map(|(disk, access)| (run.id, side.worker, *disk, *access)));
            if state.workers.get(&side.worker).is_none_or(|worker| worker.identity.boot_id != side.boot_id) {
                violations.push(format!("run {} has a side on a host that was removed or rebooted", run.id));
            }
            for disk in &side.leased {
                let domain = state.disks.get(disk).and_then(|disk| state.domain_of(disk));
                let has_lockspace =
                    domain.is_some_and(|at| at.state.is_hidden() || lockspaces::enabled(state, at.id).is_some());
                if run.disks.get(disk) != Some(&Access::Write) || !has_lockspace {
                    violations.push(format!("run {} cannot hold a lease for disk {disk}", run.id));
                }
            }
        }
    }
    let owned = state.attachments.values().filter_map(|at| Some((at.vm()?, at.worker, at.disk, at.access)));
    let mut found: Vec<_> = owned.collect();
    found.sort();
    expected.sort();
    if found != expected {
        violations.push("the attachments of runs do not match their sides and disks".to_owned());
    }
    for saved in state.saved_disks.values() {
        let is_written = state.attachments_of(saved.disk).any(|attachment| attachment.access == Access::Write);
        if is_written || !state.disks.contains(&saved.disk) {
            violations.push(format!("disk {} counts as saved, but it is written or deleted", saved.disk));
        }
    }
}
