//! Kills processes between the log entries of an operation. By default only a few cases run. `SDM_KILLS` selects more:
//! - `all` kills every victim after every entry of every operation, which takes hours.
//! - `NAME` does the same for the operations whose names start with `NAME`.
//! - `count` prints the number of cases.
//!
//! A case in which the kill never landed between the intended entries is reported and not counted.

use crate::cluster::Cluster;
use crate::cluster::Topology;
use crate::host::Need;
use crate::host::ready;
use crate::operations::Kills;
use crate::operations::OPERATIONS;
use crate::operations::VICTIMS;
use crate::operations::Victim;
use crate::operations::World;
use crate::operations::count_cases;
use crate::operations::kill_after_each_entry;
use crate::operations::operation;

/// Tools that verify the results.
const TOOLS: &[Need] = &[Need::Tool("qemu-img"), Need::Tool("qemu-io"), Need::Tool("sha1sum")];

#[test]
fn operations_are_atomic_when_processes_are_killed() {
    if !ready("an_operation_whose_processes_are_killed", TOOLS) {
        return;
    }
    let mut cluster = Cluster::start(&Topology::standard());
    let mut world = World::new(&cluster, "killed");
    let asked = std::env::var("SDM_KILLS").unwrap_or_default();
    let kills: Kills = match asked.as_str() {
        "" => {
            // Kill between the entries of a step, a job, two stages and an in-place step, and during garbage
            // collection.
            let few: &[(&str, &[Victim], &[usize])] = &[
                ("snapshot create", &[Victim::Leader], &[1, 3]),
                ("snapshot delete", &[Victim::Worker, Victim::Initiator], &[1]),
                ("clone a live disk", &[Victim::Leader], &[2]),
                ("resize raw", &[Victim::Worker], &[1]),
            ];
            let kill = |(name, victims, after): &(&str, &[Victim], &[usize])| {
                kill_after_each_entry(&mut cluster, &mut world, operation(name), victims, |_| after.to_vec())
            };
            few.iter().map(kill).fold(Kills::default(), Kills::and)
        }
        "count" => {
            let cases = OPERATIONS.iter().map(|operation| count_cases(&cluster, &mut world, operation));
            eprintln!("{} cases", cases.sum::<usize>());
            return;
        }
        which => {
            let wanted = OPERATIONS.iter().filter(|operation| which == "all" || operation.name.starts_with(which));
            wanted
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
    assert!(kills.landed > 0, "no operation has that name, or nothing died where it was to");
    // A kill can land in all of these cases, but a busy machine may miss one despite retries.
    assert!(!asked.is_empty() || kills.missed.len() <= 1, "of the few cases several were not run");
}
