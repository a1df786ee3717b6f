//! Decides where a stopped disk's snapshot can be deleted by writing the layer above into it, and where that is cheaper
//! than a copy of both.

use crate::plan::chain_plan::size_for;
use crate::plan::domain::block_space::data_bytes;
use crate::plan::needs::Threat;
use crate::plan::needs::is_needed;
use crate::plan::vm::live_merge::Merge;
use crate::runs::run_of_disk;
use crate::shared_storage::confirmation::refuse_unconfirmed;
use crate::state::State;
use crate::state::replicas::holding_replica;
use crate::tables::catalog::Format;
use crate::tables::catalog::Volume;
use crate::tables::gc::garbage::Garbage;
use crate::tables::txn::Marker;
use crate::tables::txn::MergeMethod;
use crate::tables::txn::MergeStage;
use crate::tables::txn::Txn;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::VolumeId;

/// A commit passes over the upper layer's data four times, on one thread. Below this ratio a copy is about as quick.
const SIZE_RATIO_MIN: u64 = 4;

/// Whether a commit may ever write the volume while its disk is stopped.
#[must_use]
pub fn is_commit_target(state: &State, volume: &Volume) -> bool {
    let is_large = data_bytes(volume) >= state.meta.settings.commit_bytes_min;
    // Mirrors read a replica's files, and a point must stay until its merge commits.
    let is_replica = holding_replica(state, volume.disk).is_some();
    state.meta.feature_level >= LEVEL_10 && is_large && !is_replica
}

/// The commit into this volume, if the catalog knows nothing against it.
pub(crate) fn possible_commit(state: &State, disk: DiskId, volume: VolumeId) -> Option<Merge<'_>> {
    let merge = Merge::new(state, state.disks.get(&disk)?, volume, MergeMethod::CommitDown)?;
    if !is_commit_target(state, merge.lower) || run_of_disk(state, disk).is_some() {
        return None;
    }
    let is_own = merge.lower.disk == disk && merge.upper.disk == disk;
    if !is_own || merge.disk.foreign_chain.is_some() || !has_one_size(&merge) {
        return None;
    }
    // A copy verifies both layers.
    refuse_unconfirmed(state, merge.disk, [merge.lower, merge.upper]).ok()?;
    let is_kept = |row: &Garbage| is_needed(state, row, Threat::Commit);
    if state.is_used_beside(merge.disk, volume) || linking_garbage(state, &merge).any(is_kept) {
        return None;
    }
    let mut workers = state.workers_reaching(state.domain_of_disk(disk)?);
    workers.all(|worker| worker.supports(LEVEL_10)).then_some(merge)
}

fn has_one_size(merge: &Merge<'_>) -> bool {
    let lower_bytes = match merge.lower.format {
        // The row has the size before the file was padded.
        Format::Raw => size_for(Format::Qcow2, merge.lower.virtual_size),
        Format::Qcow2 => merge.lower.virtual_size,
    };
    lower_bytes == merge.upper.virtual_size
}

/// Whether the commit is preferred to a copy that fits.
pub(crate) fn is_preferred(state: &State, merge: &Merge<'_>) -> bool {
    let is_cheaper = data_bytes(merge.lower) / SIZE_RATIO_MIN >= data_bytes(merge.upper);
    is_cheaper || state.meta.settings.commit_bytes_min == 0
}

/// Whether the lower volume has lost its snapshot to a commit. It may then have most of the data, so only a worker can
/// count the space that is still needed.
pub(crate) fn has_begun(merge: &Merge<'_>) -> bool {
    merge.lower.overwritten && merge.lower.snapshot.is_none()
}

/// The old placements that still have the volume which the commit writes.
pub(crate) fn linking_garbage<'s>(state: &'s State, merge: &Merge<'s>) -> impl Iterator<Item = &'s Garbage> + use<'s> {
    let volume = merge.lower.id;
    let rows = state.domain_of_disk(merge.disk.id).into_iter().flat_map(|domain| state.garbage_in(domain));
    rows.filter(move |row| row.volumes.contains(&volume))
}

/// The commit that the transaction does on a stopped disk.
pub(crate) fn commit_of<'s>(state: &'s State, txn: &Txn) -> Option<Merge<'s>> {
    if txn.merges_by(MergeMethod::CommitDown) { Merge::of(state, txn) } else { None }
}

/// The marker of the current stage of a snapshot's deletion.
pub(crate) fn merge_marker(state: &State, txn: &Txn) -> Option<Marker> {
    let Some(merge) = commit_of(state, txn) else { return state.marker(txn.id, &txn.spec, txn.stage()) };
    let volumes = match txn.merge_stage()? {
        MergeStage::Write => vec![merge.lower.id],
        MergeStage::Relink => merge.layers(state).iter().map(|layer| layer.volume.id).collect(),
    };
    Some(Marker::new(merge.disk.id, volumes))
}
