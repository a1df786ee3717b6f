//! The command line, with one subcommand per scenario or tool.

use crate::checkers;
use crate::harness::RUN_NAME;
use crate::harness::loop_fs::FsKind;
use crate::harness::namespaces;
use crate::harness::program::Program;
use crate::harness::requirements;
use crate::scenarios::disk_full::DiskFull;
use crate::scenarios::flipped_byte::FlippedByte;
use crate::scenarios::lab;
use crate::scenarios::power_cut::PowerCut;
use crate::scenarios::power_cut::Victims;
use crate::scenarios::real::Fault;
use crate::scenarios::real::Real;
use crate::scenarios::sync_race::SyncRace;
use crate::sim;
use anyhow::Result;
use anyhow::bail;
use clap::Args;
use clap::Parser;
use clap::Subcommand;
use clap::ValueEnum;
use sdm_test_processes::Scratch;
use std::ops::Range;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

/// Inject faults into an sdm cluster and verify its guarantees.
///
/// Most scenarios need root, loop devices and mkfs tools. Without them a scenario is skipped with a notice, or fails if
/// CHAOS_REQUIRE=1 is set. Exit code 0 means that there was no violation, that the scenario was skipped, or that a
/// planted bug was found.
#[derive(Parser, Debug)]
#[command(name = "chaos-tests")]
struct Cli {
    #[command(subcommand)]
    scenario: Scenario,
}

#[derive(Subcommand, Debug)]
enum Scenario {
    /// Cut the power of members under load
    PowerCut {
        /// Number of power cuts
        #[arg(long, default_value_t = 5)]
        cuts: u32,
        /// File system to test
        #[arg(long, value_enum, default_value = "both")]
        fs: Fs,
        /// Members that lose power
        #[arg(long, value_enum, default_value = "mixed")]
        cut: Victims,
        /// Number of members
        #[arg(long, default_value_t = 3)]
        members: usize,
        /// Number of lock clients
        #[arg(long, default_value_t = 32)]
        clients: usize,
        /// Plant a bug that must be found (only in a build with --features planted)
        #[arg(long, value_enum)]
        planted: Option<Planted>,
        #[command(flatten)]
        common: Common,
    },
    /// Fill the disk of one member under load, then the disks of all members
    DiskFull {
        /// File system to test
        #[arg(long, value_enum, default_value = "ext4")]
        fs: Fs,
        #[command(flatten)]
        common: Common,
    },
    /// Move a disk between workers on separate hosts during partitions, power cuts and pauses
    Real {
        /// Fault to inject; can be repeated [default: each in turn]
        #[arg(long, value_enum)]
        scenario: Vec<Fault>,
        /// Start new rounds for this many minutes
        #[arg(long, default_value_t = 2)]
        minutes: u64,
        #[command(flatten)]
        common: Common,
    },
    /// Test on real NFS and sanlock, with two hosts and a server under QEMU's software emulation
    ///
    /// QEMU and the guests' packages are unpacked into $LAB_DIR, or else into lab/ in --dir. Nothing is installed.
    Lab {
        /// The `sdm` binary to test; use a release build, because the guests are slow
        #[arg(long, value_name = "PATH")]
        sdm: PathBuf,
        /// Run only two short scenarios
        #[arg(long, conflicts_with = "scenario")]
        short: bool,
        /// Run only one group of scenarios
        #[arg(long, value_enum, conflicts_with_all = ["scenario", "short"])]
        group: Option<lab::Group>,
        /// Scenario to run; can be repeated [default: all]
        #[arg(long, value_name = "NAME", value_parser = lab::scenario_names())]
        scenario: Vec<String>,
        /// Open a shell in the lab after each scenario
        #[arg(long)]
        shell: bool,
        /// Directory for the guests' disks and logs [default: ../chaos, relative to this program]
        #[arg(long, value_name = "DIR")]
        dir: Option<PathBuf>,
    },
    /// Shut down file systems under writers and verify that synced records survive
    SyncRace {
        /// Number of cuts per kind of file system, each of three file systems at once
        #[arg(long, default_value_t = 40)]
        rounds: u32,
        /// File system to test
        #[arg(long, value_enum, default_value = "both")]
        fs: Fs,
        /// Trust fdatasync alone; exit code 0 then means that a synced record was lost
        #[arg(long)]
        bare: bool,
        /// Seed for the timing of the cuts [default: random, printed at the end]
        #[arg(long)]
        seed: Option<u64>,
        /// Directory on a real disk for images [default: ../chaos, relative to this program]
        #[arg(long, value_name = "DIR")]
        dir: Option<PathBuf>,
    },
    /// Check whether this host can run the power-cut scenarios
    Probe {
        #[command(flatten)]
        common: Common,
    },
    /// Simulate clusters deterministically, with faults chosen by each seed (needs no privileges)
    Sim {
        /// Comma-separated seeds or ranges A..B (B is excluded)
        #[arg(long, value_parser = sim::seeds, value_delimiter = ',', required = true)]
        seeds: Vec<Range<u64>>,
        /// Workload of the clients
        #[arg(long, value_enum, default_value = "disks")]
        workload: sim::Workload,
        /// Plant a bug that must be found
        #[arg(long, value_enum)]
        planted: Option<sim::Planted>,
        /// Number of parallel simulations [default: one per processor]
        #[arg(long)]
        jobs: Option<usize>,
        /// Run each seed twice and compare the traces byte by byte
        #[arg(long)]
        check_determinism: bool,
        /// Keep the history and log of passing seeds too
        #[arg(long)]
        keep: bool,
        /// Log filter, as in RUST_LOG
        #[arg(long, default_value = "info")]
        log: String,
        /// Directory for traces [default: ../chaos, relative to this program]
        #[arg(long, value_name = "DIR")]
        dir: Option<PathBuf>,
    },
    /// Simulate one seed in this process
    #[command(hide = true)]
    SimSeed {
        seed: u64,
        #[arg(long, value_enum)]
        workload: sim::Workload,
        #[arg(long, value_enum)]
        planted: Option<sim::Planted>,
        #[arg(long)]
        trace: Option<PathBuf>,
        #[arg(long, default_value = "info")]
        log: String,
    },
    /// Check a history for linearizability (exit code 0: passed, 1: failed, 2: undecided)
    Check {
        /// History file with one JSON event per line
        file: PathBuf,
        /// Search steps per lock or disk before the result is undecided
        #[arg(long, default_value_t = checkers::STEPS_MAX)]
        steps: u64,
    },
    /// Corrupt single bytes in the files of a stopped member
    FlippedByte {
        /// Number of flips per file
        #[arg(long, default_value_t = 8)]
        flips: u32,
        #[command(flatten)]
        common: Common,
    },
}

