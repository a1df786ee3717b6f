//! Checks each deletion in the step in which it removes a directory. Nothing that is visible, restorable, held or still
//! being built may be deleted. `fencing` checks that workers stay within their orders.

use crate::history::Guarantee;
use crate::sim::shared::Phase;
use crate::sim::shared::Shared;
use sdm_raft_store::StateView;

/// Checks the deletions of the last step. `restore` checks what a rollback and a restore have left.
pub fn check(shared: &Shared) {
    if *shared.phase.borrow() >= Phase::RolledBack {
        return;
    }
    for dir in shared.storage.journal.take_deleted() {
        shared.coverage().count("deletions-checked");
        if let Some(why) = shared.applied.newest().and_then(|view| why_needed(&view, &dir)) {
            shared.violated(Guarantee::Fenced, format!("directory {dir} was deleted although {why}"));
        }
    }
}

/// Why this directory under `images/` must not be deleted, if there is a reason.
fn why_needed(view: &StateView, dir: &str) -> Option<String> {
    let state = &view.state;
    if let Some(disk) = state.disks.values().find(|disk| disk.placement.to_string() == dir) {
        return Some(format!("it holds disk {}", disk.name));
    }
    for garbage in state.garbage.values().filter(|row| row.placement.is_some_and(|id| id.to_string() == dir)) {
        if garbage.held.is_some() {
            return Some(format!("garbage {} is held", garbage.id));
        }
        // A deletion that is assigned too early also dooms the garbage, so the due time is checked separately.
        let is_kept = !garbage.is_deletion_assigned() || state.meta.clock_ms < garbage.due_ms;
        if let Some(trash) = garbage.trash.as_ref().filter(|_| is_kept) {
            return Some(format!("the trash must still keep disk {} in it", trash.disk.name));
        }
    }
    let cluster = state.cluster_id();
    let steps = state.txns.values().filter_map(|txn| txn.step.as_ref());
    let work = steps.chain(state.jobs.values().map(|job| &job.work));
    work.filter_map(|work| Some(work.attempt.as_ref()?.token))
        .find(|token| token.temporary_name(cluster) == dir || token.placement(cluster).to_string() == dir)
        .map(|token| format!("attempt {token} is still building it"))
}
