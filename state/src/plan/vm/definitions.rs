//! Plans changes of a VM's definition, and the snapshot and the revert of a stopped VM.

use crate::plan::Plan;
use crate::plan::conditions;
use crate::plan::disk::snapshots::own_locks;
use crate::plan::disk_name;
use crate::plan::plan;
use crate::plan::plan_deletion;
use crate::plan::replicas;
use crate::plan::vm::changes as vms;
use crate::runs;
use crate::state::State;
use crate::tables::attachments::Access;
use crate::tables::catalog::Disk;
use crate::tables::catalog::Volume;
use crate::tables::definitions::DEFINITIONS_MAX;
use crate::tables::definitions::DefinitionChange;
use crate::tables::locks::Mode;
use crate::tables::runs::VM_NAME_BYTES_MAX;
use crate::tables::runs::vm_label;
use crate::tables::txn::Spec;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::VolumeId;
use sdm_proto::limits::RUN_DISKS_MAX;
use sdm_proto::names::Name;
use sdm_proto::ovirt::Uuid;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::vm::Definition;
use sdm_proto::vm::Drive;

fn invalid(message: String, hint: impl Into<String>) -> Refusal {
    Refusal::new(Class::Invalid, Reason::BadVmDefinition, message).hint(hint.into())
}

/// A plan that locks the VM. The lock also delays a start of the VM.
fn plan_of(state: &State, definition: &Definition, summary: String) -> Plan {
    let object = format!("vm/{}", runs::definition_word(state, definition));
    plan(vec![(runs::disks_lock(definition.id), Mode::Exclusive)], summary, &[object])
}

pub(in crate::plan) fn plan_change(state: &State, vm: Uuid, change: &DefinitionChange) -> Result<Plan, Refusal> {
    let definition =
        if let DefinitionChange::Define { definition, .. } | DefinitionChange::Restore { definition, .. } = change {
            definition
        } else {
            runs::known_definition(state, vm)?
        };
    let summary = match change {
        DefinitionChange::Define { firmware, only_new, .. } => {
            let replaces_firmware = !firmware.0.is_empty();
            check_define(state, vm, definition, replaces_firmware, *only_new)?
        }
        DefinitionChange::Undefine => {
            refuse_running(state, vm, "undefine")?;
            format!("undefine VM {}{}", vm_label(&definition.name), disk_list(state, ", and keep", definition.disks()))
        }
        DefinitionChange::Attach(drive) => check_attach(state, definition, drive)?,
        DefinitionChange::Detach(id) => check_detach(state, definition, *id)?,
        DefinitionChange::Edit { definition: edited, version } => {
            check_version(state, definition, version)?;
            check_define(state, vm, edited, false, false)?
        }
        DefinitionChange::Rename(name) => check_rename(state, definition, name)?,
        DefinitionChange::Delete(disks) => return plan_delete(state, definition, disks),
        DefinitionChange::Acknowledge => check_acknowledge(state, definition)?,
        DefinitionChange::Restore { renames, .. } => return plan_restore(state, definition, renames),
    };
    Ok(plan_of(state, definition, summary))
}

/// The names of the disks after an introduction, or nothing if there are none.
fn disk_list(state: &State, introduction: &str, disks: impl Iterator<Item = DiskId>) -> String {
    let names: Vec<String> = disks.map(|disk| runs::disk_name_or_id(state, disk)).collect();
    match names.len() {
        0 => String::new(),
        1 => format!("{introduction} disk {}", names[0]),
        _ => format!("{introduction} disks {}", names.join(", ")),
    }
}

fn check_acknowledge(state: &State, definition: &Definition) -> Result<String, Refusal> {
    // The warning about a VM on a lost host is still to come.
    if state.runs.get(&definition.id).is_some_and(|run| runs::lost_hint(state, run).is_some()) {
        refuse_running(state, definition.id, "acknowledge the end of")?;
    }
    let name = vm_label(&definition.name);
    Ok(match state.definitions.get(&definition.id).and_then(|row| row.interruption.as_ref()) {
        Some(interruption) => format!("acknowledge that VM {name} died with host {}", interruption.host),
        None => format!("change nothing, because VM {name} has no warning to acknowledge"),
    })
}

