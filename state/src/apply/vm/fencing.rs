//! Ends the sides of a fenced host, so that their VMs can start elsewhere. A lost session alone ends nothing.

use super::definitions::host_fenced;
use super::runs::end_side;
use crate::apply::ApplyContext;
use crate::apply::block::grants;
use crate::apply::block::guests;
use crate::apply::cluster::later_changes::record_fenced_host;
use crate::apply::work::lease_fencing;
use crate::runs;
use crate::runs::fencing::covering_leases;
use crate::runs::fencing::leased_domains;
use crate::runs::fencing::merges_without_lease;
use crate::runs::fencing::written_domains;
use crate::shared_storage::reservations;
use crate::state::State;
use crate::state::runs::put_run;
use crate::tables::events::Kind;
use crate::tables::runs::Run;
use crate::tables::runs::RunSide;
use crate::tables::runs::Uuid;
use crate::tables::table::Table;
use sdm_proto::feature_level::LEVEL_9;
use sdm_proto::ids::WorkerId;

/// Ends all sides of a host that was rebooted or confirmed down.
pub(crate) fn fence_host(state: &mut State, context: &mut ApplyContext, worker: WorkerId, evidence: &str) {
    for vm in runs::runs_at(state, worker).map(|(run, _)| run.id).collect::<Vec<_>>() {
        end_side(state, context, vm, worker, evidence);
        host_fenced(state, vm, worker);
    }
}

/// Records a host's place in the lockspaces of its VMs' leases, before its worker is lost and its reports are dropped.
pub(crate) fn record_leases(state: &mut State, id: WorkerId) {
    let Some(worker) = state.workers.get(&id).cloned() else { return };
    let leased = runs::runs_at(state, id).filter(|(_, side)| !side.leased.is_empty());
    for mut run in leased.map(|(run, _)| run.clone()).collect::<Vec<_>>() {
        for side in run.sides.iter_mut().filter(|side| side.worker == id) {
            // A worker that has just restarted has not reported yet, so the earlier record still applies.
            let has_reported = !worker.lockspaces.is_unset();
            let earlier = |domain| if has_reported { None } else { side.leases.get(&domain).copied() };
            let host = |domain| Some((domain, worker.joined(domain).or_else(|| earlier(domain))?));
            side.leases = leased_domains(state, side).into_iter().filter_map(host).collect();
        }
        put_run(state, run);
    }
}

/// Reports the guests that a worker may have left frozen or paused when it was lost.
pub(crate) fn report_interrupted(state: &mut State, worker: WorkerId) {
    if state.meta.feature_level < LEVEL_9 {
        return;
    }
    let found = runs::runs_at(state, worker)
        .filter_map(|(run, _)| Some((runs::interrupted(state, run)?, runs::vm_object(state, run))));
    for (condition, object) in found.collect::<Vec<_>>() {
        state.emit_event(condition.event_kind(), object, None, condition.text().to_owned());
    }
}

/// Keeps the runs of a backup, because their VMs may still run. Since the backup, their hosts may have joined the
/// lockspaces again, and any disk may have been written.
pub(in crate::apply) fn forget_evidence(state: &mut State) {
    state.saved_disks = Table::default();
    for mut run in state.runs.values().cloned().collect::<Vec<_>>() {
        for side in &mut run.sides {
            side.leases.clear();
        }
        put_run(state, run);
    }
}

/// Ends the sides whose host sanlock shows to be gone from the lockspaces of all their leases, or whose keys are revoked.
pub(in crate::apply) fn fence_gone_sides(state: &mut State, context: &mut ApplyContext) {
    let proven = |(run, side): (&Run, &RunSide)| {
        let domains = run.disks.keys().flat_map(|disk| written_domains(state, *disk));
        let revoked: Option<Vec<_>> =
            domains.map(|domain| reservations::evidence(state, side.worker, domain)).collect();
        if let Some(evidence) = revoked.and_then(|mut all| all.pop()) {
            return Some((run.id, side.worker, evidence));
        }
        if merges_without_lease(state, run) {
            return None;
        }
        let leases = covering_leases(state, run, side)?;
        let evidence = leases.into_iter().map(|lease| lease_fencing::evidence(state, side.worker, lease));
        Some((run.id, side.worker, evidence.collect::<Option<Vec<String>>>()?.pop()?))
    };
    let gone: Vec<(Uuid, WorkerId, String)> = runs::lost_sides(state).filter_map(proven).collect();
    for (vm, worker, evidence) in gone {
        state.emit_event(Kind::WorkerFenced, format!("worker/{}", state.worker_label(worker)), None, evidence.clone());
        let disks = state.runs.get(&vm).map(|run| run.disks.clone()).unwrap_or_default();
        end_side(state, context, vm, worker, &evidence);
        record_fenced_host(state, worker);
        host_fenced(state, vm, worker);
        guests::follow_attachments(state, context);
        grants::fence(state, worker, |_, grant| grant.guest.is_some_and(|guest| disks.contains_key(&guest.disk)));
    }
}
