//! Power cuts under load. At a random moment, the file systems of one member or of all are shut down without flushing.
//! The members are killed and restarted on what is left, and their state is compared with the clients' records.
//!
//! The power must be cut before the processes are killed. Otherwise the kernel would still write their dirty pages.
//!
//! - `cut`: one cut
//! - `campaign`: a series of cuts against one cluster
//! - `summary`: the result line

mod campaign;
mod cut;
mod summary;

use crate::harness::RUN_NAME;
use crate::harness::loop_fs::FsKind;
use crate::harness::program::Program;
use crate::harness::requirements;
use crate::verify::evidence;
use anyhow::Result;
use campaign::Campaign;
use sdm_test_processes::Scratch;
use std::path::PathBuf;
use std::process::ExitCode;
use summary::Summary;

pub use cut::cut_power;
pub use cut::throw;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Victims {
    /// All members at once
    All,
    /// One member, the leader half of the time
    One,
    /// All members or one, at random
    Mixed,
}

#[derive(Clone, Debug)]
pub struct PowerCut {
    pub cuts: u32,
    /// One cluster is tested on each of these file systems.
    pub kinds: Vec<FsKind>,
    pub victims: Victims,
    /// Determines all random choices. Timing also depends on the machine.
    pub seed: u64,
    pub members: usize,
    pub clients: usize,
    pub program: Program,
    pub base: PathBuf,
}

impl PowerCut {
    /// Runs the scenario. With a planted bug, success means that the bug was found.
    pub fn run(&self) -> Result<ExitCode> {
        let run = Scratch::create_in(&self.base, RUN_NAME)?;
        if let Some(why) = requirements::missing(&run, &self.kinds) {
            return Ok(requirements::skipped("power-cut", &why));
        }
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
        let mut summary = Summary::new(self);
        for (number, (kind, cuts)) in self.shares().into_iter().enumerate() {
            let seed = self.seed.wrapping_add(1_000_003 * number as u64);
            let mut campaign = Campaign::start(self, &run, &runtime, kind, seed)?;
            campaign.run(cuts, &mut summary)?;
            summary.took(&campaign);
            if summary.is_broken() {
                self.report_violations(&run, &mut campaign, &mut summary);
                break;
            }
        }
        println!("{summary}");
        let expected = match self.program.planted {
            Some(_) => summary.is_broken(),
            None => !summary.is_broken() && summary.is_decided(),
        };
        Ok(if expected { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }

    /// Divides the cuts among the file systems.
    fn shares(&self) -> Vec<(FsKind, u32)> {
        let kinds = u32::try_from(self.kinds.len()).unwrap_or(1).max(1);
        let share = |number: u32| self.cuts / kinds + u32::from(number < self.cuts % kinds);
        (0..).zip(&self.kinds).map(|(number, kind)| (*kind, share(number))).filter(|(_, cuts)| *cuts > 0).collect()
    }

    fn report_violations(&self, run: &Scratch, campaign: &mut Campaign<'_>, summary: &mut Summary) {
        let mut report = format!("{summary}\n\nReproduce: {}\n\n", self.command());
        for violation in campaign.violations() {
            eprintln!("BROKEN {violation}");
            report.push_str(&format!("{violation}\n"));
        }
        if self.program.planted.is_some() {
            return;
        }
        match campaign.keep_evidence(run, &report) {
            Ok(dir) => summary.evidence = Some(dir),
            Err(error) => eprintln!("chaos-tests: cannot save the evidence: {error:#}"),
        }
    }

    fn command(&self) -> String {
        let fs = match self.kinds.as_slice() {
            [one] => one.to_string(),
            _ => "both".to_owned(),
        };
        let victims = match self.victims {
            Victims::All => "all",
            Victims::One => "one",
            Victims::Mixed => "mixed",
        };
        format!(
            "{} power-cut --cuts {} --fs {fs} --cut {victims} --seed {} --members {} --clients {}{}",
            evidence::command_line(false),
            self.cuts,
            self.seed,
            self.members,
            self.clients,
            self.program.options()
        )
    }
}
