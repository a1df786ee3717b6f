//! Tests real I/O processes. The child is this test binary, entered through a test that does nothing unless it was
//! started as a child.

use rustix::event::PollFd;
use rustix::event::PollFlags;
use rustix::process::Pid;
use rustix::process::PidfdFlags;
use rustix::process::Signal;
use sdm_host_io::order::Order;
use sdm_host_io::order::Outcome;
use sdm_proto::location::DomainRoot;
use sdm_proto::location::Location;
use sdm_proto::reason::Reason;
use sdm_storage_worker::data_dir::ChildrenLock;
use sdm_storage_worker::data_dir::DataDir;
use sdm_storage_worker::data_dir::DataDirError;
use sdm_storage_worker::data_dir::DiskDataDir;
use sdm_storage_worker::process::IoProcess;
use sdm_storage_worker::process::IoProcesses;
use sdm_storage_worker::process::OrderEnd;
use sdm_storage_worker::process::SpawnedProcesses;
use std::io::Read;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixListener;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;
use std::process::Stdio;
use uuid::Uuid;

/// Tells the test's supervisor process where to report that its child is running.
const SUPERVISOR: &str = "SDM_TEST_SUPERVISOR";

fn test_arguments(name: &str) -> [String; 4] {
    [format!("process_spawned::{name}"), "--exact".to_owned(), "--nocapture".to_owned(), "--test-threads=1".to_owned()]
}

/// Processes that are this very program.
pub fn processes() -> SpawnedProcesses {
    SpawnedProcesses::new("/proc/self/exe", test_arguments("the_io_process_itself"))
}

/// Whether this process was started by a test: for one test alone, with a socket as standard input.
fn is_child() -> bool {
    if !std::env::args().any(|argument| argument == "--exact") {
        return false;
    }
    let stat = rustix::fs::fstat(std::io::stdin()).unwrap();
    rustix::fs::FileType::from_raw_mode(stat.st_mode) == rustix::fs::FileType::Socket
}

#[test]
fn the_io_process_itself() {
    if is_child() {
        std::process::exit(sdm_storage_worker::io_process_main());
    }
}

fn probe(path: &Path) -> Order {
    let id = Uuid::from_u128(7);
    Order::ProbeDomain(DomainRoot {
        extents: None,
        header_offsets: Vec::new(),
        stamps: None,
        floor_permille: None,
        luns: None,
        location: Location::File { path: path.display().to_string(), local: true },
        domain: id,
        pool: id,
        cluster: id,
        epoch: 1,
    })
}

/// Stops a process with a signal, to simulate a call that is stuck in the kernel.
fn stop(process: &IoProcess) {
    let pid = Pid::from_raw(process.pid().cast_signed()).unwrap();
    rustix::process::kill_process(pid, Signal::STOP).unwrap();
}

#[tokio::test]
async fn an_order_runs_in_another_process_and_its_outcome_comes_back() {
    let processes = processes();
    let process = IoProcess::new(processes.start(ChildrenLock::default()).await.unwrap());
    assert_ne!(process.pid(), std::process::id());
    let mut order = process.submit(probe(Path::new("/nowhere/at/all"))).await;
    let OrderEnd::Outcome(Outcome::Refused(refusal)) = order.ended().await else {
        panic!("a probe of nothing is refused")
    };
    assert_eq!(refusal.code, Reason::PathMissing);
}

#[tokio::test]
async fn released_process_exits_and_is_reaped() {
    let processes = processes();
    let process = IoProcess::new(processes.start(ChildrenLock::default()).await.unwrap());
    let (pid, exit) = (process.pid(), process.exit());
    drop(process);
    assert_eq!(exit.reaped().await.0, "exit status: 0");
    assert!(!Path::new(&format!("/proc/{pid}")).exists(), "no zombie is left");
}

