//! Changes the definitions and the firmware state of VMs, and keeps their versions for snapshots and replicas.

use crate::apply::ApplyContext;
use crate::apply::replicas;
use crate::plan::vm::definitions::revert_target;
use crate::runs;
use crate::runs::capture::captured_definition;
use crate::state::State;
use crate::state::definitions::put_definition;
use crate::state::definitions::remove_definition;
use crate::state::runs::end_save;
use crate::tables::definitions::DELETED_VMS_MAX;
use crate::tables::definitions::DefinedVm;
use crate::tables::definitions::DefinitionChange;
use crate::tables::definitions::Interruption;
use crate::tables::definitions::VmVersion;
use crate::tables::replicas::ReplicaChange;
use crate::tables::runs::BeginKind;
use crate::tables::runs::Uuid;
use crate::tables::txn::Phase;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::ids::WorkerId;
use sdm_proto::refusal::Refusal;
use sdm_proto::token::Token;
use sdm_proto::vm::Definition;
use sdm_proto::vm::Firmware;
use sdm_proto::vm::MachineLayout;
use std::collections::BTreeSet;

/// Commits the transaction of a change.
pub(in crate::apply) fn commit(
    state: &mut State,
    context: &mut ApplyContext,
    mut txn: Txn,
    vm: Uuid,
    requested: DefinitionChange,
) {
    if let DefinitionChange::Delete(disks) = &requested {
        for disk in disks {
            state.delete_disk(context, &mut txn, *disk);
        }
    }
    if let DefinitionChange::Restore { renames, .. } = &requested {
        end_save(state, vm);
        replicas::disks_replaced(state, renames);
        for (disk, name) in renames {
            state.change_disk(context, *disk, |row| row.rename(name.clone()));
        }
    }
    change(state, vm, requested);
    state.end(context, txn, Phase::Committed(Default::default()));
}

pub(in crate::apply) fn change(state: &mut State, vm: Uuid, change: DefinitionChange) {
    let Some(mut row) = state.definitions.get(&vm).cloned() else {
        if let DefinitionChange::Define { definition, firmware, .. } = change {
            state.meta.deleted_vms.retain(|deleted| *deleted != vm);
            put_definition(state, DefinedVm::new(*definition, firmware));
            replicas::vm_defined(state, vm);
        }
        return;
    };
    let old = row.definition.clone();
    match change {
        DefinitionChange::Define { definition, firmware, .. }
        | DefinitionChange::Restore { definition, firmware, .. } => {
            row.definition = Definition { layout: old.layout.clone(), ..*definition };
            if !firmware.0.is_empty() {
                // The new variables may be for another firmware.
                row.definition.layout.loader = None;
                row.firmware = firmware;
                row.is_firmware_outdated = false;
                row.firmware_host = None;
            }
        }
        DefinitionChange::Edit { definition, .. } => {
            row.definition = Definition { layout: old.layout.clone(), ..*definition }
        }
        DefinitionChange::Attach(drive) => {
            row.definition.drives.retain(|old| old.device != drive.device);
            row.definition.drives.push(drive);
        }
        DefinitionChange::Detach(disk) => {
            for drive in &mut row.definition.drives {
                if drive.disk == Some(disk) {
                    drive.disk = None;
                }
            }
            // A CD-ROM drive stays without its medium.
            row.definition.drives.retain(|drive| drive.disk.is_some() || drive.is_cdrom);
        }
        DefinitionChange::Rename(name) => {
            // libvirt names the file of the UEFI variables after the VM, so no host has the current file any more.
            if name != old.name {
                row.firmware_host = None;
            }
            row.definition.name = name;
        }
        DefinitionChange::Acknowledge => row.interruption = None,
        DefinitionChange::Undefine => return remove(state, &old),
        DefinitionChange::Delete(_) => {
            remember_deletion(state, &row);
            return remove(state, &old);
        }
    }
    if state.meta.feature_level >= LEVEL_10 {
        keep_old_definition(&mut row, old, state.runs.contains(&vm));
    }
    put_definition(state, row);
}

