//! Starts and terminates the command that runs under a lock, including its descendants.
//!
//! sdm starts a copy of itself, which asks the kernel to kill it when the lock holder dies and then execs the command.
//! A killed holder therefore never leaves the command running under a lock that is no longer renewed.

use super::subreaper;
use super::subreaper::Orphans;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Format;
use crate::shutdown::die_with_parent;
use rustix::process::Pid;
use rustix::process::Signal;
use rustix::process::kill_process;
use rustix::process::kill_process_group;
use rustix::process::test_kill_process_group;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::ffi::OsStr;
use std::ffi::OsString;
use std::future::Future;
use std::io;
use std::io::IsTerminal;
use std::os::unix::process::CommandExt;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::Duration;
use tokio::process::Child;
use tokio::time::Instant;

/// This path stays valid after an upgrade replaces the binary.
const THIS_PROGRAM: &str = "/proc/self/exe";

/// Time between SIGTERM and SIGKILL.
pub const GRACE: Duration = Duration::from_secs(10);

/// How long to wait for killed processes to exit.
const KILLED_WITHIN: Duration = Duration::from_secs(1);

/// There is no notification when a process group becomes empty, so it is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Replaces this process with the command. Returns only on failure.
pub fn become_command(holder: u32, command: &[OsString]) -> Failure {
    if let Err(failure) = die_with_parent(Some(holder)) {
        return failure;
    }
    let Some((program, arguments)) = command.split_first() else {
        return Failure::new(Class::Invalid, Reason::Usage, "there is no command to run");
    };
    not_run(program, &std::process::Command::new(program).args(arguments).exec())
}

/// Uses the exit codes of env(1).
fn not_run(program: &OsStr, error: &io::Error) -> Failure {
    let program = program.to_string_lossy();
    if error.kind() == io::ErrorKind::NotFound {
        let refusal = Refusal::new(Class::NotFound, Reason::CommandNotFound, format!("{program}: {error}"));
        let refusal = refusal.hint("pass the command's full path, or check PATH; the lock was released");
        return Failure::from(refusal).ending(ExitCode::OfCommand(127));
    }
    let refusal = Refusal::new(Class::Precondition, Reason::CommandNotRun, format!("{program}: {error}"));
    let refusal = refusal.hint("check that the command is executable (ls -l, file); the lock was released");
    Failure::from(refusal).ending(ExitCode::OfCommand(126))
}

pub struct HeldCommand {
    child: Child,
    pid: Pid,
    /// Whether the command has its own process group. At a terminal it shares the caller's group, so that it can read
    /// input and receives Ctrl-C.
    leads: bool,
}

impl HeldCommand {
    /// Starts the command; `errors` is the format of the error if it cannot be executed. Call this on the main thread:
    /// the command is killed when the calling thread exits.
    pub fn start(command: &[OsString], environment: &[(&str, String)], errors: Format) -> Result<Self, Failure> {
        let leads = !io::stdin().is_terminal();
        // Needed even with a process group, because timeout(1), setsid(1) and job-control shells create their own.
        if let Err(error) = subreaper::enable() {
            tracing::warn!(%error, "cannot become a subreaper; processes that leave the command's process group \
                will not be terminated");
        }
        let mut starting = tokio::process::Command::new(THIS_PROGRAM);
        let errors = if errors == Format::Table { "table" } else { "json" };
        starting
            .args(["--output", errors, "lock", "become", "--holder", &std::process::id().to_string(), "--"])
            .args(command);
        starting.envs(environment.iter().map(|(name, value)| (name, value)));
        if leads {
            starting.process_group(0);
        }
        let failed = |why: String| {
            Failure::new(Class::Internal, Reason::NoProcess, format!("the command cannot be started: {why}"))
        };
        let child = starting.spawn().map_err(|error| failed(error.to_string()))?;
        let pid = child.id().and_then(|id| Pid::from_raw(i32::try_from(id).unwrap_or_default()));
        Ok(Self { pid: pid.ok_or_else(|| failed("it has no process id".to_owned()))?, child, leads })
    }