#[tokio::test]
async fn orders_of_a_killed_process_end_after_reaping() {
    let processes = processes();
    let process = IoProcess::new(processes.start(ChildrenLock::default()).await.unwrap());
    stop(&process);
    let mut order = process.submit(probe(Path::new("/"))).await;
    process.kill();
    let OrderEnd::ProcessGone(exit) = order.ended().await else { panic!("the process was killed") };
    assert!(exit.0.contains("SIGKILL"), "{exit:?}");
    assert!(process.is_reaped());
    // A later order gets the same result.
    let mut late = process.submit(probe(Path::new("/"))).await;
    assert!(matches!(late.ended().await, OrderEnd::ProcessGone(_)));
}

#[tokio::test]
async fn many_orders_run_concurrently_in_one_process() {
    let processes = processes();
    let process = IoProcess::new(processes.start(ChildrenLock::default()).await.unwrap());
    let mut orders = Vec::new();
    for _ in 0..64 {
        orders.push(process.submit(probe(Path::new("/nowhere"))).await);
    }
    for mut order in orders {
        assert!(matches!(order.ended().await, OrderEnd::Outcome(Outcome::Refused(_))));
    }
}

#[tokio::test]
async fn child_holds_the_directory_lock_until_it_exits() {
    let directory = tempfile::tempdir().unwrap();
    let first = DiskDataDir::open(directory.path()).unwrap();
    let processes = processes();
    let process = IoProcess::new(processes.start(first.children_lock()).await.unwrap());
    drop(first);
    // Children that other tests fork at this moment hold the directory's other lock until they execute.
    let second = loop {
        match DiskDataDir::open(directory.path()) {
            Err(DataDirError::InUse { .. }) => tokio::task::yield_now().await,
            opened => break opened.unwrap(),
        }
    };
    assert!(!second.earlier_processes().is_nothing());
    process.kill();
    process.reaped().await;
    // Those children hold this lock too.
    while !second.earlier_processes().is_nothing() {
        tokio::task::yield_now().await;
    }
}

/// Runs only as the supervisor of the next test: starts a child, tells its id, and stays.
#[test]
fn the_supervisor_itself() {
    let Some(path) = std::env::var_os(SUPERVISOR) else { return };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        // Dropping it would end the thread that made the child, and with it the child.
        let processes = processes();
        let process = IoProcess::new(processes.start(ChildrenLock::default()).await.unwrap());
        // It is up when it has answered.
        process.submit(probe(Path::new("/nowhere"))).await.ended().await;
        // Stopped, it cannot see the end of its pipe: only the kernel can end it.
        stop(&process);
        let mut pid_socket = UnixStream::connect(path).unwrap();
        std::io::Write::write_all(&mut pid_socket, &process.pid().to_le_bytes()).unwrap();
        std::future::pending::<()>().await;
    });
}

fn pidfd(pid: u32) -> OwnedFd {
    rustix::process::pidfd_open(Pid::from_raw(pid.cast_signed()).unwrap(), PidfdFlags::empty()).unwrap()
}

#[test]
fn the_children_of_a_killed_supervisor_die_with_it() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("told");
    let pid_socket = UnixListener::bind(&path).unwrap();
    let mut supervisor = Command::new("/proc/self/exe")
        .args(test_arguments("the_supervisor_itself"))
        .env(SUPERVISOR, &path)
        .stdin(Stdio::null())
        .spawn()
        .unwrap();
    let alive = pidfd(supervisor.id());
    let mut either = [PollFd::new(&pid_socket, PollFlags::IN), PollFd::new(&alive, PollFlags::IN)];
    rustix::event::poll(&mut either, None).unwrap();
    assert!(either[1].revents().is_empty(), "the supervisor exited before it sent the pid");
    let mut pid = [0; 4];
    pid_socket.accept().unwrap().0.read_exact(&mut pid).unwrap();
    let child = pidfd(u32::from_le_bytes(pid));
    supervisor.kill().unwrap();
    supervisor.wait().unwrap();
    // Readable when the process has ended; polled without a limit, as a child that lives on hangs
    // the test.
    let mut ended = [PollFd::new(&child, PollFlags::IN)];
    assert_eq!(rustix::event::poll(&mut ended, None).unwrap(), 1);
}
