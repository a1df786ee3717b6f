//! Child processes that are killed when the test process exits.
//!
//! The kernel kills a child when the *thread* that started it exits, so one long-lived thread starts all children.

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
use std::sync::OnceLock;
use std::sync::mpsc;
use std::time::Duration;

use super::within;

type Request = (Command, mpsc::Sender<io::Result<Child>>);

/// Starts a child on the thread that outlives every test.
pub fn spawn(command: Command) -> Child {
    static SPAWNER: OnceLock<mpsc::Sender<Request>> = OnceLock::new();
    let spawner = SPAWNER.get_or_init(|| {
        let (requests, incoming) = mpsc::channel::<Request>();
        std::thread::spawn(move || {
            for (mut command, answer) in incoming {
                _ = answer.send(command.spawn());
            }
        });
        requests
    });
    let shown = format!("{command:?}");
    let (answer, answered) = mpsc::channel();
    spawner.send((command, answer)).expect("the spawner lives");
    answered.recv().expect("the spawner answers").unwrap_or_else(|error| panic!("{shown}: {error}"))
}

/// A process in the background. Dropping it kills it.
pub struct Process {
    name: String,
    child: Child,
    log: PathBuf,
}

impl Process {
    /// Starts a process and appends its stdout and stderr to `log`.
    pub fn start(name: &str, mut command: Command, log: &Path) -> Self {
        let file = File::options().create(true).append(true).open(log).expect("the log can be written");
        let again = file.try_clone().expect("a descriptor is free");
        command.stdin(Stdio::null()).stdout(file).stderr(again);
        Self { name: name.to_owned(), child: spawn(command), log: log.to_owned() }
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    pub fn children(&self) -> Vec<u32> {
        children_of(self.pid())
    }

    /// Kills the process with SIGKILL and waits for its exit.
    pub fn kill(&mut self) {
        _ = self.child.kill();
        _ = self.child.wait();
    }

    /// The exit status, if the process has exited.
    pub fn has_ended(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().ok().flatten()
    }

    /// Addresses at which it listens, as the kernel lists them: IPv4 and port in hexadecimal.
    pub fn listens_at(&self) -> Vec<String> {
        let descriptors = std::fs::read_dir(format!("/proc/{}/fd", self.pid())).into_iter().flatten();
        let targets = descriptors.filter_map(|entry| std::fs::read_link(entry.ok()?.path()).ok());
        let own: Vec<String> = targets
            .filter_map(|target| Some(target.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.to_owned()))
            .collect();
        let tables = ["/proc/net/tcp", "/proc/net/tcp6", "/proc/net/udp", "/proc/net/udp6"];
        let lines = tables.map(|table| std::fs::read_to_string(table).unwrap_or_default()).concat();
        let listening = |line: &str| {
            let fields: Vec<&str> = line.split_whitespace().collect();
            // State 0A is LISTEN; 07 is an open UDP socket.
            let open = fields.get(3).is_some_and(|state| ["0A", "07"].contains(state));
            let mine = fields.get(9).is_some_and(|inode| own.iter().any(|own| own == inode));
            (open && mine).then(|| fields[1].to_owned())
        };
        lines.lines().filter_map(listening).collect()
    }

    /// Waits for the process to exit. Panics on timeout.
    #[track_caller]
    pub fn ended(&mut self, timeout: Duration) -> ExitStatus {
        let what = format!("{} ends by itself", self.name);
        within(timeout, &what, || self.child.try_wait().ok().flatten().ok_or_else(|| "it runs".to_owned()))
    }

    /// The process's log output.
    pub fn read_log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Sends a signal. Ignores a process that has exited.
pub fn send(pid: u32, signal: Signal) {
    let pid = i32::try_from(pid).ok().and_then(Pid::from_raw).expect("a process id");
    _ = rustix::process::kill_process(pid, signal);
}

/// Children of a process, by what /proc says.
pub fn children_of(parent: u32) -> Vec<u32> {
    let entries = std::fs::read_dir("/proc").expect("/proc is there");
    let pids = entries.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse::<u32>().ok());
    pids.filter(|pid| stat(*pid).is_some_and(|(_, of)| of == parent)).collect()
}

/// State and parent of a process.
fn stat(pid: u32) -> Option<(char, u32)> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The preceding name may contain any character, including parentheses.
    let mut rest = stat.rsplit_once(") ")?.1.split(' ');
    Some((rest.next()?.chars().next()?, rest.next()?.parse().ok()?))
}

/// Processes that are stopped until this is dropped.
pub struct Stopped {
    pids: Vec<u32>,
}

impl Stopped {
    /// Sends SIGSTOP and waits until the processes have stopped.
    pub fn new(pids: Vec<u32>) -> Self {
        for pid in &pids {
            send(*pid, Signal::STOP);
        }
        let stopped = Self { pids };
        for pid in &stopped.pids {
            within(super::TIMEOUT, "a process stands still", || match stat(*pid) {
                // A process that just exited stays a zombie while its parent is stopped.
                Some((state, _)) if !matches!(state, 'T' | 'Z') => Err(format!("{pid} is in state {state}")),
                _ => Ok(()),
            });
        }
        stopped
    }

    pub fn pids(&self) -> &[u32] {
        &self.pids
    }

    /// Resumes the processes.
    pub fn resume(self) {}
}

impl Drop for Stopped {
    fn drop(&mut self) {
        for pid in &self.pids {
            send(*pid, Signal::CONT);
        }
    }
}
