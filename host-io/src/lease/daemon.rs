//! The interface to a host's sanlock daemon. It reports what the daemon says; the supervisor draws the conclusions.

use futures_util::future::BoxFuture;
use uuid::Uuid;

pub use sdm_proto::order::Lease;
pub use sdm_proto::order::Lockspace;
pub use sdm_proto::order::Resource;

/// A host that has not renewed for this many I/O timeouts stops its lease holders.
pub const FAIL_IO_TIMEOUTS: u64 = 8;

/// The time from then until the watchdog has reset that host. sanlock 3.8 has no option for it.
pub const WATCHDOG_S: u64 = 60;

/// This host's place in a lockspace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Membership {
    Absent,
    /// The daemon is joining or leaving, or has not read the other hosts yet.
    Changing,
    Joined(LockspaceView),
}

/// What the daemon knows about a lockspace that it is in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LockspaceView {
    /// The id that the daemon joined with, which may not be the requested one.
    pub host_id: u32,
    pub generation: u64,
    pub io_timeout_s: u64,
    /// Whether the daemon protects this lockspace with a watchdog.
    pub watchdog: bool,
    /// The timeout of a watchdog that does not count because it fires too late; otherwise 0.
    pub late_watchdog_s: u64,
    /// The size of a lease area; 0 if unknown.
    pub alignment_bytes: u64,
    /// Seconds since the daemon last renewed its host id. It reads `hosts` only when it renews, every two I/O timeouts.
    pub age_s: u64,
    /// Every host id that was ever used.
    pub hosts: Vec<HostView>,
}

/// A host's record, as the daemon last read it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HostView {
    pub host_id: u32,
    pub generation: u64,
    pub io_timeout_s: u64,
    /// The host has left the lockspace.
    pub free: bool,
    /// The daemon has seen the record change since it first read it.
    pub seen_renewing: bool,
    /// Seconds since the daemon first read the record's current value. This grows even while the daemon cannot read.
    pub silent_s: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LeaseError {
    /// The daemon is missing, dead or hung, or refuses this process.
    #[error("{message}")]
    Daemon { message: String, hint: String },
    /// Another live host has the host id.
    #[error("another host uses the host id")]
    HostIdInUse,
    /// A live host holds the lease. It can be this host.
    #[error("the lease is held")]
    Held { host_id: Option<u32> },
    #[error("this host is not in the lockspace")]
    NotJoined,
    /// The daemon cannot use the lockspace's or the lease's file.
    #[error("{message}")]
    Storage { message: String, hint: String },
}

/// One host's daemon. It outlives the worker, and so do the lockspaces that it has joined. No call blocks its thread.
pub trait LeaseDaemon: Send + Sync + std::fmt::Debug + 'static {
    /// Answers from the daemon's memory, without I/O on the domain.
    fn membership(&self, domain: Uuid) -> BoxFuture<'_, Result<Membership, LeaseError>>;

    /// The volumes whose lease a process of this host holds. It also answers from memory.
    fn held_volumes(&self) -> BoxFuture<'_, Result<Vec<Uuid>, LeaseError>>;

    /// Takes two I/O timeouts, or until the id's previous owner is dead. Dropping the future does not stop the join.
    fn join(&self, lockspace: Lockspace, io_timeout_s: u32) -> BoxFuture<'_, Result<(), LeaseError>>;

    /// Leaves the lockspace, unless a process holds one of its leases. `membership` shows the result.
    fn leave(&self, lockspace: Lockspace) -> BoxFuture<'_, Result<(), LeaseError>>;

    /// Acquires the lease for the calling process. If its owner is silent, this waits until the owner renews or is dead.
    /// Dropping the future gives up the lease. The caller checks the generation.
    fn acquire(&self, lease: Lease) -> BoxFuture<'_, Result<Box<dyn HeldLease>, LeaseError>>;
}

/// An acquired lease. If it is dropped instead of released, the lease may stay held until the process exits.
pub trait HeldLease: Send {
    /// Completes when the daemon has died or, in a simulation, kills the holder. The process then exits at once.
    fn lost(&mut self) -> BoxFuture<'_, ()>;

    /// Returns when another host can acquire the lease.
    fn release(self: Box<Self>) -> BoxFuture<'static, Result<(), LeaseError>>;
}
