//! Finds the volumes whose LUNs have changed since a reading last compared them with their checksums (docs/adr/0040).

use super::block;
use crate::state::State;
use crate::tables::catalog::Disk;
use crate::tables::catalog::Volume;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

/// Whether the disk's copy of the volume awaits that comparison. A volume without a checksum has nothing to confirm.
#[must_use]
pub fn is_unconfirmed(state: &State, disk: &Disk, volume: &Volume) -> bool {
    let allocation = block::allocation_of(state, disk.placement, volume.id);
    volume.has_checksum()
        && allocation.and_then(|own| state.allocations.get(&own.id)).is_some_and(|row| row.is_unconfirmed)
}

/// Refuses work that would build on one of these volumes without verifying it.
pub(crate) fn refuse_unconfirmed<'s>(
    state: &State,
    disk: &Disk,
    volumes: impl IntoIterator<Item = &'s Volume>,
) -> Result<(), Refusal> {
    let Some(volume) = volumes.into_iter().find(|volume| is_unconfirmed(state, disk, volume)) else { return Ok(()) };
    let name = &disk.name;
    let message =
        format!("volume {} of disk {name} has not been verified since its LUNs were accepted or repaired", volume.id);
    Err(Refusal::new(Class::Precondition, Reason::VolumeUnconfirmed, message)
        .hint(format!("compare it with its checksum, then repeat the command: sdm disk verify {name}")))
}
