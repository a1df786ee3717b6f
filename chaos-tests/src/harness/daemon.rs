//! A running member or worker, and the faults of its host.

use crate::harness::cluster::Cgroup;
use anyhow::Context;
use anyhow::Result;
use rustix::process::Pid;
use rustix::process::Resource;
use rustix::process::Rlimit;
use rustix::process::Signal;
use rustix::process::getrlimit;
use rustix::process::prlimit;
use sdm_demo_support::Process;
use std::collections::BTreeSet;
use std::ops::Deref;
use std::ops::DerefMut;
use std::path::Path;
use std::path::PathBuf;
use std::process::Command;

/// A member or a worker. Dropping it kills everything on its host.
#[derive(Debug)]
pub struct Daemon {
    process: Process,
    /// The cgroup of its host, if it has its own.
    group: Option<Cgroup>,
    log: PathBuf,
}

impl Daemon {
    pub fn start(command: &mut Command, log: &Path, group: Option<Cgroup>) -> Result<Self> {
        let process = Process::start(command, log);
        let process = process.with_context(|| format!("starting {}", command.get_program().display()))?;
        let daemon = Self { process, group, log: log.to_owned() };
        if let Some(group) = &daemon.group {
            group.take(daemon.pid())?;
        }
        Ok(daemon)
    }

    /// Kills the process and everything else on its host, without waiting.
    pub fn send_kill(&mut self) {
        // A successor may already be running in the same cgroup.
        if self.exit_status().is_some() {
            return;
        }
        if let Some(Err(error)) = self.group.as_ref().map(Cgroup::send_kill) {
            eprintln!(
                "chaos-tests: children of the process with log {} may still be running: {error:#}",
                self.log.display()
            );
        }
        // The process may not have joined its cgroup.
        _ = self.signal(Signal::KILL);
    }

    /// Like `send_kill`, and waits for the process to exit.
    pub fn kill(&mut self) {
        self.send_kill();
        self.process.kill();
    }

    /// Freezes or thaws everything on the process's host.
    pub fn pause(&self, paused: bool) -> Result<()> {
        self.group.as_ref().context("the process has no cgroup")?.pause(paused)
    }

    /// Prevents the process from opening more files, or lifts that limit.
    pub fn limit_files(&self, limited: bool) -> Result<()> {
        let pid = Pid::from_raw(i32::try_from(self.pid())?).context("the process has no pid")?;
        let own = getrlimit(Resource::Nofile);
        let open = std::fs::read_dir(format!("/proc/{}/fd", self.pid()))?;
        let open: BTreeSet<u64> = open.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok()).collect();
        // The kernel allocates the lowest free descriptor, and fails if that is at or above the limit.
        let free = (0..).find(|number| !open.contains(number));
        let current = if limited { free } else { own.current };
        prlimit(Some(pid), Resource::Nofile, Rlimit { current, maximum: own.maximum })?;
        Ok(())
    }

    pub fn log(&self) -> &Path {
        &self.log
    }
}

impl Deref for Daemon {
    type Target = Process;

    fn deref(&self) -> &Process {
        &self.process
    }
}

impl DerefMut for Daemon {
    fn deref_mut(&mut self) -> &mut Process {
        &mut self.process
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        self.kill();
    }
}
