//! Makes the definition of a VM whose disks are restored or promoted, and notes what that VM lacks.

use crate::request::resolve;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Refusal;
use sdm_proto::vm::Firmware;
use sdm_state::State;
use sdm_state::replicas::vm_at;
use sdm_state::runs;
use sdm_state::runs::parsing;
use sdm_state::tables::replicas::PromotedVm;
use sdm_state::tables::replicas::Replica;
use sdm_vm_xml as xml;
use std::collections::BTreeMap;

/// The new disk of each source, by its name or id.
pub(super) type NewDisks = BTreeMap<String, String>;

/// Adds the VM's other disks to `disks`, if they still exist. Only the original VM may have a writable one.
fn add_other_disks(
    state: &State,
    text: &str,
    disks: &mut NewDisks,
    is_original: bool,
    notes: &mut Vec<String>,
) -> Result<(), Refusal> {
    for used in xml::Template::parse(text)?.disks() {
        if disks.contains_key(&used.disk) {
            continue;
        }
        match resolve::disk(state, &used.disk) {
            Ok(disk) if used.read_only => _ = disks.insert(used.disk, disk.id.to_string()),
            Ok(disk) if is_original => {
                notes.push(format!("disk {} is not in the point, and keeps its present data", disk.name));
                disks.insert(used.disk, disk.id.to_string());
            }
            Err(refusal) if refusal.reason != Reason::DiskNotFound => return Err(refusal),
            found => {
                let name = found.map_or(used.disk, |disk| disk.name.to_string());
                notes.push(format!("the new VM lacks disk {name}, which is not in the point"));
            }
        }
    }
    Ok(())
}

fn note_omissions(text: &str, is_kept: bool, notes: &mut Vec<String>) {
    for device in xml::foreign_devices(text) {
        notes.push(if is_kept {
            format!("the VM's disk {device} is not in the catalog, so it is not restored; the VM uses its present file")
        } else {
            format!("the new VM lacks disk {device}, which is not in the catalog and belongs to the original")
        });
    }
    for omission in xml::omissions(text).iter().filter(|omission| !matches!(omission, xml::Omission::Disk(_))) {
        notes.push(format!("not restored: {omission}"));
    }
}

/// Names the firmware state that the point lacks. A copy then gets a new one, and never the files of an earlier VM.
pub(super) fn complete_firmware(text: &str, firmware: &mut Firmware, is_copy: bool, notes: &mut Vec<String>) {
    for xml::FirmwareFile { part, path, .. } in xml::firmware_files(text) {
        if path.is_none() || firmware.0.contains_key(part) {
            continue;
        }
        notes.push(format!("not restored: the {part} state, which the cluster did not have at that time"));
        if is_copy {
            firmware.0.insert(part.to_owned(), Default::default());
        }
    }
}

/// The definition of the point for the VM that has this name now.
pub(super) fn replacement(
    state: &State,
    text: &str,
    name: &str,
    mut disks: NewDisks,
    notes: &mut Vec<String>,
) -> Result<String, Refusal> {
    add_other_disks(state, text, &mut disks, true, notes)?;
    note_omissions(text, true, notes);
    let text = xml::copy_definition(text, "", |source| disks.get(source).cloned())?;
    Ok(xml::with_name(&text, name)?)
}

/// The definition of the VM's copy, whose name has the suffix.
pub(super) fn copy(
    state: &State,
    text: &str,
    suffix: &str,
    mut disks: NewDisks,
    notes: &mut Vec<String>,
) -> Result<String, Refusal> {
    add_other_disks(state, text, &mut disks, false, notes)?;
    note_omissions(text, suffix.is_empty(), notes);
    if !suffix.is_empty() && !xml::mac_addresses(text).is_empty() {
        notes.push("the new VM has the MAC addresses of the original; do not run both on one network".to_owned());
    }
    if !suffix.is_empty() {
        let shared = xml::shared_endpoints(text).into_iter();
        notes.extend(shared.map(|part| format!("the new VM shares {part} with the original")));
    }
    Ok(xml::copy_definition(text, suffix, |source| disks.get(source).cloned())?)
}

/// The VM of the newest point on the replica's own disks, if the point has a VM.
pub(super) fn promoted(state: &State, replica: &Replica) -> Result<Option<PromotedVm>, Refusal> {
    let Some(point) = replica.points.last() else { return Ok(None) };
    let Some(stored) = vm_at(state, replica, point) else { return Ok(None) };
    let targets = replica.targets_of(point);
    let mut disks = NewDisks::new();
    for disk in &replica.disks {
        if let Some(target) = disk.target.filter(|target| targets.contains(target)) {
            disks.insert(disk.name.to_string(), target.to_string());
        }
    }
    let name = xml::Template::parse(&stored.xml)?.name().to_owned();
    let is_taken = runs::find_vm(state, &format!("{name}-promoted")).is_ok();
    let suffix = if is_taken { format!("-{}", point.name) } else { "-promoted".to_owned() };
    let mut notes = Vec::new();
    let text = copy(state, &stored.xml, &suffix, disks, &mut notes)?;
    let vm = parsing::choose_id(state, &xml::Template::parse(&text)?, true);
    let definition = *crate::services::vm::parse(state, &text, vm)?;
    let mut firmware = stored.firmware;
    complete_firmware(&text, &mut firmware, true, &mut notes);
    Ok(Some(PromotedVm { definition, firmware, notes: notes.into_iter().map(Into::into).collect() }))
}
