//! Child processes that are killed when the test process exits.
//!
//! The kernel kills a child when the *thread* that started it exits, so one long-lived thread starts all children.

use crate::within;
use rustix::process::Pid;
use rustix::process::Signal;
use sdm_demo_support::Process;
use sdm_test_support::TIMEOUT;
use std::io;
use std::path::Path;
use std::process::Child;
use std::process::Command;
use std::sync::OnceLock;
use std::sync::mpsc;

type Job = Box<dyn FnOnce() + Send>;

/// Starts a process in the background, and appends its stdout and stderr to `log`.
pub fn start_process(command: Command, log: &Path) -> Process {
    let log = log.to_owned();
    on_spawner_thread(command, move |command| Process::start(command, &log))
}

/// Starts a child with the streams that the command has.
pub fn spawn(command: Command) -> Child {
    on_spawner_thread(command, Command::spawn)
}

/// Cargo adds directories to the library path that no child needs. Searching them slows each start of a program.
pub(crate) fn without_cargo_libraries(command: &mut Command) -> &mut Command {
    const PATH: &str = "LD_LIBRARY_PATH";
    let has_own_path = command.get_envs().any(|(name, _)| name == PATH);
    if has_own_path { command } else { command.env_remove(PATH) }
}

/// Calls `start` on the thread that outlives every test. Panics if it fails.
fn on_spawner_thread<T: Send + 'static>(
    mut command: Command,
    start: impl FnOnce(&mut Command) -> io::Result<T> + Send + 'static,
) -> T {
    static SPAWNER: OnceLock<mpsc::Sender<Job>> = OnceLock::new();
    let spawner = SPAWNER.get_or_init(|| {
        let (jobs, incoming) = mpsc::channel::<Job>();
        std::thread::spawn(move || {
            for job in incoming {
                job();
            }
        });
        jobs
    });
    without_cargo_libraries(&mut command);
    let shown = format!("{command:?}");
    let (answer, answered) = mpsc::channel();
    let job = move || _ = answer.send(start(&mut command));
    spawner.send(Box::new(job)).expect("the spawner lives");
    answered.recv().expect("the spawner answers").unwrap_or_else(|error| panic!("{shown}: {error}"))
}

/// Addresses at which a process listens, as the kernel lists them: IPv4 and port in hexadecimal.
pub fn listening_addresses(pid: u32) -> Vec<String> {
    let descriptors = std::fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten();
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
            within(TIMEOUT, "a process stands still", || match stat(*pid) {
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
