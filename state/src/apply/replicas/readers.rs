//! Keeps a replica's task from failing or delaying a transaction that reads a snapshot.

use crate::apply::ApplyContext;
use crate::plan::replicas::locks::read_disk;
use crate::plan::tasks::builds;
use crate::state::State;
use crate::state::replicas::holding_replica;
use crate::tables::replicas::Expiry;
use crate::tables::tasks::Goal;
use crate::tables::txn::Spec;
use crate::tables::work::Owner;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

/// Aborts the merge that a reader of a replica's point would have to wait for. The next sync repeats it.
pub(in crate::apply) fn yield_to_reader(state: &mut State, context: &mut ApplyContext, spec: &Spec) {
    if let Some(build) = spec.goal().and_then(Goal::build) {
        for step in build.disks.iter().filter_map(|disk| builds::creation(build, 0, disk).ok()) {
            yield_to_reader(state, context, &step);
        }
    }
    let Some(replica) = read_disk(state, spec).and_then(|disk| holding_replica(state, disk)) else { return };
    let Some(task) = replica.task.as_ref().filter(|task| task.progress.expiry == Expiry::AfterSync) else { return };
    let Some(step) = task.step.and_then(|id| state.txns.get(&id)) else { return };
    let (Spec::DeleteSnapshot { disk, .. } | Spec::FlattenDisk { disk }) = step.spec else { return };
    if replica.targets().any(|target| target == disk) {
        let step = step.id;
        let message = format!("a point of replica {} is being read", replica.name);
        state.abort(context, step, Refusal::new(Class::Aborted, Reason::ReplicaBusy, message), true);
    }
}

/// Whether a sync has replaced the placement that the reader's attempt was told of. The next attempt gets the new one.
pub(in crate::apply) fn has_outdated_order(state: &State, owner: Owner) -> bool {
    let disk = state.owning_txn(owner).and_then(|txn| state.disks.get(&read_disk(state, &txn.spec)?));
    let attempt = state.work_of(owner).and_then(|work| work.attempt.as_ref());
    let Some((disk, attempt)) = disk.zip(attempt) else { return false };
    let builder = state.placements.get(&disk.placement).and_then(|placement| state.txns.get(&placement.txn));
    builder.is_some_and(|txn| txn.changed_index > attempt.token.index)
}