#[derive(Args, Debug)]
struct Common {
    /// Seed for all random choices [default: random, printed at the end]
    #[arg(long)]
    seed: Option<u64>,
    /// Directory on a real disk for images and logs [default: ../chaos, relative to this program]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Run this `sdm` binary as the members instead of the code built into this program
    #[arg(long, value_name = "PATH")]
    sdm: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Fs {
    Ext4,
    Xfs,
    Both,
}

impl Fs {
    fn kinds(self) -> Vec<FsKind> {
        match self {
            Fs::Ext4 => vec![FsKind::Ext4],
            Fs::Xfs => vec![FsKind::Xfs],
            Fs::Both => vec![FsKind::Ext4, FsKind::Xfs],
        }
    }
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Planted {
    /// The log is written but not synced; only the witness file records votes
    NoFdatasync,
    /// Neither the log nor its witness file is synced, so votes and entries are lost undetected
    NoWitness,
}

impl Planted {
    fn failpoints(self) -> Result<String> {
        if !cfg!(feature = "planted") {
            bail!("this build has no failpoints; use cargo run --release -p chaos-tests --features planted -- ...");
        }
        Ok(match self {
            Planted::NoFdatasync => "log.fdatasync=skip".to_owned(),
            Planted::NoWitness => "log.fdatasync=skip;witness.fdatasync=skip".to_owned(),
        })
    }
}

impl Common {
    fn seed(&self) -> u64 {
        self.seed.unwrap_or_else(drawn_seed)
    }

    fn base(&self) -> Result<PathBuf> {
        base_of(self.dir.as_ref())
    }

