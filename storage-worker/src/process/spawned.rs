//! Starts real I/O processes by running this binary with a hidden subcommand.
//!
//! Each child asks the kernel to kill it when its parent dies. The kernel means the parent *thread*, so one dedicated
//! thread, which lives as long as the supervisor, starts all children.

use super::Child;
use super::Exit;
use super::IoProcesses;
use crate::data_dir::ChildrenLock;
use futures_util::future::BoxFuture;
use rustix::process::PidfdFlags;
use rustix::process::Signal;
use sdm_host_io::hypervisor::Hypervisor;
use sdm_host_io::hypervisor::Libvirt;
use sdm_host_io::lease::LeaseDaemon;
use sdm_host_io::lease::Sanlock;
use sdm_host_io::order::SharedBuffers;
use sdm_proto::net::file_offer::send_descriptor;
use sdm_proto::vm::Backport;
use std::ffi::OsString;
use std::io;
use std::os::fd::AsFd;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::PoisonError;
use std::sync::mpsc;
use tokio::io::unix::AsyncFd;
use tokio::sync::oneshot;
use tokio::sync::watch;

/// The running program's own file, also after an upgrade replaced it under its name.
const THIS_PROGRAM: &str = "/proc/self/exe";

const SUBCOMMAND: &str = "io-process";

/// Set for the children of a worker that runs VMs. Its value is libvirt's socket, or empty for the default.
const LIBVIRT_VARIABLE: &str = "SDM_IO_PROCESS_LIBVIRT";

/// The worker's backports, one in each line.
const BACKPORTS_VARIABLE: &str = "SDM_IO_PROCESS_QEMU_BACKPORTS";

/// How a worker and its children reach libvirt.
#[derive(Debug, Clone)]
struct LibvirtSettings {
    /// Empty for the default.
    socket: OsString,
    backports: Vec<Backport>,
}

impl LibvirtSettings {
    fn variables(&self) -> [(&'static str, OsString); 2] {
        let backports: Vec<String> = self.backports.iter().map(Backport::to_string).collect();
        [(LIBVIRT_VARIABLE, self.socket.clone()), (BACKPORTS_VARIABLE, backports.join("\n").into())]
    }

    fn inherited() -> Option<Self> {
        let backports = std::env::var(BACKPORTS_VARIABLE).unwrap_or_default();
        let backports = backports.lines().filter_map(|line| line.parse().ok()).collect();
        Some(Self { socket: std::env::var_os(LIBVIRT_VARIABLE)?, backports })
    }

    fn hypervisor(self) -> Arc<dyn Hypervisor> {
        let socket = (!self.socket.is_empty()).then(|| self.socket.into());
        Arc::new(Libvirt::new(socket).with_backports(self.backports))
    }
}

struct Started {
    process: std::process::Child,
    socket: UnixStream,
    buffers: Option<Arc<SharedBuffers>>,
}

struct Request {
    lock: ChildrenLock,
    answer: oneshot::Sender<io::Result<Started>>,
}

/// Starts children as real processes.
#[derive(Debug)]
pub struct SpawnedProcesses {
    program: PathBuf,
    arguments: Vec<OsString>,
    libvirt: Option<LibvirtSettings>,
    spawner: Mutex<Option<mpsc::Sender<Request>>>,
}

impl Default for SpawnedProcesses {
    fn default() -> Self {
        Self::new(THIS_PROGRAM, [SUBCOMMAND])
    }
}

impl SpawnedProcesses {
    /// Children are this program with these arguments; it must call `io_process_main`.
    pub fn new<A: Into<OsString>>(program: impl Into<PathBuf>, arguments: impl IntoIterator<Item = A>) -> Self {
        let arguments = arguments.into_iter().map(Into::into).collect();
        Self { program: program.into(), arguments, libvirt: None, spawner: Mutex::new(None) }
    }

    /// Makes the worker run VMs, through this socket of libvirt or the default one.
    #[must_use]
    pub fn with_libvirt(self, socket: Option<PathBuf>, backports: Vec<Backport>) -> Self {
        Self { libvirt: Some(LibvirtSettings { socket: socket.unwrap_or_default().into(), backports }), ..self }
    }