fn plan_delete(state: &State, definition: &Definition, disks: &[DiskId]) -> Result<Plan, Refusal> {
    refuse_running(state, definition.id, "delete")?;
    let deleted = disk_list(state, " with", disks.iter().copied());
    let kept = disk_list(state, ", and keep", definition.disks().filter(|disk| !disks.contains(disk)));
    let summary = format!("delete VM {}{deleted}{kept}", vm_label(&definition.name));
    let Plan { locks, summary, mut objects } = plan_of(state, definition, summary);
    let mut locks = Vec::from_iter(locks);
    for &disk in disks {
        // A disk that was detached during the wait for the locks must stay.
        check_detach(state, definition, disk)?;
        conditions::check_request(state, &Spec::DeleteDisk { disk })?;
        let own = plan_deletion(state, disk, Some(definition.id))?;
        locks.extend(own.locks);
        objects.extend(own.objects);
    }
    Ok(plan(locks, summary, &objects))
}

fn plan_restore(state: &State, definition: &Definition, renames: &[(DiskId, Name)]) -> Result<Plan, Refusal> {
    runs::known_definition(state, definition.id)?;
    check_define(state, definition.id, definition, true, false)?;
    let summary = format!("give VM {} its restored disks and definition", vm_label(&definition.name));
    let Plan { locks, summary, mut objects } = plan_of(state, definition, summary);
    let mut locks = Vec::from_iter(locks);
    for (position, (id, name)) in renames.iter().enumerate() {
        let (disk, domain) = state.known_disk(*id)?;
        let earlier = &renames[..position];
        let is_vacated = state.disk_named(name).is_some_and(|holder| earlier.iter().any(|(id, _)| *id == holder.id));
        if !is_vacated {
            state.refuse_taken_name(name)?;
        }
        if earlier.iter().any(|(_, given)| given == name) {
            return Err(invalid(format!("two disks would be named {name}"), format!("sdm disk rename {name} NAME")));
        }
        locks.extend(own_locks(disk, domain));
        locks.extend([disk_name(&disk.name), disk_name(name)]);
        objects.push(format!("disk/{name}"));
    }
    Ok(plan(locks, summary, &objects))
}

/// Checks a VM before it can be defined. `is_new_disk` selects the disks that do not exist or cannot be written yet.
pub(crate) fn check_new_vm(
    state: &State,
    definition: &Definition,
    only_new: bool,
    is_new_disk: impl Fn(DiskId) -> bool,
) -> Result<(), Refusal> {
    check_name(state, definition.id, &definition.name, only_new)?;
    let mut others = definition.drives.clone();
    others.retain(|drive| !drive.disk.is_some_and(&is_new_disk));
    check_drives(state, definition, &others, definition.drives.len())
}

/// Checks that the definition is still the one that an edit has read.
///
/// # Errors
/// DEFINITION_CHANGED.
pub fn check_version(state: &State, definition: &Definition, version: &str) -> Result<(), Refusal> {
    if state.definitions.get(&definition.id).is_some_and(|row| row.version() == version) {
        return Ok(());
    }
    let message = format!("the definition of VM {} has changed since it was read", vm_label(&definition.name));
    let hint = format!("edit the current one: sdm vm edit {}", runs::definition_word(state, definition));
    Err(Refusal::new(Class::Conflict, Reason::DefinitionChanged, message).hint(hint))
}

