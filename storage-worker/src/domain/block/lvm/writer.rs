//! Writes volume groups to a domain's LUNs.

use super::VolumeGroup;
use super::physical_volume::read_label;
use super::physical_volume::replace_label;
use super::physical_volume::restore_label;
use super::physical_volume::write_to_file;
use super::volume_group::system_id;
use crate::domain::DomainError;
use crate::domain::block::LunError;
use crate::domain::block::Luns;
use sdm_host_io::mapper;
use sdm_host_io::programs::LvmAction;
use sdm_host_io::programs::LvmCall;
use sdm_host_io::programs::LvmCaller;
use sdm_host_io::programs::LvmError;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Method {
    /// `lvm` does not write plain files, so sdm stores their text itself.
    PlainFile,
    OwnLvm,
    /// `lvm` needs root for a multipath device.
    MappersLvm,
}

pub struct GroupWriter<'l> {
    luns: &'l Luns,
    method: Method,
}

impl<'l> GroupWriter<'l> {
    /// Fails if this host could not write.
    pub fn new(luns: &'l Luns) -> Result<Self, DomainError> {
        if !luns.all[0].properties()?.is_device {
            return Ok(Self { luns, method: Method::PlainFile });
        }
        let own = Self { luns, method: Method::OwnLvm };
        let Err(error) = own.run(LvmAction::CheckDevices, 0..luns.all.len()) else { return Ok(own) };
        let mappers = Self { luns, method: Method::MappersLvm };
        match mappers.run(LvmAction::CheckDevices, 0..luns.all.len()) {
            Ok(()) => Ok(mappers),
            Err(cause) => {
                tracing::warn!(%cause, "the mapper cannot run lvm either");
                // Only this error names the device by the path that the operator knows.
                Err(error.into())
            }
        }
    }

    /// Gives the group's devices their labels back. `lvm` cannot use the devices before that.
    pub fn restore_labels(luns: &Luns, group: &VolumeGroup) -> Result<(), DomainError> {
        for position in group.damaged_devices(&luns.all)? {
            restore_label(&luns.all[position], group.id_of(position), group.extents_of(position))?;
        }
        Ok(())
    }

    /// Commits a group that has other ids or another system id than the one on the LUNs. `lvm` would refuse to overwrite that.
    pub fn replace(luns: &Luns, group: &VolumeGroup) -> Result<(), DomainError> {
        if luns.all[0].properties()?.is_device {
            for (position, lun) in luns.all.iter().enumerate() {
                replace_label(lun, group.id_of(position), group.extents_of(position))?;
            }
        }
        GroupWriter::new(luns)?.write(group)
    }

    /// Fails unless LVM would commit the group. Each LUN must be a physical volume already. Writes nothing.
    pub fn check(&self, group: &VolumeGroup) -> Result<(), LunError> {
        if self.method == Method::PlainFile {
            return Ok(());
        }
        let all = 0..self.luns.all.len();
        let checked = self.run(LvmAction::CheckText { group: group.name.clone(), text: group.text() }, all.clone());
        match checked {
            // `lvm` fails in the same way if it cannot read a LUN, which a retry may.
            Err(LunError::Lvm(LvmError::TextRejected(message))) if self.run(LvmAction::CheckDevices, all).is_err() => {
                Err(LunError::Lvm(LvmError::Failed { command: "vgcfgrestore --test".to_owned(), message }))
            }
            checked => checked,
        }
    }

    /// Makes the LUNs after the `present` ones physical volumes for the group. No LUN may be claimed.
    pub fn add_physical_volumes(&self, group: &VolumeGroup, present: usize) -> Result<(), LunError> {
        if self.method == Method::PlainFile {
            return Ok(());
        }
        for position in present..self.luns.all.len() {
            let id = group.id_of(position).to_owned();
            self.run(LvmAction::CreatePhysicalVolume { id, text: group.text() }, position..position + 1)?;
        }
        Ok(())
    }

    /// Commits the group durably. No LUN may be claimed.
    pub fn write(&self, group: &VolumeGroup) -> Result<(), DomainError> {
        if self.method == Method::PlainFile {
            // `lvm` counts the change itself.
            let mut counted = group.clone();
            counted.seqno += 1;
            return Ok(write_to_file(&self.luns.all[0], group.extents_of(0).offset, &counted.text())?);
        }
        self.run(LvmAction::Restore { group: group.name.clone(), text: group.text() }, 0..self.luns.all.len())?;
        Ok(self.luns.flush()?)
    }

    /// How much of each LUN a domain may use. oVirt keeps a second metadata area at the end, which this moves if the LUN
    /// has grown.
    pub fn usable_bytes(&self) -> Result<Vec<u64>, DomainError> {
        let all = &self.luns.all;
        let mut usable = Vec::new();
        for (position, lun) in all.iter().enumerate() {
            let has_second_area = read_label(lun)?.is_some_and(|label| label.areas.len() > 1);
            if self.method == Method::PlainFile || !has_second_area {
                usable.push(lun.bytes());
                continue;
            }
            let mut group = VolumeGroup::read(all)?;
            if lun.bytes().saturating_sub(group.device_bytes(position)) >= group.extent_bytes() {
                self.run(LvmAction::ResizePhysicalVolume { position }, 0..all.len())?;
                group = VolumeGroup::read(all)?;
            }
            usable.push(group.extents_of(position).end());
        }
        Ok(usable)
    }

    fn run(&self, action: LvmAction, positions: std::ops::Range<usize>) -> Result<(), LunError> {
        let devices = self.luns.all[positions].iter().map(|lun| lun.path().to_owned()).collect();
        let call = LvmCall { devices, system_id: system_id(self.luns), action };
        let result = match self.method {
            Method::PlainFile | Method::OwnLvm => call.run(&LvmCaller::THIS_PROCESS),
            Method::MappersLvm => mapper::run_lvm(call).unwrap_or_else(|error| {
                Err(LvmError::Failed { command: "through sdm-mapper".to_owned(), message: error.to_string() })
            }),
        };
        result.map_err(LunError::Lvm)
    }
}
