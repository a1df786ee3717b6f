//! Invariants of transactions on running VMs.

use crate::state::State;
use crate::tables::txn::Txn;
use crate::tables::txn::live::Live;
use crate::tables::txn::live::Stage;

pub(super) fn check(state: &State, violations: &mut Vec<String>) {
    for txn in state.open_txns_from(0) {
        let Some(live) = txn.live() else { continue };
        let broken = rules(state, txn, live).into_iter().filter(|(holds, _)| !holds);
        violations
            .extend(broken.map(|(_, what)| format!("live transaction {} in stage {:?} {what}", txn.id, live.stage)));
    }
}

/// Whether each rule holds, with the description of its violation.
fn rules(state: &State, txn: &Txn, live: &Live) -> [(bool, &'static str); 6] {
    let work = state.work_of(State::work_owner(txn));
    let attempt = work.and_then(|work| work.attempt.as_ref());
    let has_its_builds = match live.stage {
        Stage::Build => txn.built.len() < live.disks.len(),
        Stage::Snapshot
        | Stage::Grow
        | Stage::Mirror
        | Stage::Pull
        | Stage::Commit
        | Stage::Switch
        | Stage::Relink
        | Stage::Rollback
        | Stage::Plug
        | Stage::Unplug
        | Stage::Resume
        | Stage::Reboot
        | Stage::Stop => txn.built.len() == if live.operation.builds() { live.disks.len() } else { 0 },
    };
    let in_place = work.is_some_and(|work| work.in_place);
    [
        (has_its_builds, "has the wrong number of placements"),
        (txn.built.iter().all(|built| !state.has_garbage_of(built.token)), "has a placement that is garbage"),
        (live.run_ended.is_some() || state.runs.contains(&live.vm), "has missed the end of its run"),
        (live.run_ended.is_none() || live.stage.needs_result(), "should have ended with its run"),
        (
            attempt.is_none_or(|at| live.is_after_run(at) || at.worker == live.worker),
            "runs on another host than its VM",
        ),
        (attempt.is_none() || in_place == live.stage.needs_result(), "has an attempt with the wrong fencing"),
    ]
}
