//! The client of the real sanlock daemon.

use super::FAIL_IO_TIMEOUTS;
use super::HeldLease;
use super::HostView;
use super::Lease;
use super::LeaseDaemon;
use super::LeaseError;
use super::Lockspace;
use super::LockspaceView;
use super::Membership;
use super::Resource;
use super::WATCHDOG_S;
use super::connection::Connection;
use super::format;
use super::protocol;
use super::protocol::Command;
use super::protocol::State;
use super::protocol::code;
use super::protocol::flag;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use std::io;
use std::mem::ManuallyDrop;
use std::path::Path;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;
use uuid::Uuid;

/// The limit for requests that the daemon answers from memory.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);

/// The status lists every lockspace, so the domains share one. A generation cannot change in less than two seconds.
const STATUS_KEPT: Duration = Duration::from_millis(500);

/// The pause between two tries to acquire a lease whose owner is silent.
const ACQUIRE_AGAIN: Duration = Duration::from_millis(200);

const LOG_HINT: &str = "check the storage, and sanlock's log with `sanlock client log_dump`";

type Status = Result<Arc<[State]>, LeaseError>;

#[derive(Debug)]
pub struct Sanlock {
    socket: PathBuf,
    status: Mutex<Option<(Instant, Status)>>,
}

impl Default for Sanlock {
    /// Finds the daemon as the `sanlock` command does. Nothing is connected until the first call.
    fn default() -> Self {
        let directory = std::env::var_os("SANLOCK_RUN_DIR").map_or_else(|| "/run/sanlock".into(), PathBuf::from);
        Self::new(directory.join("sanlock.sock"))
    }
}

impl Sanlock {
    pub fn new(socket: PathBuf) -> Self {
        Self { socket, status: Mutex::default() }
    }

    fn unavailable(&self, error: &io::Error) -> LeaseError {
        let (problem, hint) = match error.kind() {
            _ if is_not_running(error) => (
                "is not running".to_owned(),
                "install the package sanlock on that host, and run `systemctl start wdmd sanlock`",
            ),
            io::ErrorKind::PermissionDenied => (
                format!("does not accept the worker's user (uid {})", rustix::process::geteuid().as_raw()),
                "add that user to the socket's group, as in `usermod -aG sanlock USER`, and restart the worker",
            ),
            io::ErrorKind::TimedOut => (
                format!("did not respond within {} s", ANSWER_WITHIN.as_secs()),
                "check the daemon with `systemctl status sanlock`; it may be stopped or overloaded",
            ),
            io::ErrorKind::InvalidData => (
                format!("cannot be used: {error}"),
                "use sanlock 3.8 or later, and check that the socket belongs to its daemon",
            ),
            _ => ("closed the connection".to_owned(), "check the daemon with `systemctl status sanlock`"),
        };
        let message = format!("the sanlock daemon at {} {problem}", self.socket.display());
        LeaseError::Daemon { message, hint: hint.to_owned() }
    }

