//! The demo's local cluster: its directory, processes and client, with helpers to print steps and poll for conditions.

use super::directory::DemoDirectory;
use super::processes::Processes;
use crate::context::Context;
use crate::output::Failure;
use crate::output::Format;
use crate::output::Printer;
use crate::shutdown::Shutdown;
use sdm_demo_support::free_addresses;
use sdm_proto::auth::ClusterSecret;
use sdm_proto::net::TcpTransport;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use std::io::Write;
use std::path::Path;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::time::Instant;

pub const MEMBERS: [&str; 3] = ["node-a", "node-b", "node-c"];

/// Each worker's name and the storage directory that it can access.
pub const WORKERS: [(&str, &str); 2] = [("host-1", "domain-1"), ("host-2", "domain-2")];

/// Conditions normally hold within a second or two; the margin is for loaded machines.
const WAIT_TIMEOUT: Duration = Duration::from_secs(90);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub struct DemoCluster {
    directory: DemoDirectory,
    pub processes: Processes,
    /// Addresses of the members, in the order of `MEMBERS`.
    pub members: Vec<String>,
    /// Addresses of the members' status pages, in the same order.
    pub pages: Vec<String>,
    pub workers: Vec<String>,
    /// A client for all members.
    pub context: Context,
    /// The number of steps, for the headings.
    pub steps: usize,
    step: usize,
}

impl DemoCluster {
    pub fn new(directory: DemoDirectory, keep: bool) -> Result<Self, Failure> {
        let mut members = free_addresses(2 * MEMBERS.len() + WORKERS.len()).map_err(|error| {
            Failure::new(Class::Unavailable, Reason::NoPort, format!("cannot listen on any port of 127.0.0.1: {error}"))
        })?;
        let workers = members.split_off(2 * MEMBERS.len());
        let pages = members.split_off(MEMBERS.len());
        let context = context_of(&members)?;
        let processes = Processes::new(directory.logs(), keep);
        Ok(Self { directory, processes, members, pages, workers, context, steps: 0, step: 0 })
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Returns a client that contacts only `members`.
    pub fn only(&self, members: &[&str]) -> Result<Context, Failure> {
        let of_all = MEMBERS.iter().zip(&self.members);
        let addresses: Vec<String> =
            of_all.filter(|(name, _)| members.contains(name)).map(|(_, address)| address.clone()).collect();
        context_of(&addresses)
    }

    /// Prints the heading of the next step.
    pub fn step(&mut self, text: &str) {
        self.step += 1;
        print_line(&format!("[{:>2}/{}] {text}", self.step, self.steps));
    }

    /// Prints one line of a step's result.
    pub fn result(&self, text: &str) {
        print_line(&format!("        {text}"));
    }

    /// Prints a result of several lines.
    pub fn text(&self, text: &str) {
        for line in text.lines() {
            self.result(line);
        }
    }

    /// Prints the equivalent `sdm` command.
    pub fn command(&self, text: &str) {
        print_line(&format!("        $ sdm {text}"));
    }

    /// Polls until a condition holds. Fails after `WAIT_TIMEOUT`, or if a process exits.
    pub async fn wait_until<T>(
        &mut self,
        what: &str,
        mut poll: impl AsyncFnMut(&Context) -> Readiness<T>,
    ) -> Result<T, Failure> {
        let begun = Instant::now();
        loop {
            let why = match poll(&self.context).await {
                Readiness::Ready(found) => return Ok(found),
                Readiness::Pending(why) => why,
            };
            if let Some(failure) = self.processes.ended() {
                return Err(failure);
            }
            if begun.elapsed() > WAIT_TIMEOUT {
                let message = format!("timed out after {} s while waiting for {what} ({why})", WAIT_TIMEOUT.as_secs());
                return Err(Failure::new(Class::Aborted, Reason::DemoFailed, message));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Stops the cluster, or with `keep` leaves it running and prints how to connect.
    pub fn close(mut self, keep: bool) -> Result<(), Failure> {
        if !keep {
            self.processes.stop();
            return self.directory.remove();
        }
        let running: Vec<_> = self.processes.list().collect();
        let is_member = |(name, _, _): &&(&str, &str, u32)| MEMBERS.contains(name);
        let endpoints: Vec<_> = running.iter().filter(is_member).map(|(_, address, _)| *address).collect();
        let pids: Vec<_> = running.iter().map(|(_, _, pid)| pid.to_string()).collect();
        print_line(&format!("\nThe cluster is still running in {}. To use it:", self.directory.path().display()));
        print_line(&format!("  export SDM_ENDPOINTS={}\n  sdm status", endpoints.join(",")));
        if let Some(page) = self.pages.first() {
            print_line(&format!("Status page: http://{page}/"));
        }
        print_line(&format!("To stop it:  kill {}", pids.join(" ")));
        self.processes.release();
        Ok(())
    }
}

pub enum Readiness<T> {
    Ready(T),
    /// The condition does not hold yet; the text describes the current state.
    Pending(String),
}

fn context_of(addresses: &[String]) -> Result<Context, Failure> {
    let printer = Printer::new(Format::Table);
    // `run` handles signals for the whole demo.
    Context::new(addresses, ClusterSecret::default(), Arc::new(TcpTransport), printer, Shutdown::never())
}

// A closed stdout (`| head`) must not stop the demo, because its exit code still matters.
fn print_line(text: &str) {
    let mut stdout = std::io::stdout().lock();
    _ = writeln!(stdout, "{text}").and_then(|()| stdout.flush());
}
