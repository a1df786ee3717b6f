//! Commits a move that keeps shared volumes shared.

use crate::apply::ApplyContext;
use crate::apply::replicas;
use crate::shared_storage::block;
use crate::shared_storage::copies::user_of_other_copy;
use crate::state::State;
use crate::state::runs::saves_at;
use crate::tables::catalog::Volume;
use crate::tables::runs::SavedDisk;
use crate::tables::txn::Marker;
use crate::tables::txn::Outcome;
use crate::tables::work::VolumeResult;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::TxnId;
use sdm_proto::token::Token;

/// Switches the disk to the placement that the attempt `token` has built.
pub(in crate::apply) fn commit(
    state: &mut State,
    context: &mut ApplyContext,
    txn: TxnId,
    token: Token,
    disk: DiskId,
    to: DomainId,
    results: &[VolumeResult],
) -> Outcome {
    let Some(old) = state.disks.get(&disk).and_then(|row| state.placements.get(&row.placement)).cloned() else {
        return Outcome::default();
    };
    record_first_copies(state, disk, old.id);
    state.commit_move(context, txn, token, disk, to, results);
    if let Some(leaf) = results.last() {
        replace_leaf(state, disk, leaf);
    }
    // Only the maps tell which copies the old placement shares.
    if let Some(bytes) = block::own_bytes(state, old.id)
        && let Some(garbage) = state.garbage_created_by(old.token)
    {
        state.change_garbage(garbage.id, |row| row.bytes = bytes);
    }
    let outcome = state.outcome_of_disk(disk);
    let placement = token.placement(state.cluster_id());
    if old.domain == to {
        // The data and its stable paths are the same, so a saved VM can still be restored.
        for saved in saves_at(state, disk, old.id).collect::<Vec<_>>() {
            state.saved_disks.put((disk, saved.vm), SavedDisk { placement, ..saved });
        }
    } else {
        for sharer in state.only_sharers(to, disk, &outcome.volumes) {
            state.project(context, sharer);
        }
        replicas::disk_moved(state, disk, to);
    }
    // A linked volume keeps its `.meta` in a block domain, and other disks may have stopped sharing during the copy.
    state.project(context, placement);
    outcome
}

/// Lets later moves link without a comparison, if all users of a volume had the copy that this move has read.
fn record_first_copies(state: &mut State, disk: DiskId, source: PlacementId) {
    for row in state.chain(disk).filter(|row| !row.has_equal_copies).cloned().collect::<Vec<_>>() {
        let is_shared = state.volume_users(row.id).nth(1).is_some();
        if is_shared && user_of_other_copy(state, source, row.id).is_none() {
            state.put_volume(Volume { has_equal_copies: true, ..row });
        }
    }
}

/// The bytes of the volumes that were not linked.
pub(in crate::apply) fn copied_bytes(marker: &Marker, results: &[VolumeResult]) -> u64 {
    let copied = results.iter().filter(|result| !marker.links.contains_key(&result.volume));
    copied.map(|result| result.file_size).fold(0, u64::saturating_add)
}

/// Gives the disk the target of its mirror as its leaf, if that has a new id.
fn replace_leaf(state: &mut State, disk: DiskId, result: &VolumeResult) {
    let Some(old) = state.chain(disk).last().filter(|leaf| leaf.id != result.volume).cloned() else { return };
    let Some(mut disk) = state.disks.get(&disk).cloned() else { return };
    let old_id = old.id;
    let VolumeResult { volume: id, file_size, allocated_bytes, .. } = *result;
    state.put_volume(Volume { id, disk: disk.id, file_size, allocated_bytes, overwritten: false, ..old });
    disk.volumes.pop();
    disk.volumes.push(id);
    state.put_disk(disk);
    state.forget_unused(&[old_id]);
}
