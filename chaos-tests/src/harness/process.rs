//! The processes of a cluster: how they are started, watched and ended.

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

/// What a process reads the file with the cluster's secret from.
pub const SECRET_VARIABLE: &str = "SDM_SECRET_FILE";

/// What a process of this program reads the name of a file from, in which stands how many milliseconds its wall clock is
/// ahead.
pub const CLOCK_VARIABLE: &str = "SDM_CHAOS_CLOCK";

/// Of every cluster here: beyond loopback nobody listens without one.
const SECRET: &str = "a secret that everybody may know: nobody else reaches these clusters";

/// The clusters' secret.
///
/// # Errors
/// It is too short for one.
pub fn cluster_secret() -> Result<ClusterSecret> {
    Ok(ClusterSecret::from_bytes(SECRET.as_bytes())?)
}

/// The file that holds it, in this folder. It is written once: others may be reading it.
fn secret_file(folder: &Path) -> Result<PathBuf> {
    let path = folder.join("secret");
    if !path.exists() {
        std::fs::write(&path, SECRET).with_context(|| format!("writing {}", path.display()))?;
        std::fs::set_permissions(&path, Permissions::from_mode(0o600))?;
    }
    Ok(path)
}

/// What members and workers are processes of.
#[derive(Clone, Debug)]
pub struct Program {
    /// Another program than this one.
    pub sdm: Option<PathBuf>,
    /// Its failpoints, in the form of SDM_FAILPOINTS.
    pub planted: Option<String>,
    /// The host that its processes live on, if not that of this one.
    pub host: Option<Host>,
}

impl Program {
    /// The same program on another host.
    pub fn at(&self, host: Option<Host>) -> Self {
        Self { host, ..self.clone() }
    }

    /// The options that choose it on this program's command line, each after a space.
    pub fn options(&self) -> String {
        self.sdm.as_ref().map(|sdm| format!(" --sdm {}", sdm.display())).unwrap_or_default()
    }

    fn command(&self) -> Result<Command> {
        let program = match &self.sdm {
            Some(sdm) => sdm.clone(),
            None => std::env::current_exe()?,
        };
        let Some(host) = &self.host else { return Ok(Command::new(program)) };
        // It becomes the program: whoever starts this stays its parent.
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={}", host.namespace.display())).arg("--").arg(program);
        Ok(command)
    }

    fn group(&self) -> Option<Cgroup> {
        self.host.as_ref().map(|host| host.group.clone())
    }

    /// Starts a member. To be called on a thread that lives as long as the member: the kernel ends it
    /// with that thread.
    ///
    /// # Errors
    /// It cannot be started.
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

    /// Starts a worker that reaches these folders. As with members.
    ///
    /// # Errors
    /// It cannot be started.
    pub fn start_worker(
        &self,
        name: &str,
        address: &str,
        members: &[String],
        folder: &Path,
        reach: &[&Path],
    ) -> Result<Process> {
        let mut command = self.command()?;
        command.args([member_process::WORKER, "--name", name, "--listen", address, "--data-dir"]);
        command.arg(folder.join(name)).args(["--coordinators", &members.join(",")]);
        for path in reach {
            command.arg("--reach").arg(path);
        }
        Process::start(command, &folder.join(format!("{name}.log")), self.group())
    }
}

/// The file that says how far the clock of the process with this log is ahead.
pub fn clock_file(log: &Path) -> PathBuf {
    log.with_extension("clock")
}

/// A process. Dropping it kills it.
#[derive(Debug)]
pub struct Process {
    child: Child,
    /// All that runs on its host, if it has one of its own.
    group: Option<Cgroup>,
    log: PathBuf,
    /// Bytes that earlier processes wrote into the same log.
    said_before: u64,
}

impl Process {
    fn start(mut command: Command, log: &Path, group: Option<Cgroup>) -> Result<Self> {
        let file = File::options().create(true).append(true).open(log)?;
        command.arg(format!("--die-with-parent={}", std::process::id()));
        let folder = log.parent().context("a log that lies nowhere")?;
        command.env(SECRET_VARIABLE, secret_file(folder)?).env_remove("SDM_ENDPOINTS");
        // Whoever interrupts this program at a terminal means this program: it ends the others.
        command.process_group(0);
        command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file);
        let said_before = std::fs::metadata(log)?.len();
        let child = command.spawn().with_context(|| format!("starting {}", command.get_program().display()))?;
        let process = Self { child, group, log: log.to_owned(), said_before };
        if let Some(group) = &process.group {
            group.take(process.child.id())?;
        }
        Ok(process)
    }

    /// Kills it and waits until it is gone.
    pub fn kill(&mut self) {
        self.send_kill();
        _ = self.child.wait();
    }

    /// Kills it, with all that runs on its host, without waiting.
    pub fn send_kill(&mut self) {
        // On the host of one that has ended another may run already.
        if self.ended().is_some() {
            return;
        }
        if let Some(Err(error)) = self.group.as_ref().map(Cgroup::send_kill) {
            eprintln!("chaos-tests: what {} started may live on: {error:#}", self.log.display());
        }
        // Also where it never came into its group. One that is gone already needs no signal.
        _ = self.child.kill();
    }

    fn pid(&self) -> Option<Pid> {
        i32::try_from(self.child.id()).ok().and_then(Pid::from_raw)
    }

    /// Tells it to end in order.
    pub fn terminate(&self) {
        if let Some(pid) = self.pid() {
            _ = rustix::process::kill_process(pid, Signal::TERM);
        }
    }

    /// Has it stand still with all that runs on its host, or go on.
    ///
    /// # Errors
    /// It has no host of its own, or the kernel does not do it.
    pub fn pause(&self, paused: bool) -> Result<()> {
        self.group.as_ref().context("a process without a host of its own")?.pause(paused)
    }

    /// Lets it open no file more than it has now, or as many as this program may.
    ///
    /// # Errors
    /// It has ended, or the kernel does not do it.
    pub fn limit_files(&self, limited: bool) -> Result<()> {
        let pid = self.pid().context("a process without a number")?;
        let own = getrlimit(Resource::Nofile);
        let open = std::fs::read_dir(format!("/proc/{}/fd", self.child.id()))?;
        let open: BTreeSet<u64> = open.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok()).collect();
        // The kernel gives the lowest number that is free, and none from the limit on.
        let free = (0..).find(|number| !open.contains(number));
        let current = if limited { free } else { own.current };
        prlimit(Some(pid), Resource::Nofile, Rlimit { current, maximum: own.maximum })?;
        Ok(())
    }

    /// Where it writes what it says.
    pub fn log(&self) -> &Path {
        &self.log
    }

    /// How it ended, if it has.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().ok().flatten()
    }

    /// Waits until it ends by itself.
    pub fn ends_within(&mut self, patience: Duration) -> Option<ExitStatus> {
        let begun = Instant::now();
        loop {
            match self.ended() {
                None if begun.elapsed() < patience => std::thread::sleep(Duration::from_millis(10)),
                ended => return ended,
            }
        }
    }

    /// What this process said.
    pub fn said(&self) -> String {
        let all = std::fs::read(&self.log).unwrap_or_default();
        let from = usize::try_from(self.said_before).unwrap_or_default();
        String::from_utf8_lossy(all.get(from..).unwrap_or_default()).into_owned()
    }

    /// The last lines that it said.
    pub fn last_words(&self, lines: usize) -> String {
        let said = self.said();
        let all: Vec<&str> = said.lines().collect();
        all.get(all.len().saturating_sub(lines)..).unwrap_or_default().join("\n")
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}
