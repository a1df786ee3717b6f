//! Records what readings find in a volume, and passes damage on to the volumes that are made from it.

use crate::plan::chain_plan::ChainPlan;
use crate::plan::chain_plan::LayerSource;
use crate::shared_storage::block;
use crate::state::State;
use crate::state::damage::is_written;
use crate::state::damage::records_all_readings;
use crate::state::damage::without_checksum;
use crate::state::replicas::holding_replica;
use crate::tables::catalog::Disk;
use crate::tables::catalog::Volume;
use crate::tables::locks::Resource;
use crate::tables::replicas::CheckResult;
use crate::tables::replicas::FileCheck;
use crate::tables::txn::MergeMethod;
use crate::tables::txn::Phase;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use crate::tables::txn::description::Transfer;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::VolumeId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Refusal;
use std::collections::BTreeSet;

/// The reasons for which a worker refuses a file whose structure is broken.
const MALFORMED: [Reason; 4] = [Reason::Qcow2Invalid, Reason::Qcow2Corrupt, Reason::Qcow2Truncated, Reason::SizeWrong];

/// Limits the size of a row. A volume with more users is taken as repaired once this many have read it.
const UNREAD_MAX: usize = 1_000;

fn reading(state: &State, unix_ms: u64, result: CheckResult) -> FileCheck {
    FileCheck { at_ms: state.meta.clock_ms, unix_ms, result, unread: BTreeSet::new(), is_unverifiable: false }
}

/// Records a reading of the file that `disk` has of the volume.
pub(super) fn record(state: &mut State, disk: DiskId, volume: VolumeId, unix_ms: u64, result: CheckResult) {
    let Some(row) = state.volumes.get(&volume).cloned() else { return };
    let mut check = reading(state, unix_ms, result);
    if records_all_readings(state) {
        let known = row.fault();
        if known.is_some_and(|known| known.is_unverifiable) {
            return;
        }
        let mut unread = known.map(|known| known.unread.clone()).unwrap_or_default();
        unread.retain(|other| *other != disk && has_volume(state, *other, volume));
        if check.result.fault().is_some() {
            let room = UNREAD_MAX.saturating_sub(unread.len());
            unread.extend(linked_users(state, disk, volume, &check.result).take(room));
            unread.insert(disk);
        }
        // A sound or suspect file says nothing about the other disks' files.
        let has_other_damage = !unread.iter().all(|other| *other == disk) && !check.result.is_damage();
        if let Some(known) = known.filter(|_| has_other_damage) {
            check = known.clone();
        }
        check.unread = unread;
    }
    state.put_volume(Volume { check: Some(Box::new(check)), ..row });
}

fn has_volume(state: &State, disk: DiskId, volume: VolumeId) -> bool {
    state.disks.get(&disk).is_some_and(|row| row.volumes.contains(&volume))
}

/// The disks that have a hard link to a damaged file. A repair that replaces the file leaves them with the old one.
fn linked_users<'s>(
    state: &'s State,
    disk: DiskId,
    volume: VolumeId,
    result: &CheckResult,
) -> impl Iterator<Item = DiskId> + 's {
    // A replica replaces its own file, and must then be sound.
    let is_shared = matches!(result, CheckResult::Damaged(_)) && holding_replica(state, disk).is_none();
    let domain = state.domain_of_disk(disk).filter(|domain| is_shared && block::layout(state, *domain).is_none());
    domain.into_iter().flat_map(move |domain| state.users_in(volume, domain)).map(|user| user.id)
}

/// Call for each volume that a new disk links.
pub(super) fn link(row: &mut Volume, disk: DiskId) {
    if let Some(check) = row.check.as_mut().filter(|check| (1..UNREAD_MAX).contains(&check.unread.len())) {
        check.unread.insert(disk);
    }
}

/// Records a verification of a disk that belongs to no replica.
pub(super) fn record_of_disk(state: &mut State, disk: &Disk, unix_ms: u64, files: &[(VolumeId, CheckResult)]) {
    if !records_all_readings(state) {
        return;
    }
    let is_locked = !state.locks_at(&Resource::Disk(disk.id)).is_empty();
    for (volume, result) in files.iter().filter(|(volume, _)| disk.volumes.contains(volume)) {
        let Some(row) = state.volumes.get(volume) else { continue };
        let is_absent = |result: &CheckResult| matches!(result, CheckResult::Absent(_));
        let concerns_presence = is_absent(result) || row.fault().is_some_and(|known| is_absent(&known.result));
        // A file that changes while it is read proves nothing about its contents.
        let may_change = !row.has_checksum() && (is_locked || is_written(state, disk.id, *volume));
        if concerns_presence || !may_change {
            record(state, disk.id, *volume, unix_ms, result.clone());
        }
    }
}

