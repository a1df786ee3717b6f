//! Stores and finds runs, and forgets saved memory that no longer fits a disk.

use crate::state::State;
use crate::tables::attachments::Access;
use crate::tables::attachments::Attachment;
use crate::tables::catalog::Placement;
use crate::tables::runs::Run;
use crate::tables::runs::SavedDisk;
use crate::tables::runs::Uuid;
use sdm_proto::feature_level::LEVEL_12;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::PlacementId;

/// Stores a run, but not its attachments.
pub(crate) fn put_run(state: &mut State, run: Run) {
    remove_run(state, run.id);
    state.index.runs_by_name.insert((run.name.clone(), run.id));
    for side in &run.sides {
        state.index.runs_by_worker.insert((side.worker, run.id));
    }
    state.runs.put(run.id, run);
}

pub(crate) fn remove_run(state: &mut State, id: Uuid) {
    let Some(run) = state.runs.get(&id) else { return };
    state.index.runs_by_name.remove(&(run.name.clone(), id));
    for side in &run.sides {
        state.index.runs_by_worker.remove(&(side.worker, id));
    }
    state.runs.remove(&id);
}

/// The saves of VMs that can be restored while the disk has this placement.
pub(crate) fn saves_at(state: &State, disk: DiskId, placement: PlacementId) -> impl Iterator<Item = SavedDisk> + '_ {
    let rows = state.saved_disks.from_key(&(disk, Uuid::nil())).map(|(_, saved)| *saved);
    rows.take_while(move |saved| saved.disk == disk).filter(move |saved| saved.placement == placement)
}

/// Records that the disk changes, so that no saved memory fits it any more.
pub(crate) fn forget_saves(state: &mut State, disk: DiskId) {
    let own = state.saved_disks.from_key(&(disk, Uuid::nil())).map(|(key, _)| *key).take_while(|(of, _)| *of == disk);
    for key in own.collect::<Vec<_>>() {
        state.saved_disks.remove(&key);
        end_save(state, key.1);
    }
}

/// Records that the VM's saved memory cannot be restored, so that it no longer protects any disk. From level 12 on.
pub(crate) fn end_save(state: &mut State, vm: Uuid) {
    if state.meta.feature_level < LEVEL_12 {
        return;
    }
    let own = state.saved_disks.values().filter(|saved| saved.vm == vm).map(|saved| (saved.disk, vm));
    for key in own.collect::<Vec<_>>() {
        state.saved_disks.remove(&key);
    }
}

/// The run that writes the disk.
#[must_use]
pub fn run_of_disk(state: &State, disk: DiskId) -> Option<&Run> {
    // A disk that has a writer has no readers.
    let writer = state.attachments_of(disk).next().filter(|attachment| attachment.access == Access::Write)?;
    run_of_attachment(state, writer)
}

#[must_use]
pub fn run_of_attachment<'s>(state: &'s State, attachment: &Attachment) -> Option<&'s Run> {
    state.runs.get(&attachment.vm()?)
}

/// Records that QEMU holds no lease for a disk that has moved to a domain without SANLock.
pub(crate) fn follow_placement(state: &mut State, placement: &Placement) {
    let leased = run_of_disk(state, placement.disk).filter(|run| run.is_leased(placement.disk));
    let Some(run) = leased else { return };
    if state.domains.get(&placement.domain).is_some_and(|domain| domain.sanlock.is_some()) {
        return;
    }
    let mut run = run.clone();
    for side in &mut run.sides {
        side.leased.remove(&placement.disk);
    }
    put_run(state, run);
}
