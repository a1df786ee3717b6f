//! Real processes on hosts of their own: a disk moves while something comes between, round after round; after each
//! everything is healed and must be as it was told.

mod moved_disk;
mod network_trouble;
mod process_trouble;
mod stage;
mod trouble;

pub use trouble::Trouble;

use crate::checkers;
use crate::harness::cluster::Lan;
use crate::harness::loop_fs::FsKind;
use crate::harness::loop_fs::find;
use crate::harness::process::Program;
use crate::harness::requirements;
use crate::harness::run_dir::RunFolder;
use crate::history::Promise;
use crate::verify::evidence;
use anyhow::Result;
use clap::ValueEnum;
use rand::SeedableRng;
use rand::rngs::StdRng;
use stage::MEMBERS;
use stage::Stage;
use stage::WORKERS;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;
use std::time::Instant;

/// What makes hosts of network namespaces.
const TOOLS: [&str; 5] = ["ip", "nft", "nsenter", "tc", "unshare"];

/// How often a trouble is tried that came too late for each move so far.
const TRIES: usize = 5;

/// What is asked for.
#[derive(Clone, Debug)]
pub struct Real {
    /// One after the other, over and over.
    pub troubles: Vec<Trouble>,
    /// How long new rounds begin; each trouble has one at least.
    pub time: Duration,
    /// What all choices follow from.
    pub seed: u64,
    /// What runs as members and workers.
    pub program: Program,
    /// Where the run's folder is made.
    pub base: PathBuf,
}

impl Real {
    /// Runs it.
    ///
    /// # Errors
    /// Something about this host, not about the cluster.
    pub fn run(&self) -> Result<ExitCode> {
        let run = RunFolder::make(&self.base)?;
        if let Some(tool) = TOOLS.iter().find(|tool| find(tool).is_none()) {
            return Ok(requirements::skipped(
                "real",
                &format!("{tool} is not installed (packages iproute2, nftables)"),
            ));
        }
        if let Some(why) = requirements::missing(&run, &[FsKind::Ext4]) {
            return Ok(requirements::skipped("real", &why));
        }
        if let Some(trouble) = self.troubles.iter().find(|trouble| !trouble.suits(&self.program)) {
            anyhow::bail!("{trouble}: only with members that are processes of this program; leave out --sdm");
        }
        let lan = match Lan::make(run.path(), MEMBERS + WORKERS) {
            Ok(lan) => lan,
            Err(error) => {
                return Ok(requirements::skipped("real", &format!("no hosts can be made on a bridge here: {error:#}")));
            }
        };
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
        let mut stage = Stage::set(lan, &run, &runtime, &self.program, self.seed)?;
        let shown = self.rounds(&mut stage, &run).unwrap_or_else(|error| {
            // A file system that does not mount after a cut is a finding like any other.
            stage.history.violated(Promise::Serves, format!("{error:#}"));
            BTreeMap::new()
        });
        let counts = stage.history.record().counts;
        let violations = stage.history.violations();
        let unseen = self.troubles.iter().find(|trouble| !shown.contains_key(trouble));
        let is_decided = checkers::is_decided(counts.undecided, counts.pieces);
        let verdict = match (violations.is_empty(), unseen) {
            (false, _) => "BROKEN".to_owned(),
            (true, Some(trouble)) => format!("WORTH NOTHING (each {trouble} came too late for its move)"),
            (true, None) if !is_decided => "UNDECIDED".to_owned(),
            (true, None) => "PASSED".to_owned(),
        };
        let moves: Vec<String> = shown.iter().map(|(trouble, rounds)| format!("{rounds} {trouble}")).collect();
        println!(
            "real: {verdict}: moves through trouble: {}; {} operations acknowledged, {} unknown, {} compared, {} in one order that explains them, {} undecided, {} violations, seed {}",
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
        let story = format!("Do it again: {}\n\n{violations:#?}", self.command());
        println!("evidence in {}", stage.keep_evidence(&run, &story)?.display());
        Ok(ExitCode::FAILURE)
    }

    /// The command line that draws the same again.
    fn command(&self) -> String {
        let chosen = if self.troubles == Trouble::all_of(&self.program) { &[][..] } else { &self.troubles };
        let words = chosen.iter().filter_map(ValueEnum::to_possible_value);
        let scenario: String = words.map(|word| format!(" --scenario {}", word.get_name())).collect();
        let (program, options) = (evidence::command_line(false), self.program.options());
        format!("{program} real --minutes {}{scenario} --seed {}{options}", self.time.as_secs() / 60, self.seed)
    }

    /// How many rounds of each trouble were trouble for a move.
    fn rounds(&self, stage: &mut Stage<'_>, run: &RunFolder) -> Result<BTreeMap<Trouble, u32>> {
        let (begun, mut random) = (Instant::now(), StdRng::seed_from_u64(self.seed));
        let mut shown = BTreeMap::new();
        let rounds = self.troubles.iter().cycle().flat_map(|trouble| [*trouble; TRIES]);
        for (number, trouble) in rounds.enumerate() {
            let (turn, again) = (number / TRIES, number % TRIES > 0);
            let over = turn >= self.troubles.len() && begun.elapsed() >= self.time;
            if over || !stage.history.violations().is_empty() {
                break;
            }
            // Once is enough, a move that was faster than its trouble is none.
            if again && shown.contains_key(&trouble) {
                continue;
            }
            let at = Instant::now();
            let hit = stage.move_through(trouble, run, &mut random)?;
            let agreement = stage.settle(trouble)?;
            if hit {
                *shown.entry(trouble).or_default() += 1;
            }
            println!(
                "{trouble}{}: {} in {:.1} s",
                if hit { "" } else { ", too late for the move" },
                agreement.map_or_else(|| "NOT WHOLE".to_owned(), |state| format!("whole at index {}", state.index)),
                at.elapsed().as_secs_f64(),
            );
        }
        Ok(shown)
    }
}
