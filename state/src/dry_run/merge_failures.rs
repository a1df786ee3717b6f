//! Explains why a merge in the background has failed. Dry runs find the command that would succeed.

use crate::pending_merges::merge_command;
use crate::pending_merges::only_user;
use crate::plan::disk::commits::possible_commit;
use crate::state::State;
use crate::tables::catalog::Volume;
use crate::tables::txn::Spec;
use sdm_proto::reason::Reason;

/// A message and a hint, if the merge has failed and an operator could repeat it.
#[must_use]
pub fn merge_failure(state: &State, volume: &Volume) -> Option<(String, String)> {
    let merge = volume.pending_merge.as_ref()?;
    let error = merge.error.as_ref().filter(|error| merge.is_stopped || error.reason != Reason::MergePostponed)?;
    let disk = only_user(state, volume)?;
    let next = if merge.is_stopped { "is stopped" } else { "will be repeated" };
    let what = if merge.under_guest { "a former leaf" } else { "a deleted snapshot" };
    let message = format!("the merge of {what} of disk {} {next}: {}", disk.name, error.message);
    let command = merge_command(state, disk, volume);
    let fits = |in_place| {
        let plan = state.dry_run(&Spec::DeleteSnapshot { disk: disk.id, volume: volume.id, in_place }, None);
        !plan.is_err_and(|refusal| refusal.reason == Reason::NoSpace)
    };
    // An operator's deletion can commit, which the merge in the background never does.
    let can_commit = || possible_commit(state, disk.id, volume.id).is_some() && fits(false);
    let hint = if error.reason != Reason::NoSpace || can_commit() {
        format!("to merge it now: {command}")
    } else if fits(true) {
        format!("to merge it now: {command} --in-place")
    } else {
        format!("add space to the domain or delete disks in it, then merge it: {command}")
    };
    Some((message, hint))
}
