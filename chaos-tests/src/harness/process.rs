//! Starts, monitors and stops the member and worker processes.

use crate::harness::cluster::Cgroup;
use crate::harness::cluster::Host;
use crate::harness::member_process;
use anyhow::Context;
use anyhow::Result;
use rustix::process::Pid;
use rustix::process::Resource;
use rustix::process::Rlimit;
use rustix::process::Signal;
use rustix::process::getrlimit;
use rustix::process::prlimit;
use sdm_proto::auth::ClusterSecret;
use std::collections::BTreeSet;
use std::fs::File;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::path::PathBuf;
use std::process::Child;
use std::process::Command;
use std::process::ExitStatus;
use std::process::Stdio;
use std::time::Duration;
use std::time::Instant;

pub const SECRET_VARIABLE: &str = "SDM_SECRET_FILE";

/// Names the file that holds a process's wall clock offset in milliseconds.
pub const CLOCK_VARIABLE: &str = "SDM_CHAOS_CLOCK";

/// The secret of every test cluster. Members need one to listen beyond loopback.
const SECRET: &str = "a public secret for test clusters that are unreachable from outside";

pub fn cluster_secret() -> Result<ClusterSecret> {
    Ok(ClusterSecret::from_bytes(SECRET.as_bytes())?)
}

/// Returns the path of the secret file. It is written only once, because running processes may be reading it.
fn secret_file(dir: &Path) -> Result<PathBuf> {
    let path = dir.join("secret");
    if !path.exists() {
        std::fs::write(&path, SECRET).with_context(|| format!("writing {}", path.display()))?;
        std::fs::set_permissions(&path, Permissions::from_mode(0o600))?;
    }
    Ok(path)
}

/// The program that runs as members and workers.
#[derive(Clone, Debug)]
pub struct Program {
    /// An `sdm` binary to run instead of this program.
    pub sdm: Option<PathBuf>,
    /// Its failpoints, in the form of SDM_FAILPOINTS.
    pub planted: Option<String>,
    /// `None` means the host of this process.
    pub host: Option<Host>,
}

impl Program {
    pub fn at(&self, host: Option<Host>) -> Self {
        Self { host, ..self.clone() }
    }

    /// The command-line options that select this program, each with a leading space.
    pub fn options(&self) -> String {
        self.sdm.as_ref().map(|sdm| format!(" --sdm {}", sdm.display())).unwrap_or_default()
    }

    fn command(&self) -> Result<Command> {
        let program = match &self.sdm {
            Some(sdm) => sdm.clone(),
            None => std::env::current_exe()?,
        };
        let Some(host) = &self.host else { return Ok(Command::new(program)) };
        // nsenter execs the program, so this process remains its parent.
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={}", host.namespace.display())).arg("--").arg(program);
        Ok(command)
    }

    fn group(&self) -> Option<Cgroup> {
        self.host.as_ref().map(|host| host.group.clone())
    }

    /// Starts a member. The calling thread must outlive it, because the kernel kills it when that thread exits.
    pub fn start_member(
        &self,
        name: &str,
        address: &str,
        data_dir: &Path,
        join: Option<&str>,
        log: &Path,
    ) -> Result<Process> {
        let subcommand = if self.sdm.is_some() { "coordinator" } else { member_process::MEMBER };
        let mut command = self.command()?;
        command.args([subcommand, "--name", name, "--listen", address, "--data-dir"]).arg(data_dir);
        match join {
            Some(address) => command.args(["--join", address]),
            None => command.arg("--bootstrap"),
        };
        match &self.planted {
            Some(planted) => command.env("SDM_FAILPOINTS", planted),
            None => command.env_remove("SDM_FAILPOINTS"),
        };
        command.env(CLOCK_VARIABLE, clock_file(log));
        Process::start(command, log, self.group())
    }