/// Checks the new name, and returns the plan's summary.
///
/// # Errors
/// VM_RUNNING, BAD_VM_DEFINITION or VM_EXISTS.
pub fn check_rename(state: &State, definition: &Definition, name: &str) -> Result<String, Refusal> {
    refuse_running(state, definition.id, "rename")?;
    // No XML parser has seen this name, and XML cannot have every character.
    let is_forbidden = |letter: char| letter.is_control() || matches!(letter, '/' | '\u{fffe}' | '\u{ffff}');
    if name.trim().is_empty() || name.len() > VM_NAME_BYTES_MAX || name.contains(is_forbidden) {
        let message = format!("a VM's name has 1 to {VM_NAME_BYTES_MAX} bytes, and no slash or control character");
        return Err(invalid(message, "choose another name"));
    }
    let is_defined = runs::definition_named(state, name).is_some_and(|other| other.id != definition.id);
    if is_defined || runs::runs_named(state, name).next().is_some() {
        let message = format!("another VM is named {}", vm_label(name));
        return Err(Refusal::new(Class::Conflict, Reason::VmExists, message).hint("choose another name"));
    }
    Ok(format!("rename VM {} to {}", vm_label(&definition.name), vm_label(name)))
}

fn show_hint(state: &State, definition: &Definition) -> String {
    format!("sdm vm show {}", runs::definition_word(state, definition))
}

/// Checks a new or changed definition, and returns the plan's summary.
fn check_define(
    state: &State,
    vm: Uuid,
    definition: &Definition,
    replaces_firmware: bool,
    only_new: bool,
) -> Result<String, Refusal> {
    let name = vm_label(&definition.name);
    check_name(state, vm, &definition.name, only_new)?;
    check_drives(state, definition, &definition.drives, definition.drives.len())?;
    if definition.disks().next().is_none() {
        let message = format!("the definition of VM {name} names no disk of the catalog");
        return Err(invalid(message, "name a disk with <disk><source sdm='DISK'/></disk>"));
    }
    if replaces_firmware {
        refuse_running(state, vm, "replace the firmware state of")?;
    }
    let Ok(old) = runs::known_definition(state, vm) else { return Ok(format!("define VM {name}")) };
    let dropped =
        old.disks().filter(|disk| definition.drive_of(*disk).is_none()).filter_map(|disk| state.disks.get(&disk));
    let dropped: String = dropped.map(|disk| format!(", without disk {}", disk.name)).collect();
    let reset = if replaces_firmware { " and the firmware state" } else { "" };
    Ok(format!("replace the definition{reset} of VM {name}{dropped}"))
}

/// Checks that the definition can take the drive, and returns the plan's summary.
fn check_attach(state: &State, definition: &Definition, drive: &Drive) -> Result<String, Refusal> {
    let name = vm_label(&definition.name);
    let show = show_hint(state, definition);
    let (disk, _) = state.known_disk(drive.disk.unwrap_or_default())?;
    if definition.drive_of(disk.id).is_some() {
        let message = format!("VM {name} already has disk {}", disk.name);
        return Err(Refusal::new(Class::Conflict, Reason::AlreadyAttached, message).hint(show));
    }
    match (&drive.added_on, definition.drives.iter().find(|old| old.device == drive.device)) {
        (Some(bus), None) => vms::check_device(&drive.device, bus)?,
        (Some(_), Some(old)) => {
            return Err(invalid(format!("VM {name} already has a device named {}", old.device), show));
        }
        (None, Some(old)) if old.disk.is_none() => {}
        (None, _) => {
            let message = format!("the definition of VM {name} has no empty CD-ROM drive {}", drive.device);
            return Err(Refusal::new(Class::Precondition, Reason::NoEmptyDrive, message.trim_end().to_owned())
                .hint("eject a medium with `sdm vm eject VM --persistent`, or add <disk device='cdrom'/>"));
        }
    }
    // A medium fills an existing CD-ROM drive.
    let added_drives = if drive.is_cdrom { 0 } else { 1 };
    check_drives(state, definition, std::slice::from_ref(drive), definition.drives.len() + added_drives)?;
    let purpose = vms::purpose(drive.is_cdrom, drive.read_only);
    Ok(format!("add disk {} to the definition of VM {name} {purpose}", disk.name))
}