/// Makes the files suspect that a failed transaction has read. The data of an import is no volume yet.
pub(super) fn txn_ended(state: &mut State, txn: &Txn) {
    let Phase::Aborted(refusal) = &txn.phase else { return };
    let description = txn.spec.describe();
    let Some(disk) = description.disk.filter(|_| description.transfer != Some(Transfer::Import)) else { return };
    // A sync first verifies the replica's own files, and then decides.
    if !matches!(txn.spec, Spec::AddPoint { .. }) && holding_replica(state, disk).is_none() {
        suspect(state, txn, disk, top_of_reading(state, txn, disk), refusal);
    }
}

/// The highest volume that the transaction reads. `None` stands for the leaf.
pub(super) fn top_of_reading(state: &State, txn: &Txn, disk: DiskId) -> Option<VolumeId> {
    if let Spec::DeleteSnapshot { volume, .. } = txn.spec {
        return state.child_in_chain(disk, volume).map(|child| child.id);
    }
    txn.spec.describe().snapshot
}

/// A worker's refusal does not say which file is damaged. A verification does.
pub(super) fn suspect(state: &mut State, txn: &Txn, disk: DiskId, top: Option<VolumeId>, refusal: &Refusal) {
    let is_malformed = refusal.is_any(&MALFORMED);
    if !records_all_readings(state) || !(is_malformed || refusal.reason == Reason::HashMismatch) {
        return;
    }
    let read = state.seen_chain(disk, top);
    // A file that is known to be damaged explains the failure.
    if read.iter().any(|row| row.is_found_damaged()) {
        return;
    }
    let mut suspects = Vec::new();
    for row in read {
        let explains_failure = is_malformed || row.has_checksum();
        if explains_failure && !is_written(state, disk, row.id) {
            suspects.push(row.id);
        }
    }
    for volume in suspects {
        record(state, disk, volume, txn.began_unix_ms, CheckResult::Suspect(refusal.message.clone()));
    }
}

/// The damage that a new layer gets with its data. A copy fails at damage that a checksum still shows.
pub(super) fn inherited(state: &State, txn: &Txn, source: &LayerSource) -> Option<Box<FileCheck>> {
    // A replica would repair its point at every sync, from the same source.
    if matches!(txn.spec, Spec::AddPoint { .. }) {
        return None;
    }
    let hidden = |volume: &VolumeId| state.volumes.get(volume)?.check.clone().filter(|check| check.is_unverifiable);
    match source {
        LayerSource::Bytes(volume) => hidden(volume),
        LayerSource::Flatten(volumes) => volumes.iter().find_map(hidden),
        LayerSource::Link
        | LayerSource::LinkCopy(_)
        | LayerSource::Fresh
        | LayerSource::Changes { .. }
        | LayerSource::Received { .. } => None,
    }
}

/// The damage of a volume that a merge in place or QEMU has written into another one, with that one's place in the new
/// chain. Call it while the disk still has its old chain.
pub(super) fn of_merged_volume(state: &State, txn: &Txn, plan: &ChainPlan) -> Option<(usize, Box<FileCheck>)> {
    let is_live = txn.live().is_some();
    let is_in_place = txn.merges_by(MergeMethod::CopyUp) || txn.merges_by(MergeMethod::CommitDown);
    if !records_all_readings(state) || !(is_live || is_in_place) {
        return None;
    }
    let stays = |row: &Volume| plan.layers.iter().any(|layer| layer.volume.id == row.id);
    let (at, merged) = state.chain(plan.disk).enumerate().find(|(_, row)| !stays(row))?;
    // QEMU compares no checksum.
    let check = without_checksum(merged.fault().filter(|check| is_live || check.is_unverifiable)?);
    let is_commit = txn.merge_method().is_some_and(MergeMethod::is_commit);
    check.is_unverifiable.then(|| (at.saturating_sub(usize::from(is_commit)), check))
}

/// The reading with which an operator takes a volume's contents as they are.
pub(super) fn acceptance(state: &State, txn: &Txn) -> Option<Box<FileCheck>> {
    records_all_readings(state).then(|| Box::new(reading(state, txn.began_unix_ms, CheckResult::Sound)))
}
