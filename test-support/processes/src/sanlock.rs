//! A real sanlock daemon in its test mode, which has no watchdog and a socket directory of its own.

use crate::Need;
use crate::find_tool;
use crate::run;
use crate::start_process;
use crate::until;
use sdm_demo_support::Process;
use std::path::Path;
use std::path::PathBuf;
use std::process::Command;

pub const NEEDS_SANLOCK: &[Need] = &[Need::Tool("sanlock"), Need::Tool("setpriv")];

/// One host's daemon. Dropping it kills it.
pub struct Sanlock {
    directory: PathBuf,
    process: Process,
}

impl Sanlock {
    /// Starts a daemon, and waits until it responds. The directory's name is its host name.
    pub fn start(directory: &Path) -> Self {
        std::fs::create_dir_all(directory).expect("the directory is created");
        let (user, group) = (run("id", &["-un"]), run("id", &["-gn"]));
        let mut daemon = command(directory);
        daemon.args(["daemon", "-D", "-w", "0", "-l", "0", "-h", "0", "-U", user.trim(), "-G", group.trim(), "-e"]);
        daemon.arg(directory.file_name().expect("a name"));
        let process = start_process(daemon, &directory.join("log"));
        let sanlock = Self { directory: directory.to_owned(), process };
        until("the sanlock daemon responds", || match sanlock.run(&["client", "status"]) {
            status if status.starts_with("daemon") => Ok(()),
            status => Err(status + &sanlock.process.output()),
        });
        sanlock
    }

    pub fn pid(&self) -> u32 {
        self.process.pid()
    }

    /// Runs the `sanlock` command against this daemon, and returns both output streams.
    pub fn run(&self, arguments: &[&str]) -> String {
        let output = command(&self.directory).args(arguments).output().expect("sanlock starts");
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
    }

    /// Starts a process that holds a lease, given as `LOCKSPACE:NAME:PATH:OFFSET`, until it is dropped.
    pub fn hold(&self, lease: &str) -> Process {
        let mut holder = command(&self.directory);
        holder.args(["client", "command", "-r", lease, "-c", "/bin/sleep", "3600"]);
        let holder = start_process(holder, &self.directory.join("log"));
        until("the lease is held", || {
            // The command becomes `sleep` once it has the lease.
            let program = std::fs::read_to_string(format!("/proc/{}/comm", holder.pid())).unwrap_or_default();
            if program.trim() == "sleep" { Ok(()) } else { Err(holder.output()) }
        });
        holder
    }
}

fn command(directory: &Path) -> Command {
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL"]).arg(find_tool("sanlock").expect("sanlock is installed"));
    command.env("SANLOCK_RUN_DIR", directory).env("SANLOCK_PRIVILEGED", "0");
    command
}