/// Checks that the definition has the disk, and returns the plan's summary.
fn check_detach(state: &State, definition: &Definition, id: DiskId) -> Result<String, Refusal> {
    let name = vm_label(&definition.name);
    if let Some(drive) = definition.drive_of(id)
        && !state.disks.contains(&id)
        && state.meta.feature_level >= LEVEL_11
    {
        return Ok(format!("remove the absent drive {} from the definition of VM {name}", drive.device));
    }
    let (disk, _) = state.known_disk(id)?;
    if definition.drive_of(id).is_none() {
        let message = format!("the definition of VM {name} does not have disk {}", disk.name);
        return Err(Refusal::new(Class::Precondition, Reason::NotAttached, message).hint(show_hint(state, definition)));
    }
    Ok(format!("remove disk {} from the definition of VM {name}", disk.name))
}

/// Checks that a VM can be defined with this UUID and name.
///
/// # Errors
/// BAD_VM_DEFINITION, VM_EXISTS or TOO_MANY_VMS.
pub fn check_name(state: &State, vm: Uuid, name: &str, only_new: bool) -> Result<(), Refusal> {
    if name.len() > VM_NAME_BYTES_MAX || name.contains(['/', '\n']) {
        let message = format!("a VM's name is one line of at most {VM_NAME_BYTES_MAX} bytes, without a slash");
        return Err(invalid(message, "change the <name> element"));
    }
    // A copied file with another name must not replace the VM whose UUID it still has.
    let old = state.definitions.get(&vm).map(|row| &row.definition).or_else(|| runs::definition_named(state, name));
    match old {
        Some(old) if only_new || old.id != vm || old.name != name => {
            let message = format!("VM {} is already defined, with the UUID {}", vm_label(&old.name), old.id);
            let hint = format!(
                "to copy that VM: sdm vm clone {0} NAME; to rename it: sdm vm rename {0} NAME; to remove it: sdm vm undefine {0}",
                runs::definition_word(state, old)
            );
            Err(Refusal::new(Class::Conflict, Reason::VmExists, message).hint(hint))
        }
        None if state.definitions.len() >= DEFINITIONS_MAX => {
            let message = format!("the limit of {DEFINITIONS_MAX} defined VMs is reached");
            Err(Refusal::new(Class::Exhausted, Reason::TooManyVms, message).hint("undefine unused VMs: sdm vm list"))
        }
        None if only_new => refuse_running(state, vm, "create"),
        Some(_) | None => Ok(()),
    }
}

/// `total` is the number of drives that the definition is to have.
fn check_drives(state: &State, definition: &Definition, new: &[Drive], total: usize) -> Result<(), Refusal> {
    if total > RUN_DISKS_MAX {
        return Err(invalid(format!("a VM has at most {RUN_DISKS_MAX} disks"), "use fewer, larger disks"));
    }
    for (drive, id) in new.iter().filter_map(|drive| Some((drive, drive.disk?))) {
        let (disk, _) = state.known_disk(id)?;
        if drive.read_only {
            continue;
        }
        replicas::refuse_replica(state, disk)?;
        if disk.template {
            let hint = format!("make it read-only, or use a clone: sdm disk clone {} NAME", disk.name);
            return Err(Refusal::new(
                Class::Precondition,
                Reason::TemplateReadOnly,
                format!("disk {} is a template", disk.name),
            )
            .hint(hint));
        }
        // Reverting one VM would change the other.
        let is_other_writer =
            |other: &&Definition| other.id != definition.id && other.writable_disks().any(|own| own == id);
        if let Some(other) = runs::definitions_of(state, id).find(is_other_writer) {
            return Err(in_definition(state, disk, other));
        }
    }
    Ok(())
}

