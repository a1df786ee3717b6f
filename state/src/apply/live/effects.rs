//! What each live operation changes in the catalog: before QEMU acts, at the commit, and at an abort.

use crate::apply::ApplyContext;
use crate::apply::disk::relocation;
use crate::apply::replicas;
use crate::apply::retirement::hold;
use crate::apply::vm::hotplug;
use crate::measurement::grown_size;
use crate::plan;
use crate::plan::chain_plan::ChainPlan;
use crate::state::State;
use crate::tables::catalog::IllegalReason;
use crate::tables::catalog::Volume;
use crate::tables::gc::proof::Doubt;
use crate::tables::txn::Built;
use crate::tables::txn::Outcome;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use crate::tables::txn::description::LiveForm;
use crate::tables::txn::live::Stage;
use crate::tables::work::VolumeResult;
use sdm_proto::ids::DiskId;
use sdm_proto::refusal::Refusal;
use sdm_proto::token::Token;

// A stored value, not a message: the state hash covers it.
const MARKED_BY: &str = "sdm";

/// Makes the catalog follow a finished operation. `results` are those of the last stage.
pub(super) fn commit(
    state: &mut State,
    context: &mut ApplyContext,
    txn: &mut Txn,
    results: &[VolumeResult],
) -> Outcome {
    let mut outcome = Outcome::default();
    let built = std::mem::take(&mut txn.built);
    let Some(form) = txn.live_form() else { return outcome };
    match form {
        LiveForm::Vm(change) => outcome = hotplug::commit(state, txn, change),
        LiveForm::Growth { disk, size } => {
            let leaf = state.chain(disk).last().map(|leaf| leaf.id);
            let grown: Vec<_> = results.iter().filter(|result| Some(result.volume) == leaf).cloned().collect();
            outcome = state.commit_resize(context, disk, Some(size), &grown);
        }
        LiveForm::Move { disk, to } if matches!(txn.spec, Spec::RelocateDisk { .. }) => {
            for built in built {
                outcome = relocation::commit(state, context, txn.id, built.token, disk, to, &built.volumes);
                outcome.bytes = relocation::copied_bytes(&built.marker, &built.volumes);
            }
        }
        LiveForm::Move { disk, to } => {
            for built in built {
                outcome = state.commit_move(context, txn.id, built.token, disk, to, &built.volumes);
                outcome.bytes = built.volumes.iter().map(|row| row.file_size).fold(0, u64::saturating_add);
            }
        }
        LiveForm::Snapshot { .. } | LiveForm::AddLeaf => {
            for built in built {
                let Some(chain_plan) = plan::vm::live::chain_plan(state, txn, &built.marker) else { continue };
                outcome = state.put_built(context, txn, &chain_plan, built.token, &built.volumes);
            }
        }
        LiveForm::Merge { .. } => {
            for built in built {
                let Some(chain_plan) = plan::vm::live::chain_plan(state, txn, &built.marker) else { continue };
                outcome = put_merged(state, context, txn, &chain_plan, &built);
            }
        }
        LiveForm::SnapshotByCommit { .. } => {
            for built in built {
                let Some(chain_plan) = plan::vm::live::chain_plan(state, txn, &built.marker) else { continue };
                let leaf = state.chain(chain_plan.disk).last().cloned();
                let creator = creator_of(state, chain_plan.disk);
                outcome = put_merged(state, context, txn, &chain_plan, &built);
                let garbage = creator.and_then(|creator| state.garbage_created_by(creator)).map(|row| row.id);
                if let Some((leaf, garbage)) = leaf.zip(garbage) {
                    replicas::leaf_replaced(state, txn, chain_plan.disk, &leaf, garbage);
                }
            }
        }
    }
    outcome
}

/// The attempt that built the disk's placement.
pub(super) fn creator_of(state: &State, disk: DiskId) -> Option<Token> {
    Some(state.placements.get(&state.disks.get(&disk)?.placement)?.token)
}

fn put_merged(
    state: &mut State,
    context: &mut ApplyContext,
    txn: &Txn,
    chain_plan: &ChainPlan,
    built: &Built,
) -> Outcome {
    let outcome = state.put_built(context, txn, chain_plan, built.token, &built.volumes);
    // A commit can grow its base, and in a block domain the new placement shares that volume's `.meta`.
    if crate::shared_storage::block::layout(state, built.domain).is_some() {
        state.project(context, built.placement);
    }
    outcome
}

