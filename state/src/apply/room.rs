//! Gives up the garbage that is only kept for convenience: replaced files that a mirror may read, and old leaves that spare
//! a replica a comparison. From level 12 on.

use super::ApplyContext;
use super::replicas::release_replaced;
use crate::plan::needs::Threat;
use crate::plan::needs::is_needed;
use crate::plan::tasks::space;
use crate::state::State;
use crate::tables::replicas::Replica;
use crate::tables::txn::MergeMethod;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use sdm_proto::feature_level::LEVEL_12;
use sdm_proto::ids::DomainId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Refusal;
use sdm_proto::token::Token;

/// Returns the domain if a task's step has lacked space there, and can be repeated. A client sends an import only once.
pub(super) fn make_for_step(state: &mut State, step: &Txn, refusal: &Refusal) -> Option<DomainId> {
    let is_import = matches!(step.spec, Spec::ImportDisk { .. });
    // The worker judges the repetition, and an older one would write past the floor.
    let has_old_worker = state.workers.values().any(|worker| worker.is_live() && !worker.supports(LEVEL_12));
    if state.meta.feature_level < LEVEL_12 || refusal.reason != Reason::NoSpace || is_import || has_old_worker {
        return None;
    }
    let domain = space::written_domain(state, &step.spec)?;
    release_expendable(state, domain);
    Some(domain)
}

/// Returns whether the collector can now delete anything in the domain.
pub(super) fn release_expendable(state: &mut State, domain: DomainId) -> bool {
    if state.meta.feature_level < LEVEL_12 {
        return false;
    }
    let is_here = |replica: &&Replica| replica.targets().any(|disk| state.domain_of_disk(disk) == Some(domain));
    for replica in state.replicas.values().filter(is_here).cloned().collect::<Vec<_>>() {
        release_replaced(state, &replica);
    }
    let kept: Vec<Token> =
        state.garbage_in(domain).filter(|row| row.leaf_of.is_some() && !row.is_given_up).map(|row| row.id).collect();
    let now_ms = state.meta.clock_ms;
    for id in kept {
        // A sync waits only for garbage that has lately become due.
        state.change_garbage(id, |row| (row.is_given_up, row.due_ms) = (true, row.due_ms.max(now_ms)));
    }
    state.garbage_in(domain).any(|row| !is_needed(state, row, Threat::Deletion))
}

/// Starts to delete the kept placements whose links would keep a merge in place from writing its volume.
pub(super) fn collect_kept_links(state: &mut State, context: &mut ApplyContext, txn: &Txn) {
    let Spec::DeleteSnapshot { disk, volume, .. } = txn.spec else { return };
    if state.meta.feature_level < LEVEL_12 || !txn.merges_by(MergeMethod::CopyUp) {
        return;
    }
    let Some(domain) = state.domain_of_disk(disk) else { return };
    let linking = state.garbage_in(domain).filter(|row| row.leaf_of == Some(disk) && row.volumes.contains(&volume));
    for id in linking.map(|row| row.id).collect::<Vec<_>>() {
        state.change_garbage(id, |row| row.is_given_up = true);
        state.collect_one(context, id);
    }
}
