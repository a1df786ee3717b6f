//! Describes the stages of an operation on a running VM for a dry run.

use super::PlacementShown;
use super::build_words;
use super::placement_shown;
use crate::plan;
use crate::plan::vm::live_merge::Merge;
use crate::plan::work_kind::WorkKind;
use crate::state::State;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use crate::tables::txn::description::LiveForm;
use crate::tables::txn::live::Live;
use crate::tables::txn::live::Operation;

const SWITCH: &str = "pause the guest briefly and switch it to the new chain; this step cannot be aborted";
const FLUSH: &str = "pause the guest briefly, so that QEMU writes its tables to the storage";
const RELINK: &str = "move the disk's stable path to the new placement; the old placement becomes garbage";

/// The steps, placements and log entries of a draft that is live.
pub(super) fn shown_work(state: &State, draft: &Txn, live: &Live) -> (Vec<String>, Vec<PlacementShown>, u32) {
    let disks = if live.operation.builds() { &live.disks[..] } else { &[] };
    let built = disks.iter().filter_map(|disk| {
        let marker = plan::vm::live::marker(state, draft, &Live { disks: vec![*disk], ..live.clone() })?;
        plan::vm::live::chain_plan(state, draft, &marker)
    });
    let (mut steps, mut placements): (Vec<_>, Vec<_>) =
        built.map(|chain_plan| (build_words(&chain_plan), placement_shown(&chain_plan))).unzip();
    if let (WorkKind::Job(job), [placement]) = (state.work_kind(draft), &mut placements[..]) {
        placement.reserved_bytes = job.reserved_bytes;
    }
    if let (Some(merge), [placement]) = (Merge::of(state, draft), &mut placements[..]) {
        placement.reserved_bytes = merge.reserved_bytes();
    }
    let (actions, stages) = actions(state, &draft.spec, live);
    let entries = u32::try_from(steps.len() + stages + 1).unwrap_or(u32::MAX);
    steps.extend(actions);
    (steps, placements, entries)
}

/// What happens after the builds, and in how many stages.
fn actions(state: &State, spec: &Spec, live: &Live) -> (Vec<String>, usize) {
    let vm = format!("VM {} on host {}", live.label(), state.worker_label(live.worker));
    match (live.operation, spec) {
        (Operation::Snapshot, _) => {
            let freeze = match spec.describe().live {
                Some(LiveForm::Snapshot { freeze: false, .. }) => "without freezing its file systems",
                Some(LiveForm::Snapshot { options, .. }) if options.required => {
                    "but only if its guest agent freezes its file systems"
                }
                _ => "with its file systems frozen if its guest agent answers",
            };
            (vec![format!("switch {vm} to the new leaf volumes at one instant, {freeze}")], 1)
        }
        (Operation::AddLeaf, _) => (vec![format!("switch {vm} to a new leaf volume")], 1),
        (Operation::Growth, _) => {
            (vec![format!("have QEMU grow the disk of {vm}; the guest sees the new size at once")], 1)
        }
        (Operation::Move, _) => {
            let mirror = format!("have QEMU mirror the leaf volume while {vm} runs; this step can be aborted");
            (vec![mirror, SWITCH.to_owned()], 2)
        }
        (Operation::MergeByPull, _) => {
            let pull = format!("have QEMU pull the snapshot's data into the leaf volume while {vm} runs");
            (vec![pull, FLUSH.to_owned(), RELINK.to_owned()], 2)
        }
        (Operation::MergeByCommit, _) => {
            let commit =
                format!("have QEMU commit the layer above the snapshot into the snapshot's volume while {vm} runs");
            let is_leaf = matches!(spec, Spec::DeleteSnapshot { disk, volume, .. }
                if state.child_in_chain(*disk, *volume) == state.chain(*disk).last());
            let (finish, stages) = if is_leaf { (SWITCH, 3) } else { (FLUSH, 2) };
            (vec![commit, finish.to_owned(), RELINK.to_owned()], stages)
        }
        (Operation::SnapshotByCommit, _) => {
            let commit = format!("have QEMU commit each leaf volume into its parent while {vm} runs");
            (vec![commit, SWITCH.to_owned(), RELINK.to_owned()], 3)
        }
        (Operation::Stop, _) => {
            (vec![format!("have libvirt stop {vm}; its disks are detached when it has stopped")], 1)
        }
        (Operation::Resume, _) => (vec![format!("have libvirt resume {vm}")], 1),
        (Operation::Reboot, _) => (vec![format!("have libvirt ask the guest of {vm} to reboot")], 1),
        (Operation::Plug, _) => (vec![format!("attach the disk, and have libvirt plug it into {vm}")], 1),
        (Operation::Unplug, _) => (vec![format!("ask the guest of {vm} to release the disk, then detach it")], 1),
    }
}
