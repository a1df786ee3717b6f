//! Kills a process at each step of `sdm domain reduce` and `sdm domain accept`. If the command then fails, one repetition
//! must finish it. Each case has a cluster of its own, and needs the failpoints of a debug build.
//!
//! `operations_killed` aims at the events of one transaction, and so would miss the reconcile that ends an acceptance.
//!
//! - `changes`: prepares each change of the LUNs, and checks its result.
//! - `steps`: holds a command at a step.

mod changes;
mod steps;

use crate::operations::Cast;
use crate::operations::VICTIMS;
use crate::operations::Victim;
use changes::Change;
use changes::ChangedDomain;
use sdm_test_cluster::items;
use sdm_test_cluster::nothing_is_open;
use sdm_test_cluster::split_arguments;
use sdm_test_processes::Need;
use sdm_test_processes::ready;
use sdm_test_processes::until;
use steps::Gate;
use steps::Step;

const WORKER: &str = "host-1";

#[test]
#[ignore = "slow; .ci/long runs it"]
fn removal_of_a_lun_survives_each_kill() {
    kill_at_each_step(Change::Removal);
}

#[test]
#[ignore = "slow; .ci/long runs it"]
fn acceptance_of_new_wwids_survives_each_kill() {
    kill_at_each_step(Change::NewWwids);
}

#[test]
#[ignore = "slow; .ci/long runs it"]
fn acceptance_of_restored_luns_survives_each_kill() {
    kill_at_each_step(Change::Restore);
}

#[test]
#[ignore = "slow; .ci/long runs it"]
fn acceptance_of_a_clone_survives_each_kill() {
    kill_at_each_step(Change::Clone);
}

#[test]
#[ignore = "slow; .ci/long runs it"]
fn takeover_from_a_lost_pool_survives_each_kill() {
    kill_at_each_step(Change::Takeover);
}

fn kill_at_each_step(change: Change) {
    if !ready("kills during changes of LUNs", &[Need::Tool("qemu-img")]) {
        return;
    }
    if change != Change::Removal {
        for victim in VICTIMS {
            kill_at_each(change, victim, Step::ReconcileEntry);
        }
    }
    // All flushes of the transaction lie between the same two log entries.
    for victim in [Victim::Leader, Victim::Initiator] {
        assert!(kill_once(change, victim, Step::Flush, 1), "{change:?} has no flush");
    }
    kill_at_each(change, Victim::Worker, Step::Flush);
}

fn kill_at_each(change: Change, victim: Victim, step: Step) {
    let mut number = 1;
    while kill_once(change, victim, step, number) {
        number += 1;
    }
    assert!(number > 1, "{change:?} has no {step:?}; only a debug build has failpoints");
}

/// Returns false if the command has fewer such steps.
fn kill_once(change: Change, victim: Victim, step: Step, number: usize) -> bool {
    let case = format!("{change:?}: {victim:?} killed before {step:?} {number}");
    eprintln!("---- {case}");
    let mut cluster = steps::start_cluster();
    let domain = ChangedDomain::prepare(&cluster, change);
    let arguments = split_arguments(&domain.command);
    let cast = Cast::of(&cluster);
    let victim = cast.victim(victim, WORKER);

    let gate = Gate::close(&cluster, step);
    let mut command = cast.operator(&cluster).start(&arguments);
    if !gate.hold_at(number, &mut command) {
        drop(gate);
        command.finish().result();
        domain.check(&cluster);
        return false;
    }
    cluster.kill(&victim);
    drop(gate);
    cluster.start_node(&victim);
    let finished = command.finish();
    cluster.await_members(3);
    cluster.await_worker(WORKER);
    eprintln!("     {case}: exit code {}", finished.code);

    let sdm = cluster.sdm();
    if finished.code != 0 {
        let refused = finished.refusal();
        assert!(!refused.hint().is_empty(), "{refused:?}");
        until("the transaction has ended", || {
            let open = items(&sdm.done(&["txn", "list", "--open"]));
            if open.is_empty() { Ok(()) } else { Err(format!("{open:?}")) }
        });
        sdm.done(&arguments);
    }
    domain.check(&cluster);
    nothing_is_open(&sdm);
    true
}
