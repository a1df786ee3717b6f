//! Keeps the chains with which a VM has ended while an order had suspended it.
//!
//! Somebody may have resumed the guest between the pivot and the mark of a switch. Only libvirt's hook sees which chain the
//! guest then wrote, and the worker may be down.

use super::NoteKind;
use super::RunDir;
use crate::hypervisor::Vm;
use crate::hypervisor::VmDisk;
use std::io;
use uuid::Uuid;

/// The first call counts, because libvirt also calls `release` after a refused start, with the stored definition.
pub fn keep(run_dir: &dyn RunDir, vm: &Vm) -> io::Result<()> {
    if run_dir.note(NoteKind::Pause, vm.id)?.is_none() || run_dir.note(NoteKind::LastChains, vm.id)?.is_some() {
        return Ok(());
    }
    run_dir.write_note(NoteKind::LastChains, vm.id, &serde_json::to_vec(&vm.disks)?)
}

pub fn read(run_dir: &dyn RunDir, vm: Uuid) -> io::Result<Vec<VmDisk>> {
    match run_dir.note(NoteKind::LastChains, vm)? {
        Some(content) => Ok(serde_json::from_slice(&content)?),
        None => Ok(Vec::new()),
    }
}

/// Whether the worker has yet to mark the switches that these chains show.
pub fn are_pending(run_dir: &dyn RunDir, vm: Uuid) -> io::Result<bool> {
    Ok(run_dir.note(NoteKind::Pause, vm)?.is_some() && run_dir.note(NoteKind::LastChains, vm)?.is_some())
}