    async fn promptly<T>(&self, request: impl Future<Output = io::Result<T>>) -> Result<T, LeaseError> {
        let answer = tokio::time::timeout(ANSWER_WITHIN, request).await;
        answer.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())).map_err(|error| self.unavailable(&error))
    }

    /// Returns the body of a reply that ends with its connection, or `None` if the daemon returns an error.
    async fn query(&self, command: Command, data: u32, body: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let mut connection = Connection::open(&self.socket).await?;
        match connection.call(command, 0, [data, 0], body).await?.error {
            0 => connection.body(None).await.map(Some),
            _ => Ok(None),
        }
    }

    async fn status(&self) -> Status {
        let mut kept = self.status.lock().await;
        if let Some((_, status)) = kept.as_ref().filter(|(at, _)| at.elapsed() < STATUS_KEPT) {
            return status.clone();
        }
        let requested_at = Instant::now();
        let status = self.promptly(async {
            let body = self.query(Command::Status, protocol::LOCKSPACE_STATE, &[]).await?;
            Ok(Arc::from(State::decode_all(&body.unwrap_or_default())?))
        });
        let status = status.await;
        // A timeout is shared too, so that the domains do not wait for it one after the other.
        *kept = match &status {
            Ok(_) => Some((requested_at, status.clone())),
            Err(_) => (requested_at.elapsed() >= ANSWER_WITHIN).then(|| (Instant::now(), status.clone())),
        };
        status
    }

    async fn membership_in(&self, status: &[State], domain: Uuid) -> io::Result<Membership> {
        let daemon = status.iter().find(|state| state.kind == protocol::DAEMON_STATE);
        let daemon = daemon.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "its status is empty"))?;
        let Some(space) = lockspace_state(status, domain) else { return Ok(Membership::Absent) };
        if space.value("list") != Some("spaces") || space.number("space_dead")? != 0 {
            return Ok(Membership::Changing);
        }
        let name = protocol::lockspace_name(domain);
        // This fails until the daemon has read the other hosts for the first time.
        let Some(flags) = self.query(Command::GetHosts, 0, &name).await? else { return Ok(Membership::Changing) };
        let Some(records) = self.query(Command::HostStatus, 0, &name).await? else { return Ok(Membership::Changing) };
        let unknown = protocol::unknown_hosts(&flags);
        let records = State::decode_all(&records)?;
        let Some(own) = records.iter().find(|record| record.host_id == space.host_id) else {
            return Ok(Membership::Changing);
        };
        let now_s = daemon.number("monotime")?;
        let io_timeout_s = space.io_timeout_s()?;
        // The daemon processes what it read a moment after it renews. The host's own record, which the previous renewal
        // wrote, dates the view even in between.
        let read_s =
            space.number("renewal_last_success")?.min(own.number("timestamp")?.saturating_add(2 * io_timeout_s + 1));
        let host = |record: &State| {
            Ok(HostView {
                host_id: record.host_id,
                generation: record.number("owner_generation")?,
                io_timeout_s: record.io_timeout_s()?,
                free: record.number("timestamp")? == 0,
                seen_renewing: !unknown.contains(&record.host_id),
                silent_s: now_s.saturating_sub(record.number("last_live")?),
            })
        };
        // Later versions can be set to reset the host later than the other workers assume.
        let fires_s = daemon.number("watchdog_fire_timeout").unwrap_or(WATCHDOG_S);
        let uses_watchdog = daemon.number("use_watchdog")? != 0;
        Ok(Membership::Joined(LockspaceView {
            host_id: space.host_id,
            generation: space.number("host_generation")?,
            io_timeout_s,
            watchdog: uses_watchdog && fires_s <= WATCHDOG_S,
            late_watchdog_s: if uses_watchdog && fires_s > WATCHDOG_S { fires_s } else { 0 },
            alignment_bytes: space.number("align_size").unwrap_or_default(),
            age_s: now_s.saturating_sub(read_s),
            hosts: records.iter().map(host).collect::<io::Result<_>>()?,
        }))
    }

    /// Encodes a lease, and returns its file.
    async fn resource(&self, lease: &Lease) -> Result<(Vec<u8>, PathBuf), LeaseError> {
        let Lockspace { domain, path, .. } = &lease.lockspace;
        let name = format::resource_name(lease.resource);
        let (file, offset) = match (lease.offset, lease.resource) {
            (Some(offset), _) => (path.clone(), offset),
            (None, Resource::Domain) => {
                let status = self.status().await?;
                let space = lockspace_state(&status, *domain).ok_or(LeaseError::NotJoined)?;
                let second_area = space.number("align_size").map_err(|error| self.unavailable(&error))?;
                (path.join(format!("{domain}/dom_md/leases")), second_area)
            }
            (None, Resource::Volume { placement, volume }) => {
                (path.join(format!("{domain}/images/{placement}/{volume}.lease")), 0)
            }
        };
        Ok((protocol::resource(*domain, &name, &file, offset).ok_or_else(|| too_long(&file))?, file))
    }

    async fn owner(&self, resource: &[u8]) -> Option<u32> {
        let reading = self.promptly(async {
            let mut connection = Connection::open(&self.socket).await?;
            let reply = connection.call(Command::ReadOwners, 0, [0, 0], resource).await?;
            connection.body(Some(reply.body_bytes)).await
        });
        protocol::owner(&reading.await.ok()?)
    }

    async fn acquire_lease(&self, lease: Lease) -> Result<Box<dyn HeldLease>, LeaseError> {
        let (resource, file) = self.resource(&lease).await?;
        let mut connection = self.promptly(Connection::open(&self.socket)).await?;
        self.promptly(connection.register()).await?;
        let body = [&resource[..], &[0; protocol::OPTIONS_BYTES]].concat();
        // If the daemon did the waiting, that would occupy one of its eight threads and could not be cancelled.
        let give_up = Instant::now() + self.acquire_timeout(lease.lockspace.domain).await?;
        loop {
            let reply = connection.call(Command::Acquire, flag::ACQUIRE_WITHOUT_WAITING, [1, u32::MAX], &body).await;
            match reply.map_err(|error| self.unavailable(&error))?.error {
                0 => return Ok(Box::new(SanlockLease(ManuallyDrop::new(connection)))),
                // The latter two mean that the daemon is still cleaning up after another process of this host.
                code::OWNER_SILENT | libc::EAGAIN | libc::EBUSY if Instant::now() < give_up => {
                    tokio::time::sleep(ACQUIRE_AGAIN).await;
                }
                libc::EEXIST | libc::EUCLEAN => {
                    return Err(LeaseError::Held { host_id: Some(lease.lockspace.host_id) });
                }
                code::OWNER_ALIVE | code::OWNED | code::OWNED_BY_OTHER | code::OWNER_SILENT => {
                    return Err(LeaseError::Held { host_id: self.owner(&resource).await });
                }
                libc::ENOSPC => return Err(LeaseError::NotJoined),
                error => return Err(file_error(error, &file, lease.offset)),
            }
        }
    }

    /// Twice the time after which every silent host of the lockspace is dead.
    async fn acquire_timeout(&self, domain: Uuid) -> Result<Duration, LeaseError> {
        let Membership::Joined(view) = self.membership(domain).await? else { return Err(LeaseError::NotJoined) };
        let io_timeout_s = view.hosts.iter().map(|host| host.io_timeout_s).fold(view.io_timeout_s, u64::max);
        Ok(Duration::from_secs(2 * (FAIL_IO_TIMEOUTS * io_timeout_s + WATCHDOG_S)))
    }
}

