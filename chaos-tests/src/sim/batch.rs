//! Runs a batch of seeds in parallel, one child process each, and prints a summary. For each failure it prints the last
//! events and the command that reproduces it.
//!
//! Profile-guided optimization speeds up a large batch without changing its traces. It needs `rustup component add
//! llvm-tools`.
//!
//! ```sh
//! export CARGO_PROFILE_RELEASE_DEBUG=false HOST=$(rustc --print host-tuple)
//! RUSTFLAGS="-Cprofile-generate=$PWD/target/profiles" cargo build --release -p chaos-tests --target $HOST
//! for seed in 1 2 3 5 7 11; do target/$HOST/release/chaos-tests sim-seed $seed --workload disks; done
//! $(rustc --print sysroot)/lib/rustlib/$HOST/bin/llvm-profdata merge -o target/profile target/profiles
//! RUSTFLAGS="-Cprofile-use=$PWD/target/profile -Clinker-plugin-lto -Clink-arg=-fuse-ld=lld -Ctarget-cpu=native" \
//!   cargo build --release -p chaos-tests --target $HOST
//! target/$HOST/release/chaos-tests sim --seeds 0..10000
//! ```

use super::child;
use super::invariants::coverage;
use super::nemesis::FAULTS;
use super::plan::Planted;
use super::plan::Workload;
use crate::checkers;
use crate::verify::evidence;
use anyhow::Context;
use anyhow::Result;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::path::PathBuf;
use std::process::Command;
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;
use std::time::Duration;
use std::time::Instant;

/// How many events of a failed seed are printed. The trace directory has all of them.
const EVENTS_SHOWN: usize = 25;

const VIOLATIONS_SHOWN: usize = 6;

/// Files that must be identical in two runs of a seed.
const TRACES: [&str; 4] = ["history.jsonl", "log", "storage", "states"];

#[derive(Clone, Debug)]
pub struct Batch {
    pub seeds: Vec<Range<u64>>,
    pub workload: Workload,
    /// A planted bug that the batch must find.
    pub planted: Option<Planted>,
    pub jobs: usize,
    /// Run each seed twice and compare the traces.
    pub check_determinism: bool,
    /// Keep the history and log of passing seeds too.
    pub keep: bool,
    /// A log filter, as in `RUST_LOG`.
    pub log: String,
    /// The parent directory of traces.
    pub base: PathBuf,
}

/// A seed that takes this long hangs. `.ci/run` gives the seeds only the CPU time that its other steps leave.
const CHILD_TIME: Duration = Duration::from_secs(3_600);

/// The last line of a child's output.
#[derive(Clone, Debug, Default, Deserialize)]
struct Report {
    /// The child died or was killed without a report.
    #[serde(skip)]
    is_silent: bool,
    simulated_s: u64,
    operations: u64,
    unknown: u64,
    compared: u64,
    coverage: BTreeMap<String, u64>,
    violations: Vec<String>,
    plan: String,
    /// A digest of the history.
    #[serde(default)]
    history: String,
}

#[derive(Debug, Default)]
struct Sum {
    seeds: u64,
    failed: Vec<u64>,
    differed: Vec<u64>,
    /// A seed has found the planted bug.
    was_found: bool,
    report: Report,
    covered_in: BTreeMap<String, u64>,
}

impl Batch {
    pub fn run(&self) -> Result<ExitCode> {
        if let Some(planted) = self.planted {
            // Fail here if the bug cannot be planted, because the children's errors are not shown.
            planted.plant()?;
        }
        let begun = Instant::now();
        let left = Mutex::new(self.seeds.clone().into_iter().flatten());
        let sum = Mutex::new(Sum::default());
        let outcome: Result<Vec<()>> = std::thread::scope(|scope| {
            let working: Vec<_> = (0..self.jobs.max(1)).map(|_| scope.spawn(|| self.work(&left, &sum))).collect();
            working.into_iter().map(|work| work.join().unwrap_or_else(|_| anyhow::bail!("a thread panicked"))).collect()
        });
        outcome?;
        let sum = sum.into_inner().unwrap_or_else(PoisonError::into_inner);
        Ok(self.sum_up(&sum, begun.elapsed().as_secs_f64()))
    }

