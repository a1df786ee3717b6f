//! A control group for each host: all that runs there stands still or dies at once, whatever it has started. A run's groups
//! have a name with our prefix, and a lock that says whether the run lives: what a dead one left is removed by the next.

use crate::harness::loop_fs::tool;
use crate::harness::run_dir::PREFIX;
use anyhow::Context;
use anyhow::Result;
use rustix::fs::FlockOperation;
use rustix::fs::flock;
use std::fs::File;
use std::path::Path;
use std::path::PathBuf;
use std::time::Duration;
use std::time::Instant;

/// How long a group may take to stand still or to be empty.
const CHANGES_WITHIN: Duration = Duration::from_secs(10);

/// Between two looks.
const LOOK_EVERY: Duration = Duration::from_millis(2);

/// The groups of one run. Dropping it removes them: nothing runs in them any more.
#[derive(Debug)]
pub struct Cgroups {
    path: PathBuf,
    _lock: File,
}

impl Cgroups {
    /// None yet. The kernel's tree of groups is mounted in the run's folder, and goes with that.
    ///
    /// # Errors
    /// The kernel has no second version of control groups, or lets nobody make any.
    pub fn make(run: &Path) -> Result<Self> {
        let tree = run.join("cgroups");
        std::fs::create_dir(&tree)?;
        tool("mount", &["-t".as_ref(), "cgroup2".as_ref(), "none".as_ref(), tree.as_os_str()])?;
        for entry in std::fs::read_dir(&tree)?.flatten() {
            if entry.file_name().to_string_lossy().starts_with(PREFIX) && is_dead(&entry.path()) {
                remove(&entry.path());
            }
        }
        let path = tree.join(run.file_name().context("a run without a name")?);
        std::fs::create_dir(&path).with_context(|| format!("making {}", path.display()))?;
        let lock = File::open(&path)?;
        flock(&lock, FlockOperation::NonBlockingLockExclusive)?;
        Ok(Self { path, _lock: lock })
    }

    /// One for this host.
    ///
    /// # Errors
    /// The kernel's.
    pub fn add(&self, host: usize) -> Result<Cgroup> {
        let path = self.path.join(format!("host-{host}"));
        std::fs::create_dir(&path)?;
        anyhow::ensure!(path.join("cgroup.kill").exists(), "this kernel kills no control groups (Linux 5.14 does)");
        Ok(Cgroup { path })
    }
}

impl Drop for Cgroups {
    fn drop(&mut self) {
        remove(&self.path);
    }
}

fn is_dead(group: &Path) -> bool {
    File::open(group).is_ok_and(|group| flock(&group, FlockOperation::NonBlockingLockExclusive).is_ok())
}

/// Removes a run's groups; what still runs in them is killed.
fn remove(path: &Path) {
    let hosts = std::fs::read_dir(path).into_iter().flatten().flatten().filter(|entry| entry.path().is_dir());
    for host in hosts {
        let group = Cgroup { path: host.path() };
        if let Err(error) = group.kill().and_then(|()| Ok(std::fs::remove_dir(&group.path)?)) {
            eprintln!("chaos-tests: {} stays: {error:#}", group.path.display());
        }
    }
    if let Err(error) = std::fs::remove_dir(path) {
        eprintln!("chaos-tests: {} stays: {error}", path.display());
    }
}

/// The group of one host.
#[derive(Clone, Debug)]
pub struct Cgroup {
    path: PathBuf,
}

impl Cgroup {
    /// From now on this process, and all that it starts, belongs to it.
    ///
    /// # Errors
    /// It has ended.
    pub fn take(&self, process: u32) -> Result<()> {
        self.write("cgroup.procs", &process.to_string())
    }

    /// Has all of them stand still, or go on. They do when this returns.
    ///
    /// # Errors
    /// They do not in time.
    pub fn pause(&self, paused: bool) -> Result<()> {
        let told = if paused { "1" } else { "0" };
        self.write("cgroup.freeze", told)?;
        self.until(&format!("frozen {told}"))
    }

    /// Kills all of them, also those that stand still, and waits until they are gone.
    ///
    /// # Errors
    /// They are not in time.
    pub fn kill(&self) -> Result<()> {
        self.send_kill()?;
        self.until("populated 0")
    }

    /// The same without waiting.
    ///
    /// # Errors
    /// The kernel's.
    pub fn send_kill(&self) -> Result<()> {
        self.write("cgroup.kill", "1")
    }

    fn write(&self, file: &str, what: &str) -> Result<()> {
        let path = self.path.join(file);
        std::fs::write(&path, what).with_context(|| format!("writing {what} to {}", path.display()))
    }

    fn until(&self, event: &str) -> Result<()> {
        let (path, begun) = (self.path.join("cgroup.events"), Instant::now());
        while !std::fs::read_to_string(&path)?.lines().any(|line| line == event) {
            anyhow::ensure!(begun.elapsed() < CHANGES_WITHIN, "{}: never {event:?}", path.display());
            std::thread::sleep(LOOK_EVERY);
        }
        Ok(())
    }
}
