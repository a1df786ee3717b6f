//! Describes the disks of a run that libvirt no longer shows. The guest has ejected such a disk, unless QEMU still has it
//! open.

use super::vm_word;
use crate::live::txn_of_disk;
use crate::state::State;
use crate::tables::catalog::Disk;
use crate::tables::runs::Run;
use crate::tables::runs::vm_label;
use sdm_proto::feature_level::LEVEL_12;
use sdm_proto::ids::DiskId;
use sdm_proto::token::Token;
use std::collections::BTreeMap;

/// The disks whose absence a worker reports, each with its attachment. A hot-plug attaches its disk before libvirt has it,
/// and the token keeps a late report from concerning the next hot-plug.
pub(super) fn expected(state: &State, run: &Run) -> BTreeMap<DiskId, Token> {
    let mut expected = BTreeMap::new();
    if state.meta.feature_level < LEVEL_12 || run.is_migrating() {
        return expected;
    }
    for &disk in run.disks.keys().filter(|disk| !run.missing_disks.contains(disk)) {
        let Some(attachment) = state.attachments_of(disk).find(|own| own.vm() == Some(run.id)) else { continue };
        if state.txns.get(&attachment.txn).is_none_or(|plug| plug.phase.is_final()) {
            expected.insert(disk, attachment.token);
        }
    }
    expected
}

/// The disks that the guest has ejected, and about which no operator has decided yet.
pub fn given_up<'s>(state: &'s State, run: &'s Run) -> impl Iterator<Item = &'s Disk> {
    run.missing_disks.iter().filter(|disk| !run.disks.contains_key(disk)).filter_map(|disk| state.disks.get(disk))
}

/// The message and the hint for each missing disk of the VM.
#[must_use]
pub fn warnings(state: &State, run: &Run) -> Vec<(String, String)> {
    let (label, vm) = (vm_label(&run.name), vm_word(state, run));
    let mut warnings = Vec::new();
    for Disk { name, .. } in given_up(state, run) {
        let message = format!("the guest of VM {label} has given up disk {name}, so that disk is detached");
        let hint =
            format!("to plug it in again: sdm vm attach {vm} {name}; if that is intended: sdm vm detach {vm} {name}");
        warnings.push((message, hint));
    }
    let hidden =
        run.missing_disks.iter().filter(|disk| run.disks.contains_key(disk) && txn_of_disk(state, **disk).is_none());
    for Disk { name, .. } in hidden.filter_map(|disk| state.disks.get(disk)) {
        let message = format!(
            "libvirt does not show disk {name} of VM {label}, but QEMU may still use it, so the VM cannot be snapshotted, \
             backed up or migrated"
        );
        let hint =
            format!("try: sdm vm detach {vm} {name}; if QEMU has the disk open, restart the VM: sdm vm stop {vm}");
        warnings.push((message, hint));
    }
    warnings
}