    fn program(&self, planted: Option<String>) -> Result<Program> {
        if self.sdm.is_some() && planted.is_some() {
            bail!("--planted cannot be used with --sdm, because release binaries have no failpoints");
        }
        Ok(Program { sdm: self.sdm.clone(), planted, host: None })
    }
}

fn drawn_seed() -> u64 {
    u64::from(rand::random::<u32>())
}

fn base_of(given: Option<&PathBuf>) -> Result<PathBuf> {
    if let Some(dir) = given {
        return Ok(dir.clone());
    }
    let program = std::env::current_exe()?;
    Ok(program.parent().map(|dir| dir.join("../chaos")).unwrap_or_else(|| PathBuf::from("chaos")))
}

pub fn run() -> ExitCode {
    let cli = Cli::parse();
    let mounts = !matches!(
        cli.scenario,
        Scenario::Sim { .. } | Scenario::SimSeed { .. } | Scenario::Check { .. } | Scenario::Lab { .. }
    );
    if mounts
        && rustix::process::geteuid().is_root()
        && let Err(error) = namespaces::own_mounts()
    {
        eprintln!("chaos-tests: cannot create a mount namespace, so mounts will be visible to the host: {error:#}");
    }
    if matches!(cli.scenario, Scenario::Real { .. })
        && rustix::process::geteuid().is_root()
        && let Err(error) = namespaces::own_network()
    {
        return requirements::skipped("real", &format!("cannot create a network namespace: {error:#}"));
    }
    match cli.scenario.run() {
        Ok(code) => code,
        Err(error) => {
            eprintln!("chaos-tests: {error:#}");
            ExitCode::FAILURE
        }
    }
}

impl Scenario {
    fn run(self) -> Result<ExitCode> {
        match self {
            Scenario::PowerCut { cuts, fs, cut, members, clients, planted, common } => {
                let planted = planted.map(Planted::failpoints).transpose()?;
                let program = common.program(planted)?;
                let (seed, base) = (common.seed(), common.base()?);
                PowerCut { cuts, kinds: fs.kinds(), victims: cut, seed, members, clients, program, base }.run()
            }
            Scenario::DiskFull { fs, common } => {
                let (program, seed, base) = (common.program(None)?, common.seed(), common.base()?);
                DiskFull { kinds: fs.kinds(), seed, program, base }.run()
            }
            Scenario::Real { scenario, minutes, common } => {
                let (program, seed, base) = (common.program(None)?, common.seed(), common.base()?);
                let faults = if scenario.is_empty() { Fault::all_of(&program) } else { scenario };
                Real { faults, time: Duration::from_secs(60 * minutes), seed, program, base }.run()
            }
            Scenario::Lab { sdm, short, group, scenario, shell, dir } => {
                lab::LabRun { names: scenario, short, group, shell, sdm, base: base_of(dir.as_ref())? }.run()
            }
            Scenario::SyncRace { rounds, fs, bare, seed, dir } => {
                let seed = seed.unwrap_or_else(drawn_seed);
                SyncRace { rounds, kinds: fs.kinds(), bare, seed, base: base_of(dir.as_ref())? }.run()
            }
            Scenario::Probe { common } => {
                let run = Scratch::create_in(&common.base()?, RUN_NAME)?;
                Ok(match requirements::missing(&run, &Fs::Both.kinds()) {
                    Some(why) => {
                        println!("probe: unsupported: {why}");
                        ExitCode::FAILURE
                    }
                    None => {
                        println!("probe: this host supports power cuts on ext4 and xfs");
                        ExitCode::SUCCESS
                    }
                })
            }
            Scenario::Sim { seeds, workload, planted, jobs, check_determinism, keep, log, dir } => {
                let jobs = jobs.unwrap_or_else(|| std::thread::available_parallelism().map_or(1, usize::from));
                let base = base_of(dir.as_ref())?;
                sim::Batch { seeds, workload, planted, jobs, check_determinism, keep, log, base }.run()
            }
            Scenario::SimSeed { seed, workload, planted, trace, log } => {
                sim::SeedRun { seed, workload, planted, trace, log }.run()
            }
            Scenario::Check { file, steps } => Ok(checkers::check_file(&file, steps)),
            Scenario::FlippedByte { flips, common } => {
                let (program, seed, base) = (common.program(None)?, common.seed(), common.base()?);
                FlippedByte { flips, seed, program, base }.run()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn command_line_definition_is_valid() {
        Cli::command().debug_assert();
    }

    #[cfg(not(feature = "planted"))]
    #[test]
    fn a_build_without_the_feature_plants_nothing() {
        assert!(Planted::NoFdatasync.failpoints().is_err());
        assert!(!sdm_proto::failpoint::skips("log.fdatasync"));
    }
}