/// Makes the catalog follow the disks that QEMU has switched although the transaction is aborted. They get no snapshot,
/// because the other disks have none of that instant. Returns the attempts that built their old placements.
pub(super) fn keep_switched(state: &mut State, context: &mut ApplyContext, txn: &mut Txn) -> Vec<Token> {
    let Some(live) = txn.live().cloned() else { return Vec::new() };
    let is_switched = |built: &mut Built| built.marker.disk.is_some_and(|disk| live.has_switched(disk));
    let switched: Vec<Built> = txn.built.extract_if(.., is_switched).collect();
    let mut creators = Vec::new();
    for built in switched {
        let Some(mut chain_plan) = plan::vm::live::chain_plan(state, txn, &built.marker) else { continue };
        if let [.., anchor, _leaf] = &mut chain_plan.layers[..] {
            anchor.volume.snapshot = None;
        }
        creators.extend(creator_of(state, chain_plan.disk));
        put_merged(state, context, txn, &chain_plan, &built);
        state.note(txn, format!("disk {} keeps the new chain, to which QEMU has switched", chain_plan.name));
    }
    creators
}

/// Runs when a transaction is aborted in a stage after its builds.
pub(super) fn undo(state: &mut State, context: &mut ApplyContext, txn: &Txn, refusal: &Refusal) {
    hotplug::undo(state, txn, refusal);
    state.project_after_abort(context, txn, refusal);
}

/// Records the sizes of the old chains, which an unfinished growth or block job may have changed.
pub(super) fn follow_sizes(state: &mut State, context: &mut ApplyContext, txn: &Txn, results: &[VolumeResult]) {
    for disk in txn.live().into_iter().flat_map(|live| &live.disks) {
        let Some(disk) = state.disks.get(disk).cloned() else { continue };
        for result in results.iter().filter(|result| disk.volumes.contains(&result.volume)) {
            let Some(row) = state.volumes.get(&result.volume).cloned() else { continue };
            // A volume must not be larger than its child.
            let most = state.child_in_chain(disk.id, row.id).map_or(u64::MAX, |child| child.virtual_size);
            let grown = grown_size(&row, result.virtual_size.min(most));
            let VolumeResult { file_size, allocated_bytes, .. } = *result;
            state.put_volume(Volume {
                virtual_size: grown.unwrap_or(row.virtual_size),
                file_size,
                allocated_bytes,
                ..row
            });
            if grown.is_some() {
                state.project(context, disk.placement);
            }
        }
    }
}

/// Holds the garbage that these attempts built, if it lost without a living QEMU.
pub(super) fn hold_losers(state: &mut State, txn: &mut Txn, creators: &[Token]) {
    if !txn.live().is_some_and(|live| live.holds_loser) {
        return;
    }
    for creator in creators {
        let Some(id) = state.garbage_created_by(*creator).map(|row| row.id) else { continue };
        state.note(txn, format!("garbage {id} is held; when you have checked the guest's data: sdm gc unhold {id}"));
        hold(state, id, &Doubt::InterruptedSwitch);
    }
}

/// Marks the leaves illegal if the transaction ends without a result although QEMU may have changed their chains.
pub(super) fn mark_uncertain_disks_illegal(state: &mut State, context: &mut ApplyContext, txn: &mut Txn) {
    for leaf in uncertain_leaves(state, txn) {
        let reason =
            format!("transaction {} ended without a result, so the chain may lack the guest's last writes", txn.id);
        let text =
            format!("volume {0} is illegal until you have checked it: sdm volume set-legal {0} --reason TEXT", leaf.id);
        state.note(txn, text);
        let placement =
            state.users_of(leaf.id).next().and_then(|disk| state.disks.get(&disk)).map(|disk| disk.placement);
        state.put_legality(leaf, false, MARKED_BY, IllegalReason::Other(reason.into()));
        if let Some(placement) = placement {
            state.project(context, placement);
        }
    }
}

/// The legal leaves of the disks for which the catalog's chain may no longer be the guest's.
fn uncertain_leaves(state: &State, txn: &Txn) -> Vec<Volume> {
    let changes_chain = |stage| matches!(stage, Stage::Snapshot | Stage::Pull | Stage::Commit | Stage::Switch);
    let live = txn.live().into_iter().filter(|live| changes_chain(live.stage) || live.unknown.is_some());
    let leaves = live.flat_map(|live| &live.disks).filter_map(|disk| state.chain(*disk).last());
    leaves.filter(|leaf| leaf.legal).cloned().collect()
}