fn remove(state: &mut State, definition: &Definition) {
    let vm = definition.id;
    replicas::vm_removed(state, vm, &definition.name);
    remove_definition(state, vm);
    keep_versions(state, vm, &BTreeSet::new());
}

fn remember_deletion(state: &mut State, row: &DefinedVm) {
    let has_state = row.firmware.0.values().any(|part| !part.is_empty());
    if state.meta.feature_level < LEVEL_11 || !has_state {
        return;
    }
    let deleted = &mut state.meta.deleted_vms;
    if deleted.len() == DELETED_VMS_MAX {
        deleted.remove(0);
    }
    deleted.push(row.definition.id);
}

fn keep_old_definition(row: &mut DefinedVm, old: Definition, is_running: bool) {
    let is_replaced = old.xml != row.definition.xml;
    if is_replaced && is_running && row.started_with.is_none() {
        row.started_with = Some(old.clone());
    }
    if is_replaced || old.drives != row.definition.drives {
        row.previous = Some(old);
    }
}

/// Records that the VM runs. Only a start gives it the current definition.
pub(super) fn run_began(state: &mut State, vm: Uuid, kind: BeginKind) {
    // A file can start a VM with the UUID of a deleted one, whose files then are in use again.
    state.meta.deleted_vms.retain(|deleted| *deleted != vm);
    let Some(old) = state.definitions.get(&vm) else { return };
    let mut row = DefinedVm { interruption: None, ..old.clone() };
    if kind == BeginKind::Start {
        row.started_with = None;
    }
    if row != *old {
        put_definition(state, row);
    }
}

pub(super) fn record_layout(state: &mut State, vm: Uuid, running: &MachineLayout) {
    let Some(old) = state.definitions.get(&vm) else { return };
    let mut row = old.clone();
    row.definition.layout.update(running);
    if row != *old {
        put_definition(state, row);
    }
}

/// Records that the VM has died with this host, unless it runs on another one.
pub(super) fn host_fenced(state: &mut State, vm: Uuid, worker: WorkerId) {
    if state.meta.feature_level < LEVEL_10 || state.runs.contains(&vm) {
        return;
    }
    let Some(row) = state.definitions.get(&vm).cloned() else { return };
    let interruption = Some(Interruption { host: state.worker_label(worker), at_ms: state.meta.clock_ms });
    put_definition(state, DefinedVm { interruption, ..row });
}

/// Stores a host's report of a VM's firmware state.
///
/// Only the host on which the guest runs has its firmware state. A fenced host has no side any more.
pub(super) fn report_firmware(
    state: &mut State,
    worker: WorkerId,
    token: Token,
    firmware: &Firmware,
    fresh_parts: &[String],
    is_withheld: bool,
) -> Result<(), Refusal> {
    let Some((run, _)) = runs::runs_at(state, worker).find(|(_, side)| side.token == token) else { return Ok(()) };
    if run.worker() != worker {
        return runs::refuse_migrating(state, run);
    }
    if let Some(mut row) = state.definitions.get(&run.id).cloned() {
        for part in fresh_parts.iter().filter(|part| !row.firmware.0.contains_key(*part)) {
            record_absence(state, row.definition.id, part);
        }
        // A part that the host could not read keeps its last state.
        row.firmware.0.extend(firmware.0.clone());
        put_definition(state, DefinedVm { firmware_host: Some(worker), is_firmware_outdated: is_withheld, ..row });
    }
    Ok(())
}

/// Records that the VM had no such state at its earlier snapshots. Only its first start shows that no host had any.
fn record_absence(state: &mut State, vm: Uuid, part: &str) {
    for mut version in runs::versions_of(state, vm).cloned().collect::<Vec<_>>() {
        version.firmware.0.entry(part.to_owned()).or_default();
        state.vm_versions.put(version.key, version);
    }
}

/// Saves the VM with snapshots of these writable disks.
pub(in crate::apply) fn save_version(state: &mut State, vm: Uuid, key: (Uuid, TxnId), disks: &[DiskId]) {
    let Some(row) = state.definitions.get(&vm) else { return };
    let definition = if state.meta.feature_level >= LEVEL_11 {
        captured_definition(row, state.runs.get(&vm), disks)
    } else {
        row.definition.clone()
    };
    let firmware = row.firmware.clone();
    state.vm_versions.put(key, VmVersion { key, definition, firmware });
}

