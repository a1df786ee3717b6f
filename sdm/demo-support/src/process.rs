//! A child process that is killed when it is dropped, and its log.

use rustix::process::Pid;
use rustix::process::Signal;
use std::fs::File;
use std::io;
use std::path::Path;
use std::path::PathBuf;
use std::process::Child;
use std::process::Command;
use std::process::ExitStatus;
use std::process::Stdio;
use std::time::Duration;
use std::time::Instant;

const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// A child process. Dropping it kills it and waits for its exit.
#[derive(Debug)]
pub struct Process {
    child: Child,
    log: Option<Log>,
}

#[derive(Debug)]
struct Log {
    path: PathBuf,
    /// The length of the file before the process started.
    start: u64,
}

impl Process {
    /// Starts a process without input, and appends its stdout and stderr to `log`.
    pub fn start(command: &mut Command, log: &Path) -> io::Result<Self> {
        let file = File::options().create(true).append(true).open(log)?;
        let log = Log { path: log.to_owned(), start: file.metadata()?.len() };
        command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file);
        Ok(Self { child: command.spawn()?, log: Some(log) })
    }

    /// Takes over a child whose output goes elsewhere.
    pub fn without_log(child: Child) -> Self {
        Self { child, log: None }
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Sends a signal, unless the process has exited: its id may then belong to another.
    pub fn signal(&mut self, signal: Signal) -> io::Result<()> {
        if self.exit_status().is_none() {
            rustix::process::kill_process(Pid::from_child(&self.child), signal)?;
        }
        Ok(())
    }

    /// Kills the process with SIGKILL and waits for its exit.
    pub fn kill(&mut self) {
        // An error means that the process has already exited.
        _ = self.child.kill();
        _ = self.child.wait();
    }

    /// `None` while the process runs.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().ok().flatten()
    }

    /// `None` if the process still runs after the timeout.
    pub fn wait_for_exit(&mut self, timeout: Duration) -> Option<ExitStatus> {
        let begun = Instant::now();
        while self.exit_status().is_none() && begun.elapsed() < timeout {
            std::thread::sleep(EXIT_POLL_INTERVAL);
        }
        self.exit_status()
    }

    /// What this process has written to its log.
    pub fn output(&self) -> String {
        let Some(log) = &self.log else { return String::new() };
        let bytes = std::fs::read(&log.path).unwrap_or_default();
        let start = usize::try_from(log.start).unwrap_or(usize::MAX);
        String::from_utf8_lossy(bytes.get(start..).unwrap_or_default()).into_owned()
    }

    /// The last lines of `output`.
    pub fn log_tail(&self, lines: usize) -> String {
        let output = self.output();
        let all: Vec<&str> = output.lines().collect();
        all[all.len().saturating_sub(lines)..].join("\n")
    }

    /// Leaves the process running.
    pub fn release(self) {
        std::mem::forget(self);
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_omits_what_a_predecessor_wrote() {
        let log = std::env::temp_dir().join(format!("sdm-process-{}.log", std::process::id()));
        for word in ["first", "second"] {
            let mut process = Process::start(Command::new("/bin/echo").arg(word), &log).unwrap();
            assert!(process.wait_for_exit(Duration::from_secs(60)).unwrap().success());
            assert_eq!(process.output(), format!("{word}\n"));
        }
        assert_eq!(std::fs::read_to_string(&log).unwrap(), "first\nsecond\n");
        std::fs::remove_file(log).unwrap();
    }

    #[test]
    fn dropping_kills_the_process() {
        let mut process = Process::without_log(Command::new("/bin/sleep").arg("600").spawn().unwrap());
        assert_eq!(process.wait_for_exit(Duration::from_millis(10)), None);
        let directory = PathBuf::from(format!("/proc/{}", process.pid()));
        drop(process);
        assert!(!directory.exists());
    }
}
