//! Kills processes between the log entries of an operation. By default only a few cases run for each kind of domain.
//! `SDM_KILLS` selects more:
//! - `all` kills every victim after every entry of every operation, which takes hours.
//! - `NAME` does the same for the operations whose names start with `NAME`.
//! - `count` prints the number of cases.
//!
//! A case in which the kill never landed between the intended entries is reported and not counted.

use crate::cluster::Cluster;
use crate::cluster::Topology;
use crate::host::Need;
use crate::host::ready;
use crate::luns::Kind;
use crate::operations::Kills;
use crate::operations::OPERATIONS;
use crate::operations::Operation;
use crate::operations::VICTIMS;
use crate::operations::Victim;
use crate::operations::World;
use crate::operations::count_cases;
use crate::operations::kill_after_each_entry;
use crate::operations::operation;

/// Tools that verify the results.
const TOOLS: &[Need] = &[Need::Tool("qemu-img"), Need::Tool("qemu-io"), Need::Tool("sha1sum")];

/// An operation, its victims, and the entries after which they are killed.
type Sample = (&'static str, &'static [Victim], &'static [usize]);

#[test]
fn operations_are_atomic_when_processes_are_killed() {
    // Kill between the entries of a step, a job, two stages and an in-place step, and during garbage collection.
    let few: &[Sample] = &[
        ("snapshot create", &[Victim::Leader], &[1, 3]),
        ("snapshot delete", &[Victim::Worker, Victim::Initiator], &[1]),
        ("clone a live disk", &[Victim::Leader], &[2]),
        ("resize raw", &[Victim::Worker], &[1]),
    ];
    kill_in(Kind::File, few);
}

#[test]
fn operations_in_block_domains_are_atomic_when_processes_are_killed() {
    // Kill in a job between two LUNs, in work in place that needs more extents, and while a shared volume is collected.
    let few: &[Sample] = &[
        ("move a chain", &[Victim::Worker], &[1]),
        ("resize raw", &[Victim::Worker], &[1]),
        ("snapshot create", &[Victim::Leader], &[3]),
    ];
    kill_in(Kind::Block, few);
}

fn kill_in(kind: Kind, few: &[Sample]) {
    if !ready("an_operation_whose_processes_are_killed", TOOLS) {
        return;
    }
    let mut cluster = Cluster::start(&Topology::standard());
    let mut world = World::with_kinds(&cluster, "killed", [kind; 2]);
    let operations: Vec<_> = OPERATIONS.iter().filter(|operation| world.runs(operation)).collect();
    let asked = std::env::var("SDM_KILLS").unwrap_or_default();
    let kills: Kills = match asked.as_str() {
        "" => {
            let kill = |(name, victims, after): &Sample| {
                kill_after_each_entry(&mut cluster, &mut world, operation(name), victims, |_| after.to_vec())
            };
            few.iter().map(kill).fold(Kills::default(), Kills::and)
        }
        "count" => {
            let cases = operations.iter().map(|operation| count_cases(&cluster, &mut world, operation));
            eprintln!("{} cases", cases.sum::<usize>());
            return;
        }
        which => {
            let is_wanted = |operation: &&Operation| which == "all" || operation.name.starts_with(which);
            assert!(OPERATIONS.iter().any(|operation| is_wanted(&operation)), "no operation has that name");
            let wanted: Vec<_> = operations.into_iter().filter(is_wanted).collect();
            if wanted.is_empty() {
                return;
            }
            wanted
                .into_iter()
                .map(|operation| {
                    kill_after_each_entry(&mut cluster, &mut world, operation, &VICTIMS, |n| (0..=n).collect())
                })
                .fold(Kills::default(), Kills::and)
        }
    };
    for case in &kills.missed {
        eprintln!("NOT RUN: {case}: it never died there");
    }
    eprintln!("{} kills landed, {} cases were not run", kills.landed, kills.missed.len());
    assert!(kills.landed > 0, "nothing died where it was to");
    // A kill can land in all of these cases, but a busy machine may miss one despite retries.
    assert!(!asked.is_empty() || kills.missed.len() <= 1, "of the few cases several were not run");
}
