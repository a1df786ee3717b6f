//! Starts members and workers.

use crate::harness::cluster::Host;
use crate::harness::daemon::Daemon;
use crate::harness::member_process;
use anyhow::Context;
use anyhow::Result;
use sdm_proto::auth::ClusterSecret;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::path::PathBuf;
use std::process::Command;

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

    fn start(&self, mut command: Command, log: &Path) -> Result<Daemon> {
        command.arg(format!("--die-with-parent={}", std::process::id()));
        let dir = log.parent().context("the log path has no parent directory")?;
        command.env(SECRET_VARIABLE, secret_file(dir)?).env_remove("SDM_ENDPOINTS");
        // Ctrl-C must reach only this program, which then stops the others.
        command.process_group(0);
        let group = self.host.as_ref().map(|host| host.group.clone());
        Daemon::start(&mut command, log, group)
    }

    /// Starts a member. The calling thread must outlive it, because the kernel kills it when that thread exits.
    pub fn start_member(
        &self,
        name: &str,
        address: &str,
        data_dir: &Path,
        join: Option<&str>,
        log: &Path,
    ) -> Result<Daemon> {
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
        self.start(command, log)
    }

    /// Starts a worker that reaches these directories. The calling thread must outlive it.
    pub fn start_worker(
        &self,
        name: &str,
        address: &str,
        members: &[String],
        dir: &Path,
        reach: &[&Path],
    ) -> Result<Daemon> {
        let mut command = self.command()?;
        command.args([member_process::WORKER, "--name", name, "--listen", address, "--data-dir"]);
        command.arg(dir.join(name)).args(["--coordinators", &members.join(",")]);
        for path in reach {
            command.arg("--reach").arg(path);
        }
        self.start(command, &dir.join(format!("{name}.log")))
    }
}

/// The clock offset file of the process with this log.
pub fn clock_file(log: &Path) -> PathBuf {
    log.with_extension("clock")
}
