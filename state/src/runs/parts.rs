//! Resolves the disks of a VM, from its run and its definition. A disk is absent while its domain is detached, and after
//! the domain was forgotten.

use super::definitions::definition_word;
use crate::state::State;
use crate::state::definitions::definitions_of;
use crate::tables::catalog::Disk;
use crate::tables::runs::Run;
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

/// A VM's run and its definition can have different disks. Each method says which of them count.
#[derive(Clone, Copy)]
pub struct VmParts<'s> {
    state: &'s State,
    run: Option<&'s Run>,
    definition: Option<&'s Definition>,
}

impl<'s> VmParts<'s> {
    #[must_use]
    pub fn of(state: &'s State, vm: Uuid) -> Self {
        Self { state, run: state.runs.get(&vm), definition: state.definitions.get(&vm).map(|row| &row.definition) }
    }

    /// Whether the VM runs or is defined.
    #[must_use]
    pub fn exists(self) -> bool {
        self.run.is_some() || self.definition.is_some()
    }

    /// The disks that the VM writes, or would write after a start if it is stopped. Absent ones are included.
    #[must_use]
    pub fn written_now(self) -> Vec<DiskId> {
        match self.run {
            Some(run) => run.writable_disks().collect(),
            None => self.written_after_start().collect(),
        }
    }

    /// The disks that a backup needs: those that the VM writes now or after its next start. Absent ones are included.
    #[must_use]
    pub fn written_now_or_later(self) -> Vec<DiskId> {
        let mut disks: Vec<DiskId> = self.run.iter().flat_map(|run| run.writable_disks()).collect();
        for disk in self.written_after_start() {
            if !disks.contains(&disk) {
                disks.push(disk);
            }
        }
        disks
    }

    fn written_after_start(self) -> impl Iterator<Item = DiskId> + 's {
        self.definition.into_iter().flat_map(Definition::writable_disks)
    }

    /// Like [`Self::written_now`], for an operation on the whole VM.
    ///
    /// # Errors
    /// DISK_NOT_FOUND if a disk is absent, because the operation would leave it out.
    pub fn whole(self) -> Result<Vec<&'s Disk>, Refusal> {
        if let Some(definition) = self.definition {
            for (drive, medium) in drives(self.state, definition) {
                if let (Medium::Absent(id), false) = (medium, drive.read_only) {
                    return Err(absent_refusal(self.state, definition, drive, id));
                }
            }
        }
        Ok(self.written_now().iter().filter_map(|disk| self.state.disks.get(disk)).collect())
    }
}

/// Explains the absence of a disk, if a definition names it.
#[must_use]
pub fn absence_of(state: &State, disk: DiskId) -> Option<Refusal> {
    let definition = definitions_of(state, disk).next()?;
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
        definition_word(state, definition)
    )
}
