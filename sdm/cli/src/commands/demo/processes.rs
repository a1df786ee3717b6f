//! Starts and stops the demo's members and workers, each with its own log file. They die with the demo unless `--keep`
//! is given.

use crate::output::Failure;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::process::Stdio;
use tokio::process::Child;
use tokio::process::Command;

pub struct Process {
    name: String,
    address: String,
    child: Child,
}

pub struct Processes {
    logs: PathBuf,
    keep: bool,
    running: Vec<Process>,
}

impl Processes {
    pub fn new(logs: PathBuf, keep: bool) -> Self {
        Self { logs, keep, running: Vec::new() }
    }

    /// Starts `sdm` with `arguments`. Call this on the main thread: the kernel kills the child when the thread that
    /// started it exits.
    pub fn start(&mut self, name: &str, address: &str, arguments: &[&str]) -> Result<(), Failure> {
        let child = self.spawn(name, arguments).map_err(|error| {
            Failure::new(Class::Internal, Reason::CannotStart, format!("{name} cannot be started: {error}"))
        })?;
        self.running.push(Process { name: name.to_owned(), address: address.to_owned(), child });
        Ok(())
    }

    fn spawn(&self, name: &str, arguments: &[&str]) -> io::Result<Child> {
        let log = File::options().create(true).append(true).open(self.logs.join(format!("{name}.log")))?;
        let mut command = Command::new(std::env::current_exe()?);
        command.args(arguments);
        // The user's settings for another cluster must not apply here.
        command.env_remove("SDM_ENDPOINTS").env_remove("SDM_SECRET_FILE").env_remove("SDM_TLS_DIR");
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        // A separate process group keeps Ctrl-C from reaching the children; the demo stops them.
        command.process_group(0).kill_on_drop(true);
        if !self.keep {
            command.arg(format!("--die-with-parent={}", std::process::id()));
        }
        command.spawn()
    }

    /// Kills a process with SIGKILL and returns its process id.
    pub async fn kill(&mut self, name: &str) -> Result<u32, Failure> {
        let at = self.running.iter().position(|process| process.name == name);
        let missing = || Failure::new(Class::Internal, Reason::NoSuchProcess, format!("{name} is not running"));
        let mut process = self.running.remove(at.ok_or_else(missing)?);
        let id = process.child.id().ok_or_else(missing)?;
        process.child.kill().await.map_err(|error| {
            Failure::new(Class::Internal, Reason::CannotKill, format!("{name} (pid {id}) cannot be killed: {error}"))
        })?;
        Ok(id)
    }

    /// Returns a failure if any process exited unexpectedly.
    pub fn ended(&mut self) -> Option<Failure> {
        let mut ended = self.running.iter_mut().filter_map(|process| match process.child.try_wait() {
            Ok(Some(status)) => Some(format!("{} exited unexpectedly ({status})", process.name)),
            _ => None,
        });
        ended.next().map(|message| Failure::new(Class::Aborted, Reason::ProcessEnded, message))
    }

    /// The name, address and process id of each running process.
    pub fn list(&self) -> impl Iterator<Item = (&str, &str, u32)> {
        self.running.iter().filter_map(|process| Some((&*process.name, &*process.address, process.child.id()?)))
    }

    /// Kills all processes and waits for them to exit.
    pub async fn stop(&mut self) {
        for process in &mut self.running {
            // An error means that the process has already exited.
            _ = process.child.kill().await;
        }
        self.running.clear();
    }

    /// Leaves the processes running after the demo exits.
    pub fn release(&mut self) {
        for process in self.running.drain(..) {
            // Dropping the handle would kill the child.
            std::mem::forget(process.child);
        }
    }
}
