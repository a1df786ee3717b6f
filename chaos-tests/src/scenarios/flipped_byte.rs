//! Corrupts one byte in a stopped member's data directory: its log, a snapshot or its identity. The member must either
//! refuse to start and name the corrupt file, or serve everything that it had acknowledged.
//!
//! The cluster has one member, so that no peer can repair it. Every flip starts from the same copy of the directory.

use crate::harness::RUN_NAME;
use crate::harness::cluster::Cluster;
use crate::harness::cluster::ClusterConfig;
use crate::harness::cluster::Node;
use crate::harness::loop_fs::FsKind;
use crate::harness::program::Program;
use crate::harness::requirements;
use crate::history::History;
use crate::verify;
use crate::workload::load::Load;
use crate::workload::load::LoadConfig;
use anyhow::Context;
use anyhow::Result;
use rand::RngExt;
use rand::SeedableRng;
use rand::rngs::StdRng;
use sdm_test_processes::Scratch;
use sdm_test_processes::run_tool;
use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;
use std::time::Instant;
use tokio::runtime::Runtime;

/// Large enough for two copies of the data directory.
const FS_BYTES: u64 = 1 << 30;

/// How long to wait for the first snapshot.
const SNAPSHOT_TIME: Duration = Duration::from_secs(120);

/// How long the clients continue after the snapshot, so that the log has later entries.
const AFTER_SNAPSHOT: Duration = Duration::from_secs(3);

const STOP_TIME: Duration = Duration::from_secs(20);

/// How long a member may take to open a corrupt data directory or to exit.
const START_TIME: Duration = Duration::from_secs(30);

/// How many of the newest locks are targeted. Their names mark live entries and rows, not obsolete data.
const NEWEST: usize = 64;

#[derive(Clone, Debug)]
pub struct FlippedByte {
    /// Flips per file.
    pub flips: u32,
    pub seed: u64,
    pub program: Program,
    pub base: PathBuf,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    /// The member refused to start and named the file.
    Refused,
    /// The member served, and nothing was missing.
    Harmless,
    Broken,
}

impl FlippedByte {
    pub fn run(&self) -> Result<ExitCode> {
        let run = Scratch::create_in(&self.base, RUN_NAME)?;
        if let Some(why) = requirements::missing(&run, &[FsKind::Ext4]) {
            return Ok(requirements::skipped("flipped-byte", &why));
        }
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
        let config = ClusterConfig {
            members: 1,
            fs: FsKind::Ext4,
            bytes: FS_BYTES,
            worker: false,
            program: self.program.clone(),
        };
        let mut cluster = Cluster::start(&run, "one", &config)?;
        let load = self.prepare(&mut cluster, &runtime)?;
        let _held = runtime.block_on(load.pause());
        let Some(node) = cluster.nodes.first_mut() else { return Ok(ExitCode::FAILURE) };
        anyhow::ensure!(node.stop(STOP_TIME), "the member did not stop");
        let pristine = node.fs().mount_point().join("pristine");
        std::fs::rename(node.data_dir(), &pristine)?;

        let mut random = StdRng::seed_from_u64(self.seed);
        let names = newest_names(load.history());
        let mut outcomes: BTreeMap<(String, Outcome), u32> = BTreeMap::new();
        for file in files_of(&pristine)? {
            for flip in 0..self.flips {
                let Some(offset) = offset_in(&pristine.join(&file), flip, &names, &mut random)? else { continue };
                let outcome = try_flip(&mut cluster, &pristine, &file, offset, &load, &runtime)?;
                *outcomes.entry((kind_of(&file), outcome)).or_default() += 1;
            }
        }
        let mut broken = 0;
        for ((file, outcome), count) in &outcomes {
            println!("{file}: {count} {outcome:?}");
            broken += if *outcome == Outcome::Broken { *count } else { 0 };
        }
        let flips: u32 = outcomes.values().sum();
        let verdict = if broken == 0 { "PASSED" } else { "BROKEN" };
        println!("flipped-byte: {verdict}: {flips} flips, {broken} neither refused nor harmless, seed {}", self.seed);
        Ok(if broken == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }

    /// Runs the load until the member has a snapshot and later log entries.
    fn prepare(&self, cluster: &mut Cluster, runtime: &Runtime) -> Result<Load> {
        let history = History::new(0);
        verify::await_agreement(cluster, runtime, &history, &mut [false]);
        anyhow::ensure!(history.violations().is_empty(), "the member did not start: {:?}", history.violations());
        let config = LoadConfig { lock_clients: 24, txn_clients: 4, noop_clients: 0, read_clients: 2, disk: None };
        let load = runtime.block_on(async { Load::start(&cluster.addresses(), config, self.seed) })?;
        let begun = Instant::now();
        let snapshots = cluster.nodes.first().map(|node| node.data_dir().join("snapshots")).unwrap_or_default();
        while !has_snapshot(&snapshots) {
            anyhow::ensure!(begun.elapsed() < SNAPSHOT_TIME, "the member took no snapshot");
            std::thread::sleep(Duration::from_millis(50));
        }
        std::thread::sleep(AFTER_SNAPSHOT);
        Ok(load)
    }
}

fn has_snapshot(dir: &Path) -> bool {
    let names = std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.file_name());
    names
        .into_iter()
        .any(|name| name.to_string_lossy().starts_with("snap-") && !name.to_string_lossy().ends_with("tmp"))
}

