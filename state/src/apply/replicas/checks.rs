//! Records the verifications of a replica's files, and the damage that other transactions meet in them.

use crate::apply::block::acceptance::confirm;
use crate::apply::damage;
use crate::plan::increments::current_copy;
use crate::shared_storage::copies::Barred;
use crate::state::State;
use crate::state::replicas::holding_replica;
use crate::tables::catalog::Volume;
use crate::tables::replicas::CheckResult;
use crate::tables::replicas::Replica;
use crate::tables::reply::Reply;
use crate::tables::txn::Txn;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::VolumeId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Refusal;
use sdm_proto::refusal::means_damage;

/// What a verification has found that was refused for damage.
pub(super) fn result_of(state: &State, refusal: &Refusal) -> CheckResult {
    let is_absent = refusal.is_any(&[Reason::VolumeMissing, Reason::PlacementMissing]);
    if is_absent && state.meta.feature_level >= LEVEL_11 {
        CheckResult::Absent(refusal.message.clone())
    } else {
        CheckResult::Damaged(refusal.message.clone())
    }
}

/// Makes the next sync repair the replica that has this volume, if there is one. No verification could read the volume.
pub(in crate::apply) fn record_loss(state: &mut State, volume: VolumeId, reason: &str) {
    let Some(row) = state.volumes.get(&volume).cloned() else { return };
    if state.meta.feature_level >= LEVEL_10 && holding_replica(state, row.disk).is_some() {
        // The checksum shows whether a repair of the records has brought the data back.
        if state.meta.feature_level < LEVEL_11 {
            state.put_volume(row.clone().without_checksums());
        }
        damage::record(state, row.disk, volume, 0, CheckResult::Damaged(reason.into()));
    }
}

/// Records a check that a member has run outside a transaction. It is void if the disk has another placement by now.
pub(in crate::apply) fn record_checks(
    state: &mut State,
    placement: PlacementId,
    unix_ms: u64,
    files: &[(VolumeId, CheckResult)],
) -> Result<Reply, Refusal> {
    state.refuse_suspended()?;
    let Some(disk) = state.placements.get(&placement).and_then(|row| state.disks.get(&row.disk)).cloned() else {
        return Ok(Reply::Done);
    };
    for (volume, _) in files.iter().filter(|(_, result)| matches!(result, CheckResult::Sound | CheckResult::Unnamed)) {
        confirm(state, placement, *volume);
    }
    let Some(replica) = holding_replica(state, disk.id) else {
        damage::record_of_disk(state, &disk, unix_ms, files);
        return Ok(Reply::Done);
    };
    let is_merged_in_place = replica.task.as_ref().is_some_and(|task| task.progress.in_place.is_some());
    for (volume, result) in files.iter().filter(|(volume, _)| disk.volumes.contains(volume)) {
        // A file that is merged in place has no digest, and changes while it is read.
        let has_digest = state.volumes.get(volume).is_some_and(Volume::has_checksum);
        if has_digest || !is_merged_in_place {
            damage::record(state, disk.id, *volume, unix_ms, result.clone());
        }
    }
    Ok(Reply::Done)
}

/// The files of a replica's disk that the transaction may have read.
fn read_files<'s>(state: &'s State, txn: &Txn, disk: DiskId) -> Vec<&'s Volume> {
    let mut files = state.seen_chain(disk, damage::top_of_reading(state, txn, disk));
    files.truncate(current_copy(txn).and_then(|copy| copy.sound_layers).unwrap_or(usize::MAX));
    files
}

/// Marks the disk's files for verification if the transaction has met damage in one of them. Returns the marked files.
pub(super) fn suspect(state: &mut State, txn: &Txn, disk: DiskId, refusal: &Refusal) -> Vec<VolumeId> {
    if state.meta.feature_level < LEVEL_10 || !means_damage(refusal) || holding_replica(state, disk).is_none() {
        return Vec::new();
    }
    let read = read_files(state, txn, disk);
    // A file that is known to be damaged explains the failure.
    if read.iter().any(|row| row.is_found_damaged()) {
        return Vec::new();
    }
    let files: Vec<VolumeId> = read.iter().filter(|row| row.has_checksum()).map(|row| row.id).collect();
    for volume in &files {
        damage::record(state, disk, *volume, txn.began_unix_ms, CheckResult::Suspect(refusal.message.clone()));
    }
    files
}

/// Removes the checks of files that become those of ordinary disks. A damaged file of a retired chain becomes illegal.
pub(super) fn forget(state: &mut State, replica: &Replica) {
    let files = replica.targets().flat_map(|disk| state.chain(disk));
    for row in files.filter(|row| row.check.is_some()).cloned().collect::<Vec<_>>() {
        let (id, is_damaged) = (row.id, row.is_found_damaged());
        state.put_volume(Volume { check: None, ..row });
        if is_damaged && state.meta.feature_level >= LEVEL_11 {
            state.bar(Barred::Volume(id), "it was damaged or absent when its replica was promoted");
            let placements = state.users_of(id).filter_map(|disk| Some(state.disks.get(&disk)?.placement));
            for placement in placements.collect::<Vec<_>>() {
                state.want_projection(placement);
            }
        }
    }
}