    /// Waits for the command to exit.
    pub async fn ended(&mut self) -> Result<ExitStatus, Failure> {
        let status = tokio::select! {
            status = self.child.wait() => status,
            never = subreaper::reap_beside(self.pid) => match never {},
        };
        status.map_err(|error| {
            Failure::new(Class::Internal, Reason::NoProcess, format!("cannot get the command's exit status: {error}"))
        })
    }

    fn send(&self, signal: Signal) {
        // Do not signal an exited process: its id may have been reused.
        _ = match (self.leads, self.child.id()) {
            (true, _) => kill_process_group(self.pid, signal),
            (false, Some(_)) => kill_process(self.pid, signal),
            (false, None) => Ok(()),
        };
    }

    /// Sends SIGTERM to adopted descendants, and returns whether any descendant is still running.
    fn has_descendants(&self, orphans: &mut Orphans) -> bool {
        // This comes first because it reaps zombies, which would count as members of the group.
        let has_orphans = orphans.terminate();
        has_orphans || (self.leads && test_kill_process_group(self.pid).is_ok())
    }

    /// Terminates the command and its descendants: SIGTERM, then SIGKILL after `grace` or when `no_time` completes.
    /// `interrupted` means that this process got SIGINT. At a terminal the command got it too, and has half of `grace`
    /// to exit before SIGTERM.
    pub async fn end(
        &mut self,
        grace: Duration,
        interrupted: bool,
        no_time: impl Future<Output = ()>,
    ) -> Result<ExitStatus, Failure> {
        let graceful = tokio::time::timeout(grace, async {
            let mut orphans = Orphans::default();
            let by_itself = if interrupted && !self.leads { grace / 2 } else { Duration::ZERO };
            let status = match tokio::time::timeout(by_itself, self.ended()).await {
                Ok(ended) => ended,
                Err(_) => {
                    self.send(Signal::TERM);
                    orphans.signalled_group = self.leads.then_some(self.pid);
                    self.ended().await
                }
            };
            while self.has_descendants(&mut orphans) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            status
        });
        let begun = Instant::now();
        tokio::select! {
            ended = graceful => if let Ok(Ok(status)) = ended { return Ok(status) },
            () = no_time => {}
        }
        tracing::warn!(after_ms = begun.elapsed().as_millis(), "the command did not exit in time; sending SIGKILL");
        self.send(Signal::KILL);
        let status = self.ended().await;
        let killed = async {
            while Orphans::kill() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        // A process blocked in storage I/O exits only when that call returns.
        _ = tokio::time::timeout(KILLED_WITHIN, killed).await;
        status
    }
}

/// Maps an exit status to a code as a shell does.
#[must_use]
pub fn exit_code(status: ExitStatus) -> ExitCode {
    let code = status.code().or_else(|| status.signal().map(|signal| 128 + signal));
    ExitCode::OfCommand(code.and_then(|code| u8::try_from(code).ok()).unwrap_or(u8::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_or_non_executable_command_exits_like_env() {
        let failure = not_run(OsStr::new("nothing"), &io::Error::from(io::ErrorKind::NotFound));
        assert_eq!(failure.exit_code.number(), 127);
        let failure = not_run(OsStr::new("/etc/passwd"), &io::Error::from(io::ErrorKind::PermissionDenied));
        assert_eq!(failure.exit_code.number(), 126);
    }

    #[test]
    fn a_signal_maps_to_128_plus_its_number() {
        assert_eq!(exit_code(ExitStatus::from_raw(15)).number(), 143);
        assert_eq!(exit_code(ExitStatus::from_raw(7 << 8)).number(), 7);
        assert_eq!(exit_code(ExitStatus::from_raw(0)).number(), 0);
    }
}