pub(in crate::plan) fn in_definition(state: &State, disk: &Disk, definition: &Definition) -> Refusal {
    let name = &disk.name;
    let vm = runs::definition_word(state, definition);
    let message = format!("disk {name} is in the definition of VM {}", vm_label(&definition.name));
    Refusal::new(Class::Precondition, Reason::DiskInDefinition, message)
        .hint(format!("remove it from that VM first: sdm vm detach {vm} {name} --persistent"))
}

pub(in crate::plan) fn refuse_running(state: &State, vm: Uuid, verb: &str) -> Result<(), Refusal> {
    let Some(run) = state.runs.get(&vm) else { return Ok(()) };
    let message =
        format!("cannot {verb} VM {}, which runs on host {}", vm_label(&run.name), state.worker_label(run.worker()));
    let stop = || format!("stop it first: sdm vm stop {}", runs::vm_word(state, run));
    Err(Refusal::new(Class::Precondition, Reason::VmRunning, message)
        .hint(runs::lost_hint(state, run).unwrap_or_else(stop)))
}

/// Joins the plans of one operation for each writable disk of a stopped VM.
fn plan_each(
    state: &State,
    vm: Uuid,
    verb: &str,
    disks: &[DiskId],
    specs: impl Iterator<Item = Spec>,
) -> Result<Plan, Refusal> {
    refuse_running(state, vm, verb)?;
    let definition = runs::known_definition(state, vm)?;
    let name = vm_label(&definition.name);
    if disks.is_empty() || !definition.writable_disks().eq(disks.iter().copied()) {
        let message = format!("VM {name} writes no disk of this cluster, or its disks have just changed");
        return Err(Refusal::new(Class::Precondition, Reason::NotAttached, message).hint(format!("sdm vm show {vm}")));
    }
    let Plan { locks, summary, mut objects } = plan_of(state, definition, format!("{verb} VM {name}"));
    let mut locks = Vec::from_iter(locks);
    for (disk, spec) in disks.iter().zip(specs) {
        state.refuse_attached(state.known_disk(*disk)?.0, Access::Write)?;
        let own = state.plan_admitted(&spec, None)?;
        locks.extend(own.locks);
        objects.extend(own.objects);
    }
    Ok(plan(locks, summary, &objects))
}

pub(in crate::plan) fn plan_snapshot(
    state: &State,
    vm: Uuid,
    disks: &[DiskId],
    name: &Name,
    description: &str,
) -> Result<Plan, Refusal> {
    let specs = disks.iter().map(|disk| Spec::CreateSnapshot {
        disk: *disk,
        name: name.clone(),
        description: description.to_owned(),
    });
    plan_each(state, vm, &format!("make snapshot {name} of"), disks, specs)
}

pub(in crate::plan) fn plan_revert(
    state: &State,
    vm: Uuid,
    disks: &[DiskId],
    snapshots: &[VolumeId],
    discard_newer: bool,
) -> Result<Plan, Refusal> {
    let specs =
        disks.iter().zip(snapshots).map(|(disk, id)| Spec::RevertSnapshot { disk: *disk, volume: *id, discard_newer });
    let mut plan = plan_each(state, vm, "revert", disks, specs)?;
    if let Some(snapshot) = revert_target(state, disks, snapshots, 0).and_then(|(_, row)| row.snapshot.as_ref()) {
        plan.summary = format!("{} to snapshot {}", plan.summary, snapshot.name);
    }
    Ok(plan)
}

/// The disk that a stage of a VM's revert changes, and the volume of its snapshot.
pub(crate) fn revert_target<'s>(
    state: &'s State,
    disks: &[DiskId],
    snapshots: &[VolumeId],
    stage: u32,
) -> Option<(DiskId, &'s Volume)> {
    let (disk, id) = disks.iter().zip(snapshots).nth(stage as usize)?;
    Some((*disk, state.chain(*disk).find(|row| row.snapshot_id() == Some(*id))?))
}
