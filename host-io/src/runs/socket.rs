//! The worker's local socket. `sdm hook` sends one call as JSON and closes its side; the worker replies and closes.

use super::HookCall;
use super::HookHandle;
use super::HookRequest;
use super::hook::NO_WORKER_HINT;
use super::hook::no_worker;
use crate::hypervisor::paths;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::io;
use std::io::Read;
use std::io::Write;
use std::path::Path;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixListener;
use tokio::net::UnixStream;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

pub(super) const SOCKET_NAME: &str = "worker.sock";

/// A VM with a hundred disks of the longest chain needs about 1 MiB.
const MESSAGE_BYTES_MAX: u64 = 4 << 20;

/// More calls than libvirt has threads. Further connections wait in the listener's backlog.
const CONNECTIONS_MAX: usize = 256;

/// A caller sends its call and reads the reply at once.
const TRANSFER_WAIT: Duration = Duration::from_secs(5);

/// The worker replies within 30 s, unless it is stopped or hangs.
const VERDICT_WAIT: Duration = Duration::from_secs(35);

/// The wait for a reply that cannot change the hook's result.
const NOTICE_WAIT: Duration = Duration::from_secs(3);

/// The pause after a failed accept, such as when no descriptor is left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Whether this host has a running worker for VMs.
pub fn is_worker_listening() -> bool {
    probe_worker().is_ok()
}

/// Fails if this host has no worker for VMs. A user who may not use the socket cannot tell, and passes.
pub fn require_worker() -> Result<(), Refusal> {
    match probe_worker() {
        Err(error) if error.kind() != io::ErrorKind::PermissionDenied => {
            let message = format!("this host has no running worker for VMs: {}/{SOCKET_NAME}: {error}", paths::ROOT);
            Err(Refusal::new(Class::Precondition, Reason::VmsDisabled, message).hint(NO_WORKER_HINT))
        }
        Ok(()) | Err(_) => Ok(()),
    }
}

fn probe_worker() -> io::Result<()> {
    let mut stream = std::os::unix::net::UnixStream::connect(Path::new(paths::ROOT).join(SOCKET_NAME))?;
    stream.set_read_timeout(Some(VERDICT_WAIT))?;
    // The worker refuses an empty call.
    stream.shutdown(std::net::Shutdown::Write)?;
    if stream.read_to_end(&mut Vec::new())? == 0 {
        return Err(io::Error::other("the worker closed the connection"));
    }
    Ok(())
}

/// Passes a call to the worker that owns `run_dir`, and blocks until it replies.
pub fn ask_worker(run_dir: &Path, call: &HookCall) -> Result<(), Refusal> {
    let path = run_dir.join(SOCKET_NAME);
    let wait = if call.operation.may_refuse() { VERDICT_WAIT } else { NOTICE_WAIT };
    let exchange = || -> io::Result<Result<(), Refusal>> {
        let mut stream = std::os::unix::net::UnixStream::connect(&path)?;
        stream.set_write_timeout(Some(wait))?;
        stream.set_read_timeout(Some(wait))?;
        stream.write_all(&serde_json::to_vec(call)?)?;
        stream.shutdown(std::net::Shutdown::Write)?;
        let mut reply = Vec::new();
        if stream.take(MESSAGE_BYTES_MAX).read_to_end(&mut reply)? == 0 {
            return Err(io::Error::other("the worker closed the connection"));
        }
        Ok(serde_json::from_slice(&reply)?)
    };
    exchange().unwrap_or_else(|error| {
        Err(match error.kind() {
            io::ErrorKind::WouldBlock => no_worker(format_args!("no reply within {} s", wait.as_secs())),
            io::ErrorKind::PermissionDenied => {
                let message = format!("only root and the worker's user may use {}", path.display());
                Refusal::new(Class::Denied, Reason::VmsDisabled, message).hint("start the VM in qemu:///system")
            }
            _ => no_worker(format_args!("{}: {error}", path.display())),
        })
    })
}

/// Serves connections until the worker drops the receiver of `requests`.
pub(super) async fn serve(listener: UnixListener, requests: mpsc::Sender<HookRequest>) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            () = requests.closed() => return,
            Some(_) = connections.join_next() => {}
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                Ok((stream, _)) => {
                    let hook = HookHandle(Some(requests.clone()));
                    connections.spawn(async move {
                        if let Err(error) = answer(stream, hook).await {
                            tracing::warn!(%error, "cannot answer libvirt's hook");
                        }
                    });
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection of libvirt's hook");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            },
        }
    }
}

async fn answer(mut stream: UnixStream, hook: HookHandle) -> io::Result<()> {
    // The socket's mode says the same, but is set only after the bind.
    let user = stream.peer_cred()?.uid();
    if user != 0 && user != rustix::process::geteuid().as_raw() {
        return Err(io::Error::other(format!("user {user} is neither root nor the worker's user")));
    }
    let mut request = Vec::new();
    tokio::time::timeout(TRANSFER_WAIT, (&mut stream).take(MESSAGE_BYTES_MAX).read_to_end(&mut request)).await??;
    let reply = match serde_json::from_slice(&request) {
        Ok(HookCall { operation, vm }) => hook.call(operation, vm).await,
        Err(error) => {
            let message = format!("the worker cannot read the hook's call, which may have up to 4 MiB: {error}");
            Err(Refusal::new(Class::Invalid, Reason::BadRequest, message)
                .hint("restart the sdm service if sdm was upgraded"))
        }
    };
    tokio::time::timeout(TRANSFER_WAIT, stream.write_all(&serde_json::to_vec(&reply)?)).await?
}
