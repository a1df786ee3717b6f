//! Derives the definition of the VM that runs, which a snapshot records.

use crate::tables::attachments::Access;
use crate::tables::definitions::DefinedVm;
use crate::tables::runs::Run;
use sdm_proto::ids::DiskId;
use sdm_proto::vm::Definition;
use sdm_proto::vm::Drive;
use sdm_vm_xml as xml;
use std::collections::BTreeMap;

/// The definition with which the VM has started, with these writable disks and with the read-only disks that it has now.
/// A run can end before its snapshot commits, so the disks do not follow from the run.
#[must_use]
pub fn captured_definition(row: &DefinedVm, run: Option<&Run>, writable: &[DiskId]) -> Definition {
    let stored = &row.definition;
    let started = if run.is_some() { row.started_with.as_ref().unwrap_or(stored) } else { stored };
    let read_only: Vec<DiskId> = match run {
        Some(run) => run.disks.iter().filter(|(_, access)| **access == Access::Read).map(|(disk, _)| *disk).collect(),
        None => stored.drives.iter().filter(|drive| drive.read_only).filter_map(|drive| drive.disk).collect(),
    };
    let no_devices = BTreeMap::new();
    let devices = run.map_or(&no_devices, |run| &run.devices);

    let mut captured = Definition { xml: started.xml.clone(), drives: started.drives.clone(), ..stored.clone() };
    for drive in &mut captured.drives {
        let Some(disk) = drive.disk else { continue };
        let is_captured = if drive.read_only { read_only.contains(&disk) } else { writable.contains(&disk) };
        let has_its_device = devices.iter().all(|(other, device)| (*other == disk) == (*device == drive.device));
        if !is_captured || !has_its_device {
            drive.disk = None;
        }
    }
    captured.drives.retain(|drive| drive.disk.is_some() || drive.is_cdrom);

    // The disks of the run come first, so that they keep their names.
    let mut disks = [writable, &read_only].concat();
    disks.sort_by_key(|disk| !devices.contains_key(disk));
    for disk in disks {
        if captured.drive_of(disk).is_some() {
            continue;
        }
        let known = stored.drive_of(disk);
        let device = devices.get(&disk).or(known.map(|drive| &drive.device)).cloned().unwrap_or_default();
        let bus = known.filter(|drive| drive.device == device).and_then(|drive| drive.added_on.as_deref());
        add_disk(&mut captured, disk, !writable.contains(&disk), (&device, bus.unwrap_or_default()));
    }
    captured
}

/// Fills the CD-ROM drive of that name, or adds a drive. The device gets another name if it has none, or a taken one.
fn add_disk(definition: &mut Definition, disk: DiskId, read_only: bool, (device, bus): (&str, &str)) {
    let is_empty_drive = |drive: &&mut Drive| drive.device == device && drive.disk.is_none();
    if read_only && let Some(drive) = definition.drives.iter_mut().find(is_empty_drive) {
        drive.disk = Some(disk);
        return;
    }
    let bus = xml::plug_bus(device, bus);
    let is_taken = |name: &str| definition.drives.iter().any(|drive| drive.device == name);
    let device = if device.is_empty() || is_taken(device) { xml::free_name(bus, is_taken) } else { device.to_owned() };
    definition.drives.push(Drive {
        device,
        disk: Some(disk),
        read_only,
        is_cdrom: false,
        added_on: Some(bus.to_owned()),
    });
}
