//! Histories in which clients, workers and time act in random order and all invariants hold after every entry.
//!
//! Two members that apply the same entries must be equal, even if one restarts from a snapshot. After recovery, all
//! work must end and leave nothing behind.

use crate::histories;
use crate::histories::Coverage;
use crate::histories::Driver;
use crate::histories::Garbage;
use crate::histories::Log;
use crate::histories::Outcome;
use crate::histories::Step;
use crate::histories::Step::Own;
use crate::histories::Target;
use crate::histories::Weights;
use crate::models::actions;
use crate::models::actions::Action;
use crate::models::actions::DiskOperation;
use crate::models::operations::OperationHistory;

type Steps = Weights<Step<Action>>;

/// Time, and what can go wrong with workers and transactions.
fn faults() -> Steps {
    let aborts = Weights::of(&[(1, Step::Abort(Target::Requested)), (3, Step::Abort(Target::Unknown))]);
    Weights::of(&[
        (2, Step::PassUpTo(65_536)),
        (1, Step::LoseWorker),
        (1, Own(Action::RestartWorker)),
        (1, Own(Action::RebootHost)),
        (1, Step::LateReport),
    ])
    .with(1, aborts)
}

fn reports() -> Steps {
    let outcomes = Weights::of(&[
        (3, Outcome::Done),
        (1, Outcome::Failed),
        (1, Outcome::Refused),
        (1, Outcome::Stopped),
        (1, Outcome::ResumableCheckpoint),
        (1, Outcome::Peer),
    ]);
    outcomes.map(Step::Report)
}

/// Everything but maintenance and throttles.
fn general() -> Steps {
    let new_disks = Weights::of(&[(1, DiskOperation::Create), (1, DiskOperation::Import)]);
    Weights::of(&[
        (3, Own(Action::Disk(DiskOperation::Move, 5))),
        (1, Own(Action::Disk(DiskOperation::Export, 5))),
        (2, Own(Action::Disk(DiskOperation::Delete, 5))),
        (16, Own(Action::Work)),
        (1, Own(Action::Repeat)),
        (2, Own(Action::Noop)),
        (6, Own(Action::Lock)),
        (3, Own(Action::Unlock)),
        (1, Own(Action::EndClient)),
        (3, Step::Collect(Garbage::Newest)),
    ])
    .with(3, new_disks.map(|operation| Own(Action::Disk(operation, 5))))
    .with(20, actions::chain_operations(5).map(Own))
    .with(3, actions::member_changes().map(Own))
    .with(8, reports())
    .with(7, faults())
}

fn general_with_maintenance() -> Steps {
    general().with(3, actions::maintenance().map(Own))
}

/// Favors chain operations and completing them, so that chains grow long.
fn chains() -> Steps {
    Weights::of(&[
        (2, Own(Action::Disk(DiskOperation::Create, 4))),
        (1, Own(Action::Disk(DiskOperation::Move, 5))),
        (1, Own(Action::Disk(DiskOperation::Export, 5))),
        (1, Own(Action::Disk(DiskOperation::Delete, 5))),
        (20, Own(Action::Work)),
        (2, Step::Collect(Garbage::Newest)),
    ])
    .with(20, actions::chain_operations_with_copies(4).map(Own))
    .with(3, reports())
    .with(7, faults())
}

/// Mostly what is done to hosts, domains and attachments.
fn maintenance() -> Steps {
    Weights::of(&[
        (2, Own(Action::Disk(DiskOperation::Create, 4))),
        (4, Own(Action::Work)),
        (1, Own(Action::RestartWorker)),
        (1, Own(Action::RebootHost)),
        (1, Step::LoseWorker),
    ])
    .with(8, actions::maintenance().map(Own))
}

/// Mixes pauses, rate limits and changes of settings into other steps.
fn throttled(others: Steps) -> Steps {
    Weights::of(&[(1, Own(Action::ChangeSetting))]).with(4, actions::throttles().map(Own)).with(28, others)
}

fn driver(steps_max: usize) -> Driver<Action> {
    let weights = vec![throttled(general_with_maintenance()), throttled(chains())];
    Driver { histories: histories::count(10, 48), steps: 1..steps_max, weights }
}

#[test]
fn histories_cover_every_operation() {
    // Drained workers and domains in maintenance keep others from their work, so most histories have neither.
    let mostly_chains = Weights::of(&[]).with(1, general()).with(9, chains());
    let throttles = [general_with_maintenance(), general(), general(), general()].map(throttled);
    let drivers = [
        Driver { histories: 60, steps: 90..120, weights: vec![mostly_chains] },
        Driver { histories: 20, steps: 60..90, weights: vec![maintenance()] },
        Driver { histories: 16, steps: 100..120, weights: throttles.into() },
    ];
    let mut coverage = Coverage::default();
    for driver in drivers {
        coverage.merge(driver.run(|_| OperationHistory::new()));
    }
    for kind in [
        "disk-create",
        "disk-import",
        "disk-export",
        "disk-move",
        "disk-delete",
        "disk-rename",
        "disk-describe",
        "disk-resize",
        "disk-copy",
        "template-make",
        "disk-clone",
        "disk-convert",
        "disk-flatten",
        "snapshot-create",
        "snapshot-delete",
        "snapshot-revert",
        "volume-legality",
        "volume-accept",
        "projection-repair",
        "disk-attach",
        "disk-detach",
        "domain-maintenance",
        "domain-activate",
        "domain-rename",
        "worker-drain",
        "worker-undrain",
        "worker-confirm-down",
        "setting-change",
        "job-pause",
        "job-resume",
        "job-limit",
        "worker-limit",
        "domain-limit",
    ] {
        coverage.assert_reached(&[&format!("{kind} committed")]);
    }
}

#[test]
fn invariants_hold_after_every_entry_and_everything_ends_once_healed() {
    driver(90).run(|_| OperationHistory::new());
}

#[test]
fn replicas_stay_equal_across_snapshot() {
    driver(40).run_on_two_members(|_| OperationHistory::new());
}

/// Histories for `golden::histories` to record.
pub fn logs() -> Vec<Log> {
    let weights = vec![throttled(general_with_maintenance()), throttled(chains()), chains(), maintenance()];
    Driver { histories: 8, steps: 90..120, weights }.logs(|_| OperationHistory::new())
}
