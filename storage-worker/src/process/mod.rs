//! I/O processes: children that do all storage I/O for the supervisor, so that a hung mount cannot hang the worker.
//!
//! ```text
//!  supervisor                         I/O process
//!  IoProcess::submit ── Order ──────► serve ──► one thread per order: execute::run
//!  PieceSender       ── Chunk, Speed limit ►   │
//!  RunningOrder      ── Supply ─────►   │
//!  RunningOrder      ◄─ State, Chunk, Taken, Ended
//!  kill + exit       ── SIGKILL, reaped by a waiter
//! ```
//!
//! - `spawned`: starts child processes.
//! - `io_process`: the supervisor's side of a child.
//! - `entry`, `child_loop`, `extent_requests`, `lease_holder`, `client_file`: the child's side.
//! - `frame`: the protocol between the two. It is public for its fuzz target.

mod child_loop;
mod client_file;
mod entry;
mod extent_requests;
pub mod frame;
mod io_process;
mod lease_holder;
mod spawned;

pub(crate) use child_loop::ORDERS_MAX;
pub use child_loop::OrderRunner;
pub use child_loop::Threads;
pub use child_loop::VmAccess;
pub use child_loop::serve;
pub use entry::io_process_main;
pub use frame::LeaseClaim;
pub use frame::OrderState;
pub use frame::Supply;
pub use io_process::ChunkSender;
pub use io_process::ExitWatch;
pub(crate) use io_process::IoCounters;
pub use io_process::IoProcess;
pub use io_process::NotTaken;
pub use io_process::OrderEnd;
pub use io_process::RunningOrder;
pub use spawned::SpawnedProcesses;

use crate::data_dir::ChildrenLock;
use futures_util::future::BoxFuture;
use sdm_host_io::hypervisor::Hypervisor;
use sdm_host_io::lease::LeaseDaemon;
use sdm_host_io::order::SharedBuffers;
use sdm_host_io::runs::DiskRunDir;
use sdm_host_io::runs::RunDir;
use std::io;
use std::sync::Arc;
use tokio::io::AsyncRead;
use tokio::io::AsyncWrite;
use tokio::sync::watch;

/// A byte stream to a child.
pub trait ChildStream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> ChildStream for T {}

/// How a child ended, in words ("signal: 9 (SIGKILL)").
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Exit(pub String);

pub struct Child {
    /// The process id, for logs; 0 in a simulation.
    pub pid: u32,
    /// Carries frames in both directions. The child exits when the stream closes.
    pub stream: Box<dyn ChildStream>,
    /// Without them, the stream carries the data of chunks too.
    pub buffers: Option<Arc<SharedBuffers>>,
    /// Sends SIGKILL. Returns at once; the child may outlive it in an uninterruptible call.
    pub kill: Arc<dyn Fn() + Send + Sync>,
    /// Set when the child has been reaped. Only then is it certain that the child does no more I/O.
    pub exit: watch::Receiver<Option<Exit>>,
}

/// Starts I/O processes. A child lives until it is killed, its stream closes, or its parent dies for any reason. It is
/// always reaped when possible.
pub trait IoProcesses: Send + Sync + std::fmt::Debug + 'static {
    /// Starts a child that holds this lock for as long as it lives.
    ///
    /// # Errors
    /// The system cannot start one (no memory, too many processes).
    fn start(&self, lock: ChildrenLock) -> BoxFuture<'static, io::Result<Child>>;

    /// The host's lease daemon, which the children use too.
    fn lease_daemon(&self) -> Arc<dyn LeaseDaemon>;

    /// The host's libvirt, which the children's orders use too. `None` if the worker runs no VMs.
    fn hypervisor(&self) -> Option<Arc<dyn Hypervisor>>;

    /// The host's `/run/sdm`. Only a worker that runs VMs uses it.
    fn run_dir(&self) -> Arc<dyn RunDir> {
        Arc::new(DiskRunDir::default())
    }
}
