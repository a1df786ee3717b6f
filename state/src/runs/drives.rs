//! Resolves the drives of a definition. A disk is absent while its domain is detached, and after the domain was forgotten.

use crate::state::State;
use crate::tables::catalog::Disk;
use crate::tables::runs::vm_label;
use sdm_proto::ids::DiskId;
use sdm_proto::ovirt::Uuid;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::vm::Definition;
use sdm_proto::vm::Drive;

/// What a drive of a definition has.
#[derive(Clone, Copy, Debug)]
pub enum Medium<'s> {
    Present(&'s Disk),
    Absent(DiskId),
}

/// The drives that name a disk, in the order of the definition.
pub fn drives<'s>(state: &'s State, definition: &'s Definition) -> impl Iterator<Item = (&'s Drive, Medium<'s>)> {
    definition.drives.iter().filter_map(|drive| {
        let id = drive.disk?;
        Some((drive, state.disks.get(&id).map_or(Medium::Absent(id), Medium::Present)))
    })
}

/// The disks that an operation on the whole VM changes: those that it writes, or would write after a start.
///
/// # Errors
/// DISK_NOT_FOUND if one of them is absent, because the operation would leave it out.
pub fn whole_disks(state: &State, vm: Uuid) -> Result<Vec<&Disk>, Refusal> {
    let mut disks = Vec::new();
    if let Some(row) = state.definitions.get(&vm) {
        for (drive, medium) in drives(state, &row.definition).filter(|(drive, _)| !drive.read_only) {
            match medium {
                Medium::Present(disk) => disks.push(disk),
                Medium::Absent(id) => return Err(absent_refusal(state, &row.definition, drive, id)),
            }
        }
    }
    match state.runs.get(&vm) {
        Some(run) => Ok(run.writable_disks().filter_map(|disk| state.disks.get(&disk)).collect()),
        None => Ok(disks),
    }
}

/// Explains the absence of a disk, if a definition names it.
#[must_use]
pub fn absence_of(state: &State, disk: DiskId) -> Option<Refusal> {
    let definition = super::definitions_of(state, disk).next()?;
    Some(absent_refusal(state, definition, definition.drive_of(disk)?, disk))
}

fn absent_refusal(state: &State, definition: &Definition, drive: &Drive, disk: DiskId) -> Refusal {
    let message = format!(
        "drive {} of VM {} has disk {disk}, which is not in the catalog, because its domain was detached or forgotten",
        drive.device,
        vm_label(&definition.name)
    );
    Refusal::new(Class::NotFound, Reason::DiskNotFound, message).hint(absent_hint(state, definition, disk))
}

/// The two ways to end the absence of a disk.
#[must_use]
pub fn absent_hint(state: &State, definition: &Definition, disk: DiskId) -> String {
    format!(
        "attach its domain: sdm domain attach PATH; or remove the drive: sdm vm detach {} {disk} --persistent",
        super::definition_word(state, definition)
    )
}
