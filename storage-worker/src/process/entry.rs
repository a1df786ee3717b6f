//! The entry point of the hidden `io-process` subcommand. Standard input is the socket to the supervisor. Standard
//! output is the supervisor's lock file, which the process only holds open: an inherited shared lock lasts until its
//! last holder exits.

use super::child_loop;
use super::child_loop::Threads;
use super::spawned::inherited_hypervisor;
use sdm_host_io::lease::Sanlock;
use sdm_host_io::order::SharedBuffers;
use sdm_host_io::runs::DiskRunDir;
use sdm_proto::net::file_offer::receive_descriptor;
use std::ffi::CStr;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

/// What `ps` and `top` show.
const PROCESS_NAME: &CStr = c"sdm-io";

/// Exit code when the process was not started by a supervisor.
const NOT_A_CHILD: i32 = 64;

/// Runs an I/O process until its supervisor closes the stream or dies, and returns the exit code. The caller must exit
/// immediately, without waiting for threads that may hang.
#[must_use]
pub fn io_process_main() -> i32 {
    match run() {
        Ok(()) => 0,
        Err(error) => {
            tracing::error!(%error, "the I/O process cannot run; only `sdm worker` can start it");
            NOT_A_CHILD
        }
    }
}

fn run() -> io::Result<()> {
    // Die with the supervisor. If it died before this line, the socket is already closed, and `serve` notices that.
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))?;
    // The process was started as /proc/self/exe, so `ps` would otherwise show "exe".
    rustix::thread::set_name(PROCESS_NAME)?;
    // New entries have their final mode from the start, so a crash leaves none that other workers cannot delete.
    rustix::process::umask(rustix::fs::Mode::empty());
    let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    socket.peer_addr()?;
    // The first byte of the stream brings the file of the shared buffers.
    let buffers = receive_descriptor(&socket, &mut [0])?.as_ref().map(SharedBuffers::map).transpose()?;
    if let Some(buffers) = &buffers {
        buffers.share_with_orders();
    }
    socket.set_nonblocking(true)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let served = runtime.block_on(async {
        let socket = tokio::net::UnixStream::from_std(socket)?;
        let vms = inherited_hypervisor().map(|hypervisor| (hypervisor, Arc::new(DiskRunDir::default()) as _));
        child_loop::serve_sharing(socket, buffers, Arc::new(Threads::default()), Arc::new(Sanlock::default()), vms)
            .await
    });
    // Do not wait for order threads, which may be stuck in the kernel.
    runtime.shutdown_background();
    served
}
