//! One cgroup per host, so that all its processes can be frozen or killed at once. A run holds a lock on its cgroups,
//! and the next run removes any whose lock is free.

use crate::harness::RUN_NAME;
use anyhow::Context;
use anyhow::Result;
use rustix::fs::FlockOperation;
use rustix::fs::flock;
use sdm_test_processes::poll;
use sdm_test_processes::run_tool;
use std::fs::File;
use std::path::Path;
use std::path::PathBuf;
use std::time::Duration;

/// How long a cgroup may take to freeze or to become empty.
const CHANGES_WITHIN: Duration = Duration::from_secs(10);

/// The cgroups of one run. Dropping this kills their processes and removes them.
#[derive(Debug)]
pub struct Cgroups {
    path: PathBuf,
    _lock: File,
}

impl Cgroups {
    /// Mounts the cgroup2 hierarchy in the run directory and creates the run's parent cgroup.
    pub fn make(run: &Path) -> Result<Self> {
        let tree = run.join("cgroups");
        std::fs::create_dir(&tree)?;
        run_tool("mount", &["-t".as_ref(), "cgroup2".as_ref(), "none".as_ref(), tree.as_os_str()])?;
        for entry in std::fs::read_dir(&tree)?.flatten() {
            if entry.file_name().to_string_lossy().starts_with(RUN_NAME) && is_dead(&entry.path()) {
                remove(&entry.path());
            }
        }
        let path = tree.join(run.file_name().context("the run directory has no name")?);
        std::fs::create_dir(&path).with_context(|| format!("creating {}", path.display()))?;
        let lock = File::open(&path)?;
        flock(&lock, FlockOperation::NonBlockingLockExclusive)?;
        Ok(Self { path, _lock: lock })
    }

    pub fn add(&self, host: usize) -> Result<Cgroup> {
        let path = self.path.join(format!("host-{host}"));
        std::fs::create_dir(&path)?;
        anyhow::ensure!(
            path.join("cgroup.kill").exists(),
            "this kernel has no cgroup.kill; Linux 5.14 or later is required"
        );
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

/// Kills the processes in a run's cgroups and removes the cgroups.
fn remove(path: &Path) {
    let hosts = std::fs::read_dir(path).into_iter().flatten().flatten().filter(|entry| entry.path().is_dir());
    for host in hosts {
        let group = Cgroup { path: host.path() };
        if let Err(error) = group.kill().and_then(|()| Ok(std::fs::remove_dir(&group.path)?)) {
            eprintln!("chaos-tests: cannot remove {}: {error:#}", group.path.display());
        }
    }
    if let Err(error) = std::fs::remove_dir(path) {
        eprintln!("chaos-tests: cannot remove {}: {error}", path.display());
    }
}

#[derive(Clone, Debug)]
pub struct Cgroup {
    path: PathBuf,
}

impl Cgroup {
    /// Moves a process into this cgroup. Its future children inherit it.
    pub fn take(&self, process: u32) -> Result<()> {
        self.write("cgroup.procs", &process.to_string())
    }

    /// Freezes or thaws all processes, and waits until that has happened.
    pub fn pause(&self, paused: bool) -> Result<()> {
        let value = if paused { "1" } else { "0" };
        self.write("cgroup.freeze", value)?;
        self.until(&format!("frozen {value}"))
    }

    /// Kills all processes, including frozen ones, and waits until they have exited.
    pub fn kill(&self) -> Result<()> {
        self.send_kill()?;
        self.until("populated 0")
    }

    pub fn send_kill(&self) -> Result<()> {
        self.write("cgroup.kill", "1")
    }

    fn write(&self, file: &str, what: &str) -> Result<()> {
        let path = self.path.join(file);
        std::fs::write(&path, what).with_context(|| format!("writing {what} to {}", path.display()))
    }

    fn until(&self, event: &str) -> Result<()> {
        let path = self.path.join("cgroup.events");
        poll(CHANGES_WITHIN, || {
            let has_happened = std::fs::read_to_string(&path)?.lines().any(|line| line == event);
            anyhow::ensure!(has_happened, "{}: timed out waiting for {event:?}", path.display());
            Ok(())
        })
    }
}