impl LeaseDaemon for Sanlock {
    fn membership(&self, domain: Uuid) -> BoxFuture<'_, Result<Membership, LeaseError>> {
        Box::pin(async move {
            let status = self.status().await?;
            self.promptly(self.membership_in(&status, domain)).await
        })
    }

    fn held_volumes(&self) -> BoxFuture<'_, Result<Vec<Uuid>, LeaseError>> {
        Box::pin(self.promptly(async {
            let body = self.query(Command::Status, protocol::RESOURCE_STATE, &[]).await?;
            let is_held = |state: &State| state.kind == protocol::RESOURCE_STATE && state.value("list") == Some("held");
            let held = State::decode_all(&body.unwrap_or_default())?.into_iter().filter(is_held);
            Ok(held.filter_map(|state| state.name.parse().ok()).collect())
        }))
    }

    fn join(&self, lockspace: Lockspace, io_timeout_s: u32) -> BoxFuture<'_, Result<(), LeaseError>> {
        Box::pin(async move {
            let body = encode(&lockspace)?;
            let mut connection = self.promptly(Connection::open(&self.socket)).await?;
            let reply = connection.call(Command::AddLockspace, 0, [io_timeout_s, 0], &body).await;
            match reply.map_err(|error| self.unavailable(&error))?.error {
                0 | libc::EEXIST | libc::EINPROGRESS | libc::EAGAIN => Ok(()),
                code::HOST_ID_BUSY => Err(LeaseError::HostIdInUse),
                code::WATCHDOG => Err(LeaseError::Daemon {
                    message: "the sanlock daemon cannot use the watchdog daemon wdmd".to_owned(),
                    hint: "run `systemctl start wdmd` on that host; without a watchdog device, run `modprobe softdog` \
                           first"
                        .to_owned(),
                }),
                error => Err(file_error(error, &lockspace.file(), lockspace.offset)),
            }
        })
    }

    fn leave(&self, lockspace: Lockspace) -> BoxFuture<'_, Result<(), LeaseError>> {
        Box::pin(async move {
            let body = encode(&lockspace)?;
            let flags = flag::REMOVE_IN_BACKGROUND | flag::REMOVE_IF_UNUSED;
            let removing = self.promptly(async {
                match Connection::open(&self.socket).await {
                    Err(error) if is_not_running(&error) => Ok(libc::ENOENT),
                    opened => Ok(opened?.call(Command::RemoveLockspace, flags, [0, 0], &body).await?.error),
                }
            });
            match removing.await? {
                libc::EBUSY => Err(LeaseError::Held { host_id: Some(lockspace.host_id) }),
                libc::ENOENT => Err(LeaseError::NotJoined),
                0 | libc::EINPROGRESS => Ok(()),
                error => Err(file_error(error, &lockspace.file(), lockspace.offset)),
            }
        })
    }

    fn acquire(&self, lease: Lease) -> BoxFuture<'_, Result<Box<dyn HeldLease>, LeaseError>> {
        self.acquire_lease(lease).boxed()
    }
}

