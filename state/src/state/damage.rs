//! Keeps damage with its volume. A change of the row never ends it: only a reading or an operator does.

use crate::state::State;
use crate::tables::attachments::Access;
use crate::tables::catalog::Volume;
use crate::tables::replicas::CheckResult;
use crate::tables::replicas::FileCheck;
use sdm_proto::feature_level::LEVEL_12;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::VolumeId;
use std::collections::BTreeSet;

/// Whether every volume records its readings. Below that level, only the files of replicas do.
#[must_use]
pub fn records_all_readings(state: &State) -> bool {
    state.meta.feature_level >= LEVEL_12
}

/// The volumes in which a reading has found or suspects damage.
pub fn unsound_volumes(state: &State) -> impl Iterator<Item = &Volume> {
    state.index.unsound_volumes.iter().filter_map(|id| state.volumes.get(id))
}

/// Gives the new row of a volume the damage of its stored row, unless the new row has a reading of its own.
pub(super) fn carry_over(state: &State, new: &mut Volume) {
    if !records_all_readings(state) {
        return new.clear_level_12_fields();
    }
    if new.check.is_some() || !state.index.unsound_volumes.contains(&new.id) {
        return;
    }
    let Some(old) = state.volumes.get(&new.id) else { return };
    let loses_checksum = old.has_checksum() && !new.has_checksum();
    new.check = if loses_checksum { old.fault().map(without_checksum) } else { old.check.clone() };
}

/// What remains of a finding in data that no verification can compare any more. A file's return is still seen.
pub(crate) fn without_checksum(check: &FileCheck) -> Box<FileCheck> {
    if matches!(check.result, CheckResult::Absent(_)) {
        return Box::new(check.clone());
    }
    Box::new(FileCheck { is_unverifiable: true, unread: BTreeSet::new(), ..check.clone() })
}

/// Whether the volume is the disk's leaf, and a host has it attached for writing.
pub(crate) fn is_written(state: &State, disk: DiskId, volume: VolumeId) -> bool {
    let is_leaf = state.disks.get(&disk).is_some_and(|row| row.volumes.last() == Some(&volume));
    is_leaf && state.attachments_of(disk).any(|attachment| attachment.access == Access::Write)
}
