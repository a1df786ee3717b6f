//! Saves the evidence of a violation: disk images (current, and as the last power cut left them), process logs, the
//! history, and the command that reproduces the run.

use crate::harness::cluster::Cluster;
use crate::history::History;
use anyhow::Context;
use anyhow::Result;
use sdm_test_processes::Scratch;
use std::path::Path;
use std::path::PathBuf;

const PREFIX: &str = "evidence-";

/// The subdirectory of a run that holds the images as a power cut left them, before journal replay.
pub const CRASH_IMAGES: &str = "as-cut";

/// The command that runs this program, for reproduction instructions.
pub fn command_line(planted: bool) -> String {
    // A debug build checks more, and always has failpoints.
    if cfg!(debug_assertions) {
        return "cargo run --profile ci --bin chaos-tests --".to_owned();
    }
    let features = if planted { " --features planted" } else { "" };
    format!("cargo run --release -p chaos-tests{features} --")
}

/// Creates the directory for this run's evidence, a sibling of the run directory.
pub fn directory(run: &Scratch) -> Result<PathBuf> {
    let target = run.path().with_file_name(format!("{PREFIX}{}", std::process::id()));
    std::fs::create_dir_all(&target).with_context(|| format!("creating {}", target.display()))?;
    Ok(target)
}

/// Stops all processes and moves the evidence out of the run directory.
pub fn keep(run: &Scratch, cluster: &mut Cluster, history: &History, report: &str) -> Result<PathBuf> {
    let target = directory(run)?;
    for node in &mut cluster.nodes {
        node.power_off()?;
        take(node.fs().image(), &target)?;
        take(node.log(), &target)?;
    }
    for worker in cluster.workers.drain(..) {
        let log = worker.log().to_owned();
        drop(worker);
        take(&log, &target)?;
    }
    let as_cut = run.path().join(CRASH_IMAGES);
    if as_cut.is_dir() {
        take(&as_cut, &target)?;
    }
    std::fs::write(target.join("history.jsonl"), history.events())?;
    std::fs::write(target.join("report.txt"), report)?;
    Ok(target)
}

/// Moves a file or directory of the run into this directory.
pub fn take(from: &Path, target: &Path) -> Result<()> {
    let Some(name) = from.file_name() else { return Ok(()) };
    std::fs::rename(from, target.join(name)).with_context(|| format!("moving {}", from.display()))
}