    fn work(&self, left: &Mutex<impl Iterator<Item = u64>>, sum: &Mutex<Sum>) -> Result<()> {
        loop {
            let seed = left.lock().unwrap_or_else(PoisonError::into_inner).next();
            let Some(seed) = seed else { return Ok(()) };
            if self.planted.is_some() && lock(sum).was_found {
                return Ok(());
            }
            let began = Instant::now();
            let dir = self.base.join(format!("sim-{seed}"));
            let traced = self.keep || self.check_determinism;
            let report = self.child(seed, traced.then_some(dir.as_path()))?;
            let differs = self.check_determinism && self.differs(seed, &dir)?;
            let finds_planted = self.finds_planted(seed, &report)?;
            let mut sum = lock(sum);
            sum.was_found |= finds_planted;
            println!(
                "seed {seed}: {} operations, {} unknown, {} s simulated in {:.1} s, {}{}",
                report.operations,
                report.unknown,
                report.simulated_s,
                began.elapsed().as_secs_f64(),
                if report.violations.is_empty() { "no violations" } else { "BROKEN" },
                if differs { ", second run DIFFERS" } else { "" },
            );
            let failed = !report.violations.is_empty();
            sum.add(seed, &report, differs);
            if failed {
                self.report_failure(seed, &report, &dir, traced)?;
            } else if traced && !self.keep && !differs {
                std::fs::remove_dir_all(&dir).context("removing a trace")?;
            }
        }
    }

    fn child(&self, seed: u64, trace: Option<&Path>) -> Result<Report> {
        let mut command = Command::new(std::env::current_exe()?);
        command.arg("sim-seed").arg(seed.to_string()).arg("--workload").arg(self.workload.as_str());
        if let Some(planted) = self.planted {
            command.arg("--planted").arg(planted.as_str());
        }
        if let Some(dir) = trace {
            command.arg("--trace").arg(dir).arg("--log").arg(&self.log);
        }
        let output = child::ended_within(CHILD_TIME, &mut command)?;
        let stdout = String::from_utf8_lossy(&output.stdout);
        let report = stdout.lines().last().and_then(|line| serde_json::from_str(line).ok());
        Ok(report.unwrap_or_else(|| {
            let why = format!(
                "the child process produced no report: {}: {}",
                output.status,
                String::from_utf8_lossy(&output.stderr)
            );
            Report { is_silent: true, violations: vec![why], ..Report::default() }
        }))
    }

    /// A child that crashed does not count. A seed that also fails without the bug is an error.
    fn finds_planted(&self, seed: u64, report: &Report) -> Result<bool> {
        if self.planted.is_none() || report.is_silent || report.violations.is_empty() {
            return Ok(false);
        }
        let violations = Self { planted: None, ..self.clone() }.child(seed, None)?.violations;
        anyhow::ensure!(violations.is_empty(), "seed {seed} also fails without the planted bug: {violations:?}");
        Ok(true)
    }

    /// Runs the seed again and returns whether its trace differs.
    fn differs(&self, seed: u64, dir: &Path) -> Result<bool> {
        let again = self.base.join(format!("sim-{seed}-again"));
        self.child(seed, Some(&again))?;
        for name in TRACES {
            let (one, other) = (std::fs::read(dir.join(name))?, std::fs::read(again.join(name))?);
            if one != other {
                let at = one.iter().zip(&other).take_while(|(a, b)| a == b).count();
                let line = one.iter().take(at).filter(|byte| **byte == b'\n').count() + 1;
                println!("seed {seed}: {name} differs at line {line}; see {} and {}", dir.display(), again.display());
                return Ok(true);
            }
        }
        std::fs::remove_dir_all(&again)?;
        Ok(false)
    }

    fn report_failure(&self, seed: u64, report: &Report, dir: &Path, traced: bool) -> Result<()> {
        if !traced {
            // Run the seed again, this time with a trace.
            let again = self.child(seed, Some(dir))?;
            if again.history != report.history {
                println!(" the second run DIFFERS: its trace may not show the failure");
            }
        }
        println!("  {}", report.plan);
        for violation in report.violations.iter().take(VIOLATIONS_SHOWN) {
            println!("  violation: {violation}");
        }
        let history = std::fs::read_to_string(dir.join("history.jsonl")).unwrap_or_default();
        let lines: Vec<&str> = history.lines().collect();
        for line in lines.iter().skip(lines.len().saturating_sub(EVENTS_SHOWN)) {
            println!("  {line}");
        }
        println!(" history, log and storage changes: {}", dir.display());
        let workload = self.workload.as_str();
        let planted = self.planted.map(|planted| format!(" --planted {}", planted.as_str())).unwrap_or_default();
        let program = evidence::command_line(self.planted.is_some());
        println!(" reproduce: {program} sim --seeds {seed} --workload {workload}{planted} --keep");
        Ok(())
    }

