//! Starts and stops the demo's members and workers, each with its own log file. They die with the demo unless `--keep`
//! is given.

use crate::output::Failure;
use rustix::process::Signal;
use sdm_demo_support::Process;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

struct Node {
    name: String,
    address: String,
    process: Process,
}

pub struct Processes {
    logs: PathBuf,
    keep: bool,
    running: Vec<Node>,
}

impl Processes {
    pub fn new(logs: PathBuf, keep: bool) -> Self {
        Self { logs, keep, running: Vec::new() }
    }

    /// Starts `sdm` with `arguments`. Call this on the main thread: the kernel kills the child when the thread that
    /// started it exits.
    pub fn start(&mut self, name: &str, address: &str, arguments: &[&str]) -> Result<(), Failure> {
        let process = self.spawn(name, arguments).map_err(|error| {
            Failure::new(Class::Internal, Reason::CannotStart, format!("{name} cannot be started: {error}"))
        })?;
        self.running.push(Node { name: name.to_owned(), address: address.to_owned(), process });
        Ok(())
    }

    fn spawn(&self, name: &str, arguments: &[&str]) -> io::Result<Process> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(arguments);
        // The user's settings for another cluster must not apply here.
        command.env_remove("SDM_ENDPOINTS").env_remove("SDM_SECRET_FILE").env_remove("SDM_TLS_DIR");
        // A separate process group keeps Ctrl-C from reaching the children; the demo stops them.
        command.process_group(0);
        if !self.keep {
            command.arg(format!("--die-with-parent={}", std::process::id()));
        }
        Process::start(&mut command, &self.logs.join(format!("{name}.log")))
    }

    /// Kills a process with SIGKILL, waits for its exit, and returns its process id.
    pub fn kill(&mut self, name: &str) -> Result<u32, Failure> {
        let at = self.running.iter().position(|node| node.name == name);
        let missing = || Failure::new(Class::Internal, Reason::NoSuchProcess, format!("{name} is not running"));
        let mut process = self.running.remove(at.ok_or_else(missing)?).process;
        let id = process.pid();
        process.signal(Signal::KILL).map_err(|error| {
            Failure::new(Class::Internal, Reason::CannotKill, format!("{name} (pid {id}) cannot be killed: {error}"))
        })?;
        Ok(id)
    }

    /// Returns a failure if any process exited unexpectedly.
    pub fn ended(&mut self) -> Option<Failure> {
        for node in &mut self.running {
            if let Some(status) = node.process.exit_status() {
                let message = format!("{} exited unexpectedly ({status})", node.name);
                return Some(Failure::new(Class::Aborted, Reason::ProcessEnded, message));
            }
        }
        None
    }

    /// The name, address and process id of each running process.
    pub fn list(&self) -> impl Iterator<Item = (&str, &str, u32)> {
        self.running.iter().map(|node| (&*node.name, &*node.address, node.process.pid()))
    }

    /// Kills all processes and waits for them to exit.
    pub fn stop(&mut self) {
        self.running.clear();
    }

    /// Leaves the processes running after the demo exits.
    pub fn release(&mut self) {
        for node in self.running.drain(..) {
            node.process.release();
        }
    }
}
