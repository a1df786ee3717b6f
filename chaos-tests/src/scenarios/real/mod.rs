//! Real processes in separate network namespaces. Each round injects one fault during a disk move, ends the fault, and
//! verifies the cluster and the storage.
//!
//! - `testbed`: the members, workers, domains and load
//! - `moved_disk`: the disk and its expected content
//! - `fault`: the kinds of faults, and one round
//! - `network_faults`, `process_faults`: how each fault is injected

mod fault;
mod moved_disk;
mod network_faults;
mod process_faults;
mod testbed;

pub use fault::Fault;

use crate::checkers;
use crate::harness::RUN_NAME;
use crate::harness::cluster::Lan;
use crate::harness::loop_fs::FsKind;
use crate::harness::program::Program;
use crate::harness::requirements;
use crate::history::Guarantee;
use crate::verify::evidence;
use anyhow::Result;
use clap::ValueEnum;
use rand::SeedableRng;
use rand::rngs::StdRng;
use sdm_test_processes::Scratch;
use sdm_test_processes::find_tool;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;
use std::time::Instant;
use testbed::MEMBERS;
use testbed::Testbed;
use testbed::WORKERS;

const TOOLS: [&str; 6] = ["fsfreeze", "ip", "nft", "nsenter", "tc", "unshare"];

/// How often a fault is retried if it comes too late to affect the move.
const TRIES: usize = 5;

#[derive(Clone, Debug)]
pub struct Real {
    /// The faults, injected in rotation.
    pub faults: Vec<Fault>,
    /// New rounds start until this time has passed. Every fault gets at least one.
    pub time: Duration,
    pub seed: u64,
    pub program: Program,
    pub base: PathBuf,
}

impl Real {
    pub fn run(&self) -> Result<ExitCode> {
        let run = Scratch::create_in(&self.base, RUN_NAME)?;
        if let Some(tool) = TOOLS.iter().find(|tool| find_tool(tool).is_none()) {
            return Ok(requirements::skipped(
                "real",
                &format!("{tool} is not installed (packages iproute2, nftables, util-linux)"),
            ));
        }
        if let Some(why) = requirements::missing(&run, &[FsKind::Ext4]) {
            return Ok(requirements::skipped("real", &why));
        }
        if let Some(fault) = self.faults.iter().find(|fault| !fault.suits(&self.program)) {
            anyhow::bail!("{fault}: this fault cannot be used with --sdm");
        }
        let lan = match Lan::make(run.path(), MEMBERS + WORKERS) {
            Ok(lan) => lan,
            Err(error) => {
                return Ok(requirements::skipped(
                    "real",
                    &format!("cannot create network namespaces on a bridge: {error:#}"),
                ));
            }
        };
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
        let mut testbed = Testbed::start(lan, &run, &runtime, &self.program, self.seed)?;
        let shown = self.rounds(&mut testbed, &run).unwrap_or_else(|error| {
            // A file system that does not mount after a cut is a violation too.
            testbed.history.violated(Guarantee::Serves, format!("{error:#}"));
            BTreeMap::new()
        });
        let counts = testbed.history.record().counts;
        let violations = testbed.history.violations();
        let unseen = self.faults.iter().find(|fault| !shown.contains_key(fault));
        let is_decided = checkers::is_decided(counts.undecided, counts.chunks);
        let verdict = match (violations.is_empty(), unseen) {
            (false, _) => "BROKEN".to_owned(),
            (true, Some(fault)) => format!("INCONCLUSIVE (the fault \"{fault}\" never affected a move)"),
            (true, None) if !is_decided => "UNDECIDED".to_owned(),
            (true, None) => "PASSED".to_owned(),
        };
        let moves: Vec<String> = shown.iter().map(|(fault, rounds)| format!("{rounds} {fault}")).collect();
        println!(
            "real: {verdict}: moves under faults: {}; {} operations acknowledged, {} unknown, {} compared, \
                 {} linearized, {} undecided, {} violations, seed {}",
            moves.join(", "),
            counts.acknowledged,
            counts.unknown,
            counts.compared,
            counts.ordered,
            counts.undecided,
            violations.len(),
            self.seed
        );
        if violations.is_empty() {
            return Ok(if unseen.is_none() && is_decided { ExitCode::SUCCESS } else { ExitCode::FAILURE });
        }
        for violation in &violations {
            eprintln!("BROKEN {violation}");
        }
        let report = format!("Reproduce: {}\n\n{violations:#?}", self.command());
        println!("evidence in {}", testbed.keep_evidence(&run, &report)?.display());
        Ok(ExitCode::FAILURE)
    }

    fn command(&self) -> String {
        let chosen = if self.faults == Fault::all_of(&self.program) { &[][..] } else { &self.faults };
        let values = chosen.iter().filter_map(ValueEnum::to_possible_value);
        let scenario: String = values.map(|value| format!(" --scenario {}", value.get_name())).collect();
        let (program, options) = (evidence::command_line(false), self.program.options());
        format!("{program} real --minutes {}{scenario} --seed {}{options}", self.time.as_secs() / 60, self.seed)
    }

    /// Runs the rounds, and returns how often each fault affected a move.
    fn rounds(&self, testbed: &mut Testbed<'_>, run: &Scratch) -> Result<BTreeMap<Fault, u32>> {
        let (begun, mut random) = (Instant::now(), StdRng::seed_from_u64(self.seed));
        let mut shown = BTreeMap::new();
        let rounds = self.faults.iter().cycle().flat_map(|fault| [*fault; TRIES]);
        for (number, fault) in rounds.enumerate() {
            let (round, again) = (number / TRIES, number % TRIES > 0);
            let over = round >= self.faults.len() && begun.elapsed() >= self.time;
            if over || !testbed.history.violations().is_empty() {
                break;
            }
            // Retry only a fault that has not affected a move yet.
            if again && shown.contains_key(&fault) {
                continue;
            }
            let at = Instant::now();
            let hit = testbed.move_through(fault, run, &mut random)?;
            let agreement = testbed.settle(fault)?;
            if hit {
                *shown.entry(fault).or_default() += 1;
            }
            println!(
                "{fault}{}: {} in {:.1} s",
                if hit { "" } else { ", too late for the move" },
                agreement.map_or_else(
                    || "NO AGREEMENT".to_owned(),
                    |state| format!("members agree at index {}", state.index)
                ),
                at.elapsed().as_secs_f64(),
            );
        }
        Ok(shown)
    }
}