    fn sum_up(&self, sum: &Sum, seconds: f64) -> ExitCode {
        let seeds = sum.seeds;
        let covered: Vec<String> = sum
            .report
            .coverage
            .iter()
            .map(|(what, times)| format!("{what} {times} (in {})", sum.covered_in.get(what).copied().unwrap_or(0)))
            .collect();
        println!("coverage, as count (in number of seeds): {}", covered.join(", "));
        let demanded = coverage::of(self.workload);
        let missing = self.missing(sum);
        let is_large = sum.seeds >= coverage::covering_seeds(self.workload);
        let undecided = sum.covered_in.get("undecided").copied().unwrap_or_default();
        if !missing.is_empty() {
            println!("not covered{}: {missing:?}", if is_large { ", and so not passed" } else { " by so few seeds" });
        }
        let passed = match self.planted {
            None => {
                let is_decided = checkers::is_decided(undecided, seeds);
                let is_whole = sum.differed.is_empty() && (missing.is_empty() || !is_large);
                sum.failed.is_empty() && is_decided && is_whole
            }
            Some(_) => sum.was_found,
        };
        if undecided > 0 {
            println!("seeds with an undecided linearizability check: {undecided}");
        }
        let again = if self.check_determinism {
            format!(", seeds that differed when run again: {:?}", sum.differed)
        } else {
            String::new()
        };
        println!(
            "{}: {seeds} seeds, {} s simulated in {seconds:.0} s, {} operations, {} unknown, {} comparisons, \
                 {} faults, {} of {} coverage points, seeds with violations: {:?}{again}",
            if passed { "PASSED" } else { "FAILED" },
            sum.report.simulated_s,
            sum.report.operations,
            sum.report.unknown,
            sum.report.compared,
            sum.report.coverage.get(FAULTS).copied().unwrap_or_default(),
            demanded.iter().filter(|what| sum.covered_in.contains_key(**what)).count(),
            demanded.len(),
            sum.failed,
        );
        if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
    }

    /// The coverage points that a batch of this size should have reached but did not.
    fn missing(&self, sum: &Sum) -> Vec<&'static str> {
        if self.planted.is_some() {
            return Vec::new();
        }
        let is_missing = |what: &&'static str| !sum.covered_in.contains_key(*what) && coverage::is_due(what, sum.seeds);
        coverage::of(self.workload).into_iter().filter(is_missing).collect()
    }
}

fn lock(sum: &Mutex<Sum>) -> MutexGuard<'_, Sum> {
    sum.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Sum {
    fn add(&mut self, seed: u64, report: &Report, differs: bool) {
        self.seeds += 1;
        if !report.violations.is_empty() {
            self.failed.push(seed);
        }
        if differs {
            self.differed.push(seed);
        }
        self.report.simulated_s += report.simulated_s;
        self.report.operations += report.operations;
        self.report.unknown += report.unknown;
        self.report.compared += report.compared;
        for (what, times) in &report.coverage {
            *self.report.coverage.entry(what.clone()).or_default() += times;
            *self.covered_in.entry(what.clone()).or_default() += 1;
        }
    }
}

/// Parses one seed, or a range `A..B` that excludes B.
pub fn seeds(text: &str) -> Result<Range<u64>, String> {
    let number = |text: &str| text.parse::<u64>().map_err(|error| format!("{text:?}: {error}"));
    let seeds = match text.split_once("..") {
        Some((from, to)) => number(from)?..number(to)?,
        None => number(text).map(|seed| seed..seed.saturating_add(1))?,
    };
    if seeds.is_empty() {
        Err("the range is empty: B is excluded and must be greater than A".to_owned())
    } else {
        Ok(seeds)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_parse_as_half_open_range_or_single_value() {
        assert_eq!(seeds("3..7"), Ok(3..7));
        assert_eq!(seeds("9"), Ok(9..10));
        assert!(seeds("a..b").is_err());
        assert!(seeds("9..3").is_err() && seeds("5..5").is_err(), "an empty batch would pass without testing anything");
        assert_eq!(seeds(&format!("{}", u64::MAX - 1)), Ok(u64::MAX - 1..u64::MAX));
    }
}