/// The relative paths of all files in a data directory except its lock file.
fn files_of(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    let mut dirs = vec![dir.to_owned()];
    while let Some(next) = dirs.pop() {
        for entry in std::fs::read_dir(next)? {
            let path = entry?.path();
            if path.is_dir() {
                dirs.push(path);
            } else if path.file_name().is_some_and(|name| name != "lock") {
                files.push(path.strip_prefix(dir)?.to_owned());
            }
        }
    }
    files.sort();
    Ok(files)
}

/// A file's path without the numbers in its name.
fn kind_of(file: &Path) -> String {
    let name = file.to_string_lossy().into_owned();
    let number = name
        .char_indices()
        .zip(name.chars().skip(1))
        .find(|((_, before), c)| matches!(before, '-' | '.') && c.is_ascii_digit());
    number.map_or(name.clone(), |((at, _), _)| name.chars().take(at).collect())
}

/// The names of the newest locks, as they appear in entries and rows.
fn newest_names(history: &History) -> Vec<Vec<u8>> {
    let record = history.record();
    let mut grants: Vec<_> = record.sessions.iter().flat_map(|session_record| session_record.held.values()).collect();
    grants.sort_by_key(|grant| std::cmp::Reverse(grant.token));
    let names = grants.iter().take(NEWEST).map(|grant| grant.resource.trim_start_matches("user/"));
    names.map(|name| name.as_bytes().to_vec()).collect()
}

/// Chooses an offset: any non-zero byte for even flips, and the name of a recent lock for odd ones.
fn offset_in(file: &Path, flip: u32, names: &[Vec<u8>], random: &mut StdRng) -> Result<Option<u64>> {
    let bytes = std::fs::read(file).with_context(|| format!("reading {}", file.display()))?;
    let places: Vec<usize> = if flip.is_multiple_of(2) {
        (0..bytes.len()).filter(|at| bytes.get(*at).is_some_and(|byte| *byte != 0)).collect()
    } else {
        let Some(name) = names.get(random.random_range(0..names.len().max(1))) else { return Ok(None) };
        bytes.windows(name.len()).enumerate().filter(|(_, at)| at == name).map(|(at, _)| at).collect()
    };
    if places.is_empty() {
        return Ok(None);
    }
    Ok(places.get(random.random_range(0..places.len())).map(|at| *at as u64))
}

fn try_flip(
    cluster: &mut Cluster,
    pristine: &Path,
    file: &Path,
    offset: u64,
    load: &Load,
    runtime: &Runtime,
) -> Result<Outcome> {
    let Some(node) = cluster.nodes.first_mut() else { return Ok(Outcome::Broken) };
    let data = node.data_dir();
    if data.exists() {
        std::fs::remove_dir_all(&data)?;
    }
    run_tool("cp", &["-a".as_ref(), pristine.as_os_str(), data.as_os_str()])?;
    flip(&data.join(file), offset)?;
    node.start()?;
    let what = format!("{} at {offset}", file.display());
    let history = load.history();
    let ended = node.process().and_then(|process| ended_or_open(process, START_TIME));
    if let Some(status) = ended {
        let outcome = check_end(node, file, &format!("{what} ({status})"));
        node.kill();
        return Ok(outcome);
    }
    let before = history.violations().len();
    let mut opened = [false];
    if verify::await_agreement(cluster, runtime, history, &mut opened).is_some() {
        runtime.block_on(verify::compare(load));
    }
    let broken = history.violations().len() > before;
    for violation in history.violations().iter().skip(before) {
        eprintln!("BROKEN {what}: {violation}");
    }
    if let Some(node) = cluster.nodes.first_mut() {
        node.kill();
    }
    Ok(if broken { Outcome::Broken } else { Outcome::Harmless })
}

/// Waits until the member exits or logs that its store is open. Returns its exit status if it exited.
fn ended_or_open(process: &mut crate::harness::daemon::Daemon, timeout: Duration) -> Option<std::process::ExitStatus> {
    let begun = Instant::now();
    while begun.elapsed() < timeout {
        if let Some(status) = process.wait_for_exit(Duration::from_millis(20)) {
            return Some(status);
        }
        if process.output().contains("store_opened") {
            return process.wait_for_exit(Duration::from_millis(300));
        }
    }
    None
}

/// A member that exited must have named the file in an error, and must not have panicked.
fn check_end(node: &mut Node, file: &Path, what: &str) -> Outcome {
    let panicked = node.panicked();
    let Some(process) = node.process() else { return Outcome::Broken };
    let output = process.output();
    let is_error = |line: &&str| line.starts_with("error:") || line.contains(" ERROR ");
    let refused = output.lines().filter(is_error).collect::<Vec<_>>().join("\n");
    let name = file.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
    let dir = file.parent().map(|dir| dir.to_string_lossy().into_owned()).unwrap_or_default();
    // For the log, naming the directory is enough.
    let named = refused.contains(&name) || (!dir.is_empty() && refused.contains(&dir));
    if panicked.is_none() && named {
        return Outcome::Refused;
    }
    eprintln!("BROKEN {what}: the member panicked, or exited without naming the file:\n{}", process.log_tail(6));
    Outcome::Broken
}

fn flip(file: &Path, offset: u64) -> Result<()> {
    let file = File::options().read(true).write(true).open(file)?;
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset)?;
    Ok(file.write_all_at(&byte.map(|byte| byte ^ 0x40), offset)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_in_names_do_not_matter() {
        assert_eq!(kind_of(Path::new("snapshots/snap-3-1-4711")), "snapshots/snap");
        assert_eq!(kind_of(Path::new("log/segment-0000000017")), "log/segment");
        assert_eq!(kind_of(Path::new("identity.json")), "identity.json");
    }
}
