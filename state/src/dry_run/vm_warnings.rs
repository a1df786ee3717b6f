//! The warnings of a dry run that changes a VM's definition.

use crate::plan::replicas;
use crate::runs;
use crate::runs::conflicts;
use crate::state::State;
use crate::tables::definitions::DefinitionChange;
use crate::tables::runs::Uuid;
use crate::tables::runs::vm_label;
use sdm_proto::vm::Definition;
use sdm_proto::vm::UEFI_PART;
use sdm_vm_xml as xml;

pub(crate) fn of_change(state: &State, vm: Uuid, change: &DefinitionChange) -> Vec<String> {
    let mut warnings = Vec::new();
    match change {
        DefinitionChange::Define { definition, firmware, .. } => {
            if firmware.0.is_empty() {
                warnings.extend(unknown_tpm(state, definition));
                warnings.extend(state_of_deleted_vm(state, vm));
            } else {
                warnings.extend(lost_firmware(state, vm, "the VM loses its"));
            }
            warnings.extend(of_definition(state, definition));
        }
        DefinitionChange::Edit { definition, .. } => {
            warnings.extend(removed_interfaces(state, definition));
            warnings.extend(of_definition(state, definition));
        }
        DefinitionChange::Restore { .. } => warnings.extend(lost_firmware(state, vm, "the VM loses its present")),
        DefinitionChange::Undefine => warnings.extend(lost_firmware(state, vm, "the VM and its snapshots lose their")),
        DefinitionChange::Delete(disks) => {
            warnings.extend(lost_firmware(state, vm, "the VM and its snapshots lose their"));
            for &disk in disks {
                let name = runs::disk_name_or_id(state, disk);
                let own = [state.deletion_warnings(disk), replicas::source_warnings(state, disk)].concat();
                warnings.extend(own.iter().map(|warning| format!("{name}: {warning}")));
            }
        }
        DefinitionChange::Rename(name) => warnings.extend(unknown_variables(state, vm, name)),
        DefinitionChange::Attach(_) | DefinitionChange::Detach(_) | DefinitionChange::Acknowledge => {}
    }
    warnings
}

fn lost_firmware(state: &State, vm: Uuid, introduction: &str) -> Option<String> {
    let has_state = state.definitions.get(&vm)?.firmware.0.values().any(|part| !part.is_empty());
    has_state.then(|| format!("{introduction} UEFI variables and TPM state, with any key to its disks"))
}

fn unknown_tpm(state: &State, definition: &Definition) -> Option<String> {
    let is_known = state.definitions.contains(&definition.id) || state.runs.contains(&definition.id);
    let has_tpm =
        conflicts::firmware_files(definition).iter().any(|file| file.part != UEFI_PART && file.path.is_some());
    let warning = "the cluster has no state of this VM's TPM; if the VM has run before, start it on that host first, \
                   because a start elsewhere replaces the TPM and backups lack it; define a new VM with --reset-firmware";
    (has_tpm && !is_known).then(|| warning.to_owned())
}

/// A reset is no default, because the files may belong to the original of an adopted VM.
fn state_of_deleted_vm(state: &State, vm: Uuid) -> Option<String> {
    let warning = "a deleted VM had this UUID, and hosts may still have its firmware state; if this is another VM, \
                   define it with --reset-firmware";
    state.meta.deleted_vms.contains(&vm).then(|| warning.to_owned())
}

fn unknown_variables(state: &State, vm: Uuid, name: &str) -> Option<String> {
    let row = state.definitions.get(&vm).filter(|row| !row.firmware.0.contains_key(UEFI_PART))?;
    let path = |definition| conflicts::firmware_files(definition).into_iter().find(|file| file.part == UEFI_PART)?.path;
    let renamed = Definition { name: name.to_owned(), ..row.definition.clone() };
    let old = path(&row.definition)?;
    let new = path(&renamed)?;
    (old != new).then(|| {
        format!(
            "the cluster has no UEFI variables of this VM; if it has run before, rename {} to {} on that host",
            old.display(),
            new.display()
        )
    })
}

fn removed_interfaces(state: &State, definition: &Definition) -> Vec<String> {
    let Some(old) = state.definitions.get(&definition.id) else { return Vec::new() };
    let [old, new] = [&old.definition, definition].map(|definition| xml::mac_addresses(&definition.xml));
    old.difference(&new).map(|mac| format!("the VM no longer has an interface with the MAC address {mac}")).collect()
}

fn of_definition(state: &State, definition: &Definition) -> Vec<String> {
    let mut warnings = Vec::new();
    let old_disks = state.definitions.get(&definition.id).into_iter().flat_map(|row| row.definition.disks());
    for disk in old_disks.filter(|disk| definition.drive_of(*disk).is_none()) {
        let name = runs::disk_name_or_id(state, disk);
        warnings.push(format!("the new definition lacks disk {name}, which the VM had; the disk is not deleted"));
    }
    let is_new = !state.definitions.contains(&definition.id) && !state.runs.contains(&definition.id);
    if is_new && let Some(replica) = state.replicas.values().find(|replica| replica.vm == Some(definition.id)) {
        warnings.push(format!(
            "replica {} continues with this VM, and expires the points of the earlier VM with this UUID; if this is \
             another VM, undefine it and give it a <uuid> of its own",
            replica.name
        ));
    }
    for (address, other) in conflicts::shared_addresses(state, definition) {
        let other = vm_label(&other.name);
        warnings.push(format!(
            "VM {other} also has the MAC address {address}; do not run both on one network, or remove the <mac> element"
        ));
    }
    for conflicts::SharedFile { part, path, other } in conflicts::shared_files(state, definition) {
        let other = vm_label(&other.name);
        warnings.push(format!("VM {other} also keeps its {part} state in {}; remove that path", path.display()));
    }
    warnings
}