    /// Returns the thread that spawns children, and starts it on first use.
    fn spawner(&self) -> io::Result<mpsc::Sender<Request>> {
        let mut spawner = self.spawner.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(requests) = &*spawner {
            return Ok(requests.clone());
        }
        let (requests, incoming) = mpsc::channel::<Request>();
        let program = self.program.clone();
        let arguments = self.arguments.clone();
        let libvirt = self.libvirt.clone();
        std::thread::Builder::new().name("spawner".into()).spawn(move || {
            for Request { lock, answer } in incoming {
                let started = spawn(&program, &arguments, libvirt.as_ref(), &lock);
                if let Err(Ok(unwanted)) = answer.send(started) {
                    discard(unwanted);
                }
            }
        })?;
        *spawner = Some(requests.clone());
        Ok(requests)
    }
}

/// Kills a child whose requester was cancelled meanwhile.
fn discard(started: Started) {
    let Started { mut process, socket, .. } = started;
    drop(socket);
    // It has no work yet, so it ends at once.
    let _ = process.kill();
    let _ = process.wait();
}

fn spawn(
    program: &PathBuf,
    arguments: &[OsString],
    libvirt: Option<&LibvirtSettings>,
    lock: &ChildrenLock,
) -> io::Result<Started> {
    let (ours, theirs) = UnixStream::pair()?;
    // Without shared buffers, the child is only slower.
    let (mut buffers, file) = SharedBuffers::create().ok().unzip();
    let is_sent = file.is_some_and(|file| send_descriptor(&ours, &[1], Some(file.as_fd())).is_ok());
    if !is_sent {
        send_descriptor(&ours, &[0], None)?;
        buffers = None;
    }
    let mut command = Command::new(program);
    command
        .arg0("sdm")
        .args(arguments)
        .current_dir("/")
        // Only the supervisor reports to systemd.
        .env_remove("NOTIFY_SOCKET")
        .env_remove(LIBVIRT_VARIABLE)
        .envs(libvirt.into_iter().flat_map(LibvirtSettings::variables))
        .stdin(OwnedFd::from(theirs))
        .stdout(lock.share()?.map_or_else(Stdio::null, Stdio::from))
        .stderr(Stdio::inherit());
    let process = command.spawn()?;
    Ok(Started { process, socket: ours, buffers })
}

/// Starts the reaper task and returns the child's handle.
fn watch(started: Started) -> io::Result<Child> {
    let Started { mut process, socket, buffers } = started;
    let pid = process.id();
    let prepared = (|| {
        socket.set_nonblocking(true)?;
        let stream = tokio::net::UnixStream::from_std(socket)?;
        let pidfd = rustix::process::pidfd_open(rustix::process::Pid::from_child(&process), PidfdFlags::NONBLOCK)?;
        // SAFETY: an `OwnedFd` is one open descriptor for as long as it lives, and the `AsyncFd`
        // owns it from here on.
        let pidfd = unsafe { AsyncFd::register(pidfd) }?;
        Ok::<_, io::Error>((stream, Arc::new(pidfd)))
    })();
    let (stream, pidfd) = match prepared {
        Ok(prepared) => prepared,
        Err(error) => {
            let _ = process.kill();
            let _ = process.wait();
            return Err(error);
        }
    };
    let (exit, exit_seen) = watch::channel(None);
    tokio::spawn(reap(process, Arc::clone(&pidfd), exit));
    let kill = move || {
        // Fails only for a process that has ended.
        let _ = rustix::process::pidfd_send_signal(pidfd.as_fd(), Signal::KILL);
    };
    Ok(Child { pid, stream: Box::new(stream), buffers, kill: Arc::new(kill), exit: exit_seen })
}

/// Waits for the end of one child, so that none stays a zombie.
async fn reap(mut process: std::process::Child, pidfd: Arc<AsyncFd<OwnedFd>>, exit: watch::Sender<Option<Exit>>) {
    loop {
        let readiness = pidfd.readable().await;
        match process.try_wait() {
            Ok(Some(status)) => {
                exit.send_replace(Some(Exit(status.to_string())));
                return;
            }
            Ok(None) => match readiness {
                Ok(mut guard) => guard.clear_ready(),
                Err(error) => tracing::warn!(pid = process.id(), %error, "cannot watch an I/O process"),
            },
            Err(error) => {
                // Another process reaped it, so it did end.
                exit.send_replace(Some(Exit(format!("unknown ({error})"))));
                return;
            }
        }
    }
}

impl IoProcesses for SpawnedProcesses {
    fn start(&self, lock: ChildrenLock) -> BoxFuture<'static, io::Result<Child>> {
        let spawner = self.spawner();
        Box::pin(async move {
            let gone = || io::Error::other("the thread that starts I/O processes has exited");
            let (answer, answered) = oneshot::channel();
            spawner?.send(Request { lock, answer }).map_err(|_| gone())?;
            watch(answered.await.map_err(|_| gone())??)
        })
    }

    fn lease_daemon(&self) -> Arc<dyn LeaseDaemon> {
        Arc::new(Sanlock::default())
    }

    fn hypervisor(&self) -> Option<Arc<dyn Hypervisor>> {
        self.libvirt.clone().map(LibvirtSettings::hypervisor)
    }
}

/// In a child, the hypervisor that its supervisor uses.
pub(super) fn inherited_hypervisor() -> Option<Arc<dyn Hypervisor>> {
    LibvirtSettings::inherited().map(LibvirtSettings::hypervisor)
}
