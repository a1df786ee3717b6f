//! Stores runs, and forgets saved memory that no longer fits a disk.

use crate::state::State;
use crate::tables::runs::Run;
use crate::tables::runs::Uuid;
use sdm_proto::ids::DiskId;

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

/// Records that the disk changes, so that no saved memory fits it any more.
pub(crate) fn forget_saves(state: &mut State, disk: DiskId) {
    let own = state.saved_disks.from_key(&(disk, Uuid::nil())).map(|(key, _)| *key).take_while(|(of, _)| *of == disk);
    for key in own.collect::<Vec<_>>() {
        state.saved_disks.remove(&key);
    }
}
