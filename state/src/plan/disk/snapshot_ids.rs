//! Finds the volume of the snapshot that a request names. A live deletion can move a snapshot to another volume while a
//! request is in flight or waits for its locks. A request therefore carries the snapshot's id until its locks are granted.

use crate::state::State;
use crate::tables::txn::Spec;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

/// The request with the snapshot's id replaced by that of its volume.
///
/// # Errors
/// The snapshot is deleted, although its volume is still in the chain.
pub(crate) fn with_snapshot_volume(state: &State, spec: &Spec) -> Result<Option<Spec>, Refusal> {
    let description = spec.describe();
    let (Some(disk), Some(id)) = (&description.disk, &description.snapshot) else {
        return Ok(None);
    };
    if let Some(row) = state.chain(*disk).find(|row| row.snapshot_id() == Some(*id)) {
        let mut spec = spec.clone();
        if let Some(volume) = spec.snapshot_mut() {
            *volume = row.id;
        }
        return Ok(Some(spec));
    }
    let deleted = state.chain(*disk).find(|row| row.id == *id && (row.overwritten || row.pending_merge.is_some()));
    let (Some(row), Some(disk)) = (deleted, state.disks.get(disk)) else { return Ok(None) };
    // What an aborted or deferred deletion leaves can only be deleted.
    if row.snapshot.is_none() && matches!(spec, Spec::DeleteSnapshot { .. }) {
        return Ok(None);
    }
    let message = format!("snapshot {id} of disk {} was deleted", disk.name);
    Err(Refusal::new(Class::NotFound, Reason::SnapshotNotFound, message)
        .hint(format!("sdm snapshot list {}", disk.name)))
}