/// Removes the versions of a VM or a replica that are not in `kept`.
pub(in crate::apply) fn keep_versions(state: &mut State, owner: Uuid, kept: &BTreeSet<TxnId>) {
    let keys = runs::versions_of(state, owner).map(|version| version.key);
    for key in keys.filter(|(_, txn)| !kept.contains(txn)).collect::<Vec<_>>() {
        state.vm_versions.remove(&key);
    }
}

/// Makes the firmware state follow the snapshots of a VM's disks, in the entry that commits them.
pub(in crate::apply) fn txn_ended(state: &mut State, txn: &mut Txn) {
    if let Spec::Definition {
        change:
            DefinitionChange::Define { definition, firmware, .. } | DefinitionChange::Restore { definition, firmware, .. },
        ..
    } = &mut txn.spec
    {
        // Thousands of finished transactions are kept, and the history must have no secrets.
        definition.xml = Default::default();
        *firmware = Firmware::default();
    } else if let Spec::Definition { change: DefinitionChange::Edit { definition, .. }, .. } = &mut txn.spec {
        definition.xml = Default::default();
    } else if let Spec::Replica { change: ReplicaChange::PromoteVm(promoted), .. } = &mut txn.spec {
        promoted.definition.xml = Default::default();
        promoted.firmware = Firmware::default();
    }
    if !matches!(txn.phase, Phase::Committed(_)) {
        return;
    }
    if let Spec::SnapshotVm { vm, .. } | Spec::SnapshotDisks { vm: Some(vm), .. } = txn.spec {
        let disks = txn.live().map_or_else(|| runs::VmParts::of(state, vm).written_now(), |live| live.disks.clone());
        save_version(state, vm, (vm, txn.id), &disks);
        remove_unused_versions(state, vm);
    } else if let Spec::RevertVm { vm, disks, snapshots, .. } = &txn.spec {
        revert_firmware(state, *vm, disks, snapshots);
        remove_unused_versions(state, *vm);
    } else if let Spec::DeleteSnapshot { disk, .. } | Spec::RevertSnapshot { disk, .. } = txn.spec {
        let vms: Vec<Uuid> = runs::definitions_of(state, disk).map(|definition| definition.id).collect();
        for vm in vms {
            remove_unused_versions(state, vm);
        }
    }
}

/// Restores the firmware state that was saved with the snapshot of the VM's first disk, if there is one.
fn revert_firmware(state: &mut State, vm: Uuid, disks: &[DiskId], snapshots: &[VolumeId]) {
    let Some((_, volume)) = revert_target(state, disks, snapshots, 0) else { return };
    let Some(snapshot) = &volume.snapshot else { return };
    let Some(version) = state.vm_versions.get(&(vm, snapshot.txn)) else { return };
    let Some(mut row) = state.definitions.get(&vm).cloned() else { return };
    row.firmware.0.extend(version.firmware.0.clone());
    if let Some(loader) = &version.definition.layout.loader {
        row.definition.layout.loader = Some(loader.clone());
    }
    put_definition(state, DefinedVm { firmware_host: None, ..row });
}

/// Removes each version of a VM whose snapshot is on none of the VM's disks. From level 11 on, those include the disks
/// that the versions have.
fn remove_unused_versions(state: &mut State, vm: Uuid) {
    let mut disks: BTreeSet<DiskId> =
        state.definitions.get(&vm).iter().flat_map(|row| row.definition.disks()).collect();
    if state.meta.feature_level >= LEVEL_11 {
        disks.extend(runs::versions_of(state, vm).flat_map(|version| version.definition.writable_disks()));
    }
    let snapshots = disks.into_iter().flat_map(|disk| state.chain(disk)).filter_map(|volume| volume.snapshot.as_ref());
    let kept = snapshots.map(|snapshot| snapshot.txn).collect();
    keep_versions(state, vm, &kept);
}
