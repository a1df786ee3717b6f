//! Kills processes between the log entries of an operation, in file domains and in block domains. `SDM_KILLS` selects
//! the cases:
//! - Without it, three fixed cases run in file domains and two in block domains.
//! - `sample` runs all fixed cases, and in each kind of domain one case of two operations that follow from the seed.
//! - `each` runs one case of every operation.
//! - `all` kills every victim after every entry of every operation, which takes hours.
//! - `NAME` does the same for the operations whose names start with `NAME`.
//! - `count` prints the number of cases of `all`.
//!
//! In `sample` and `each`, the victim and the entry follow from `SDM_KILLS_SEED`, a decimal number (default 0).
//! Consecutive seeds go through all victims and entries of an operation. `SDM_OPERATIONS` restricts any mode to some
//! rows of the table.
//!
//! A case in which the kill never landed between the intended entries is reported and not counted.

use crate::luns::Kind;
use crate::operations::Case;
use crate::operations::Kills;
use crate::operations::OPERATIONS;
use crate::operations::Operation;
use crate::operations::VICTIMS;
use crate::operations::Victim;
use crate::operations::World;
use crate::operations::count_entries;
use crate::operations::operation;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Topology;
use sdm_test_processes::Need;
use sdm_test_processes::ready;

/// Tools that verify the results.
const TOOLS: &[Need] = &[Need::Tool("qemu-img"), Need::Tool("qemu-io"), Need::Tool("sha1sum")];

/// The operations that `sample` chooses in each kind of domain.
const SAMPLED_OPERATIONS: usize = 2;

/// An operation, its victim, and the entry after which that is killed.
type FixedCase = (&'static str, Victim, usize);

enum Mode {
    Few,
    Sample,
    Each,
    /// All cases of the operations whose names start with the prefix.
    All {
        prefix: String,
    },
    Count,
}

impl Mode {
    fn parse(text: &str) -> Self {
        match text {
            "" => Self::Few,
            "sample" => Self::Sample,
            "each" => Self::Each,
            "all" => Self::All { prefix: String::new() },
            "count" => Self::Count,
            prefix => {
                let is_known = OPERATIONS.iter().any(|operation| operation.name.starts_with(prefix));
                assert!(is_known, "SDM_KILLS: {prefix:?} is no mode, and no operation has that name");
                Self::All { prefix: prefix.to_owned() }
            }
        }
    }
}

#[test]
fn operations_are_atomic_when_processes_are_killed() {
    // Kill between the entries of a step, a job and an in-place step.
    let few = [
        ("snapshot create", Victim::Leader, 1),
        ("snapshot delete", Victim::Initiator, 1),
        ("resize raw", Victim::Worker, 1),
    ];
    // Kill during garbage collection, in a job, and between two stages.
    let more = [
        ("snapshot create", Victim::Leader, 3),
        ("snapshot delete", Victim::Worker, 1),
        ("clone a live disk", Victim::Leader, 2),
    ];
    kill_in(Kind::File, &few, &more);
}

#[test]
fn operations_in_block_domains_are_atomic_when_processes_are_killed() {
    // Kill in a job between two LUNs, and in work in place that needs more extents.
    let few = [("move a chain", Victim::Worker, 1), ("resize raw", Victim::Worker, 1)];
    // Kill while a shared volume is collected.
    let more = [("snapshot create", Victim::Leader, 3)];
    kill_in(Kind::Block, &few, &more);
}

/// The default mode runs `few`, and `sample` also runs `more`.
fn kill_in(kind: Kind, few: &[FixedCase], more: &[FixedCase]) {
    if !ready("an_operation_whose_processes_are_killed", TOOLS) {
        return;
    }
    let requested = std::env::var("SDM_KILLS").unwrap_or_default();
    let (mode, seed) = (Mode::parse(&requested), read_seed());
    eprintln!(
        "to repeat this run: SDM_KILLS='{requested}' SDM_KILLS_SEED={seed} \
         process-tests/run operations_killed::"
    );
    let cluster = Cluster::start(&Topology::three_members());
    let world = World::with_kinds(&cluster, "killed", [kind; 2]);
    let mut operations: Vec<_> = OPERATIONS.iter().filter(|operation| world.runs(operation)).collect();
    if let Mode::Sample = mode {
        operations.shuffle(&mut StdRng::seed_from_u64(seed));
        operations.truncate(SAMPLED_OPERATIONS);
    }
    operations.retain(|operation| operation.is_selected());

    let mut run = Run { cluster, world, kills: Kills::default() };
    match mode {
        Mode::Few => run.kill_fixed(few),
        Mode::Sample => {
            run.kill_fixed(&[few, more].concat());
            run.kill_each_once(&operations, seed);
        }
        Mode::Each => run.kill_each_once(&operations, seed),
        Mode::All { prefix } => {
            operations.retain(|operation| operation.name.starts_with(&prefix));
            run.kill_after_each_entry(&operations);
        }
        Mode::Count => {
            let mut cases = 0;
            for operation in operations {
                cases += VICTIMS.len() * (count_entries(&run.cluster, &mut run.world, operation) + 1);
            }
            eprintln!("{cases} cases");
        }
    }
    let Kills { landed, missed } = &run.kills;
    for case in missed {
        eprintln!("NOT RUN: {case}: it never died there");
    }
    eprintln!("{landed} kills landed, {} cases were not run", missed.len());
    assert!(*landed > 0 || missed.is_empty(), "nothing died where it was to");
}

fn read_seed() -> u64 {
    let Ok(text) = std::env::var("SDM_KILLS_SEED") else { return 0 };
    text.parse().unwrap_or_else(|error| panic!("SDM_KILLS_SEED: {text:?} is not a decimal number: {error}"))
}

struct Run {
    // Declared first, so that the processes exit before the world's directory is removed.
    cluster: Cluster,
    world: World,
    kills: Kills,
}

impl Run {
    fn kill(&mut self, case: Case) {
        self.kills.run(&mut self.cluster, &mut self.world, case);
    }

    fn kill_fixed(&mut self, cases: &[FixedCase]) {
        for &(name, victim, after) in cases {
            let operation = operation(name);
            if operation.is_selected() {
                self.kill(Case { operation, victim, after, entries: None });
            }
        }
        // A kill can land in all of these cases, but a busy machine may miss one despite retries.
        assert!(self.kills.missed.len() <= 1, "several fixed cases were not run: {:?}", self.kills.missed);
    }

    fn kill_each_once(&mut self, operations: &[&'static Operation], seed: u64) {
        for &operation in operations {
            let entries = count_entries(&self.cluster, &mut self.world, operation);
            let cases = VICTIMS.len() * entries;
            // The name gives each operation its own first case, which stays the same when the table changes.
            let first = usize::from(blake3::hash(operation.name.as_bytes()).as_bytes()[0]);
            let steps = usize::try_from(seed % cases as u64).expect("there are few cases");
            let number = (first + steps) % cases;
            let victim = VICTIMS[number % VICTIMS.len()];
            let after = 1 + number / VICTIMS.len();
            self.kill(Case { operation, victim, after, entries: Some(entries) });
        }
    }

    fn kill_after_each_entry(&mut self, operations: &[&'static Operation]) {
        for &operation in operations {
            let entries = count_entries(&self.cluster, &mut self.world, operation);
            for victim in VICTIMS {
                for after in 0..=entries {
                    self.kill(Case { operation, victim, after, entries: Some(entries) });
                }
            }
        }
    }
}