/// Closing the connection releases the lease, so only `release` and the process's exit close it. An exit first ends
/// every thread and closes every file, which on NFS waits for the file's dirty pages.
struct SanlockLease(ManuallyDrop<Connection>);

impl HeldLease for SanlockLease {
    fn lost(&mut self) -> BoxFuture<'_, ()> {
        self.0.closed().boxed()
    }

    fn release(self: Box<Self>) -> BoxFuture<'static, Result<(), LeaseError>> {
        let mut connection = ManuallyDrop::into_inner(self.0);
        Box::pin(async move {
            let problem = match connection.call(Command::Release, flag::RELEASE_ALL, [0, u32::MAX], &[]).await {
                Ok(reply) if reply.error == 0 => return Ok(()),
                Ok(reply) => format!("error -{}", reply.error),
                Err(error) => error.to_string(),
            };
            let message = format!("sanlock did not release the lease: {problem}");
            Err(LeaseError::Storage { message, hint: LOG_HINT.to_owned() })
        })
    }
}

fn is_not_running(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused)
}

fn lockspace_state(status: &[State], domain: Uuid) -> Option<&State> {
    let name = domain.to_string();
    status.iter().find(|state| state.kind == protocol::LOCKSPACE_STATE && state.name == name)
}

fn encode(lockspace: &Lockspace) -> Result<Vec<u8>, LeaseError> {
    let file = lockspace.file();
    protocol::lockspace(lockspace.domain, lockspace.host_id, &file, lockspace.offset.unwrap_or(0))
        .ok_or_else(|| too_long(&file))
}

fn too_long(file: &Path) -> LeaseError {
    LeaseError::Storage {
        message: format!("the path {} is too long for sanlock", file.display()),
        hint: "mount the domain at a shorter path, or use a shorter path to its LUN".to_owned(),
    }
}

/// `offset` is set if the file is a LUN.
fn file_error(error: i32, file: &Path, offset: Option<u64>) -> LeaseError {
    // A join reports every failure to open as ENODEV.
    let is_closed = [libc::ENODEV, libc::ENOENT, libc::EACCES, libc::EPERM, libc::EROFS].contains(&error);
    let is_invalid = error == libc::EMSGSIZE || code::INVALID_RECORD.contains(&error);
    let (problem, hint) = match error {
        _ if is_closed && offset.is_some() => (
            "cannot open",
            "check that the host has the LUN, and that the daemon's user may write the device: add it to the device's \
             group, as in `usermod -aG disk sanlock`, and restart sanlock",
        ),
        _ if is_invalid && offset.is_some() => (
            "finds no valid lease record for this domain in",
            "check that the path leads to the domain's first LUN on that host; to work without leases, run `sdm domain \
             sanlock disable DOMAIN`",
        ),
        _ if is_closed => (
            "cannot open",
            "check that the domain is mounted on that host, and that the daemon's user may write the file: add it to \
             the file's group, as in `usermod -aG GROUP sanlock`, and restart sanlock",
        ),
        _ if is_invalid => (
            "finds no valid lease record for this domain in",
            "if no host uses the file, empty it with `truncate -s 0 FILE`, then disable and enable sanlock for the \
             domain, which initializes empty lease files",
        ),
        code::HOST_ID_TOO_HIGH => (
            "has no room for this worker's host id in",
            "only host ids up to 250 fit every lockspace; to get one, remove unused workers, then stop this worker, run \
             `sdm worker remove NAME`, and start it again",
        ),
        code::IO_TIMEOUT => ("timed out on", LOG_HINT),
        libc::EINVAL => (
            "uses another host id or path than",
            "compare `sanlock client status` on that host; each worker needs a daemon of its own",
        ),
        _ => ("cannot read or write", LOG_HINT),
    };
    let at = offset.map(|offset| format!(" at offset {offset}")).unwrap_or_default();
    let message = format!("sanlock {problem} {}{at} (error -{error})", file.display());
    LeaseError::Storage { message, hint: hint.to_owned() }
}