    /// Starts a worker that reaches these directories. The calling thread must outlive it.
    pub fn start_worker(
        &self,
        name: &str,
        address: &str,
        members: &[String],
        dir: &Path,
        reach: &[&Path],
    ) -> Result<Process> {
        let mut command = self.command()?;
        command.args([member_process::WORKER, "--name", name, "--listen", address, "--data-dir"]);
        command.arg(dir.join(name)).args(["--coordinators", &members.join(",")]);
        for path in reach {
            command.arg("--reach").arg(path);
        }
        Process::start(command, &dir.join(format!("{name}.log")), self.group())
    }
}

/// The clock offset file of the process with this log.
pub fn clock_file(log: &Path) -> PathBuf {
    log.with_extension("clock")
}

/// A process. Dropping it kills it.
#[derive(Debug)]
pub struct Process {
    child: Child,
    /// The cgroup of its host, if it has its own.
    group: Option<Cgroup>,
    log: PathBuf,
    /// The length of the log before this process started.
    log_start: u64,
}

impl Process {
    fn start(mut command: Command, log: &Path, group: Option<Cgroup>) -> Result<Self> {
        let file = File::options().create(true).append(true).open(log)?;
        command.arg(format!("--die-with-parent={}", std::process::id()));
        let dir = log.parent().context("the log path has no parent directory")?;
        command.env(SECRET_VARIABLE, secret_file(dir)?).env_remove("SDM_ENDPOINTS");
        // Ctrl-C must reach only this program, which then stops the others.
        command.process_group(0);
        command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file);
        let log_start = std::fs::metadata(log)?.len();
        let child = command.spawn().with_context(|| format!("starting {}", command.get_program().display()))?;
        let process = Self { child, group, log: log.to_owned(), log_start };
        if let Some(group) = &process.group {
            group.take(process.child.id())?;
        }
        Ok(process)
    }

    pub fn kill(&mut self) {
        self.send_kill();
        _ = self.child.wait();
    }

    /// Kills the process and everything else on its host, without waiting.
    pub fn send_kill(&mut self) {
        // A successor may already be running in the same cgroup.
        if self.ended().is_some() {
            return;
        }
        if let Some(Err(error)) = self.group.as_ref().map(Cgroup::send_kill) {
            eprintln!(
                "chaos-tests: children of the process with log {} may still be running: {error:#}",
                self.log.display()
            );
        }
        // The process may not have joined its cgroup. An error means that it has already exited.
        _ = self.child.kill();
    }

    fn pid(&self) -> Option<Pid> {
        i32::try_from(self.child.id()).ok().and_then(Pid::from_raw)
    }

    pub fn terminate(&self) {
        if let Some(pid) = self.pid() {
            _ = rustix::process::kill_process(pid, Signal::TERM);
        }
    }

    /// Freezes or thaws everything on the process's host.
    pub fn pause(&self, paused: bool) -> Result<()> {
        self.group.as_ref().context("the process has no cgroup")?.pause(paused)
    }

    /// Prevents the process from opening more files, or lifts that limit.
    pub fn limit_files(&self, limited: bool) -> Result<()> {
        let pid = self.pid().context("the process has no pid")?;
        let own = getrlimit(Resource::Nofile);
        let open = std::fs::read_dir(format!("/proc/{}/fd", self.child.id()))?;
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

    pub fn ended(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().ok().flatten()
    }

    pub fn ends_within(&mut self, timeout: Duration) -> Option<ExitStatus> {
        let begun = Instant::now();
        loop {
            match self.ended() {
                None if begun.elapsed() < timeout => std::thread::sleep(Duration::from_millis(10)),
                ended => return ended,
            }
        }
    }

    /// Everything that this process has written to its log.
    pub fn output(&self) -> String {
        let all = std::fs::read(&self.log).unwrap_or_default();
        let from = usize::try_from(self.log_start).unwrap_or_default();
        String::from_utf8_lossy(all.get(from..).unwrap_or_default()).into_owned()
    }

    pub fn log_tail(&self, lines: usize) -> String {
        let output = self.output();
        let all: Vec<&str> = output.lines().collect();
        all.get(all.len().saturating_sub(lines)..).unwrap_or_default().join("\n")
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}
