//! Whether a deletion was right, in the step in which it takes a folder away: nothing that is visible, restorable, held or
//! being made under a lock may go. It looks into the members' applied states and asks nobody, so it changes no run. That
//! a worker does what its order says, and no more, is for `fencing`.

use crate::history::Promise;
use crate::sim::shared::Phase;
use crate::sim::shared::Shared;
use sdm_raft_store::StateView;

/// Judges those of the last step. What a restored cluster may touch is for `restoration`.
pub fn judge(shared: &Shared) {
    if *shared.phase.borrow() >= Phase::Lost {
        return;
    }
    for folder in shared.storage.journal.take_deleted() {
        shared.coverage().count("deletions-judged");
        if let Some(why) = shared.applied.newest().and_then(|view| why_needed(&view, &folder)) {
            shared.violated(Promise::Fenced, format!("the folder {folder} was deleted, and {why}"));
        }
    }
}

/// Why this folder beneath `images/` must not be deleted; None when nothing speaks against it.
fn why_needed(view: &StateView, folder: &str) -> Option<String> {
    let state = &view.state;
    if let Some(disk) = state.disks.values().find(|disk| disk.placement.to_string() == folder) {
        return Some(format!("disk {} lies in it", disk.name));
    }
    for garbage in state.garbage.values().filter(|row| row.placement.is_some_and(|id| id.to_string() == folder)) {
        if garbage.held.is_some() {
            return Some(format!("garbage {} is held", garbage.id));
        }
        // A deletion that is assigned too early dooms it as well: so the time counts by itself.
        let is_kept = !garbage.is_doomed() || state.meta.clock_ms < garbage.due_ms;
        if let Some(trash) = garbage.trash.as_ref().filter(|_| is_kept) {
            return Some(format!("the trash is to keep disk {} in it", trash.disk.name));
        }
    }
    let cluster = state.cluster_id();
    let steps = state.txns.values().filter_map(|txn| txn.step.as_ref());
    let work = steps.chain(state.jobs.values().map(|job| &job.work));
    work.filter_map(|work| Some(work.attempt.as_ref()?.token))
        .find(|token| token.dot_name(cluster) == folder || token.placement(cluster).to_string() == folder)
        .map(|token| format!("attempt {token} still makes it"))
}
