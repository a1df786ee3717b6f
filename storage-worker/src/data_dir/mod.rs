//! The worker's data directory: it stores the worker's identity and cluster, excludes a second worker process, and
//! shows whether children of an earlier process still exist. It holds no domain data.
//!
//! - `disk`: the implementation on a local file system.
//! - `host`: the machine id and boot id.
//! - `error`: [`DataDirError`].

mod disk;
mod error;
mod host;

pub use disk::DiskDataDir;
pub use error::DataDirError;

use sdm_host_io::lease::Lockspace;
use sdm_proto::ids::WorkerId;
use serde::Deserialize;
use serde::Serialize;
use std::collections::BTreeSet;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::path::PathBuf;
use std::sync::Arc;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// Generated when the directory was created.
    pub worker: WorkerId,
    /// The host's machine id. If the host has none, a generated id that is stored in the directory.
    pub machine_id: String,
    /// New with every boot of the host.
    pub boot_id: String,
    /// New with every start of the process.
    pub process_nonce: String,
}

/// The cluster that a worker belongs to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Membership {
    pub cluster_id: String,
    /// Its epoch when the worker was last admitted.
    pub epoch: u64,
    /// The last session that it gave the worker, or 0. A cluster that lacks this session was rolled back.
    #[serde(default)]
    pub last_session: u64,
}

/// Shared locks that a worker's children inherit. A lock is held as long as one of those children lives.
#[derive(Debug, Clone, Default)]
pub struct ChildrenLock {
    locks: Option<Arc<disk::Locks>>,
    paths: Vec<PathBuf>,
}

impl ChildrenLock {
    fn new(locks: disk::Locks) -> Self {
        Self { locks: Some(Arc::new(locks)), paths: Vec::new() }
    }

    /// The lock for a child that touches only these paths, so that work on other paths need not wait for it.
    #[must_use]
    pub fn serving(&self, paths: &[PathBuf]) -> Self {
        let mut paths = paths.to_vec();
        paths.sort();
        paths.dedup();
        Self { locks: self.locks.clone(), paths }
    }

    /// Duplicates the lock's descriptor; `None` in a simulation. Blocks briefly.
    pub fn share(&self) -> io::Result<Option<OwnedFd>> {
        self.locks.as_ref().map(|locks| locks.share(&self.paths)).transpose()
    }
}

/// The surviving children of earlier worker processes that used this data directory.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LeftoverProcesses {
    /// Groups of children that serve the same paths.
    pub groups: usize,
    pub paths: BTreeSet<PathBuf>,
    /// The paths of some children are unknown.
    pub anywhere: bool,
}

impl LeftoverProcesses {
    #[must_use]
    pub fn is_nothing(&self) -> bool {
        self.groups == 0
    }

    /// Whether a leftover process may still write below this path.
    #[must_use]
    pub fn may_touch(&self, path: &Path) -> bool {
        self.anywhere || self.paths.iter().any(|served| served.starts_with(path) || path.starts_with(served))
    }
}

/// An open directory. It stays locked until it is dropped.
pub trait DataDir: Send + Sync + std::fmt::Debug + 'static {
    fn identity(&self) -> &Identity;
    /// `None` until a cluster has admitted this worker.
    fn membership(&self) -> Option<Membership>;
    /// Remembers the cluster, durably. Blocks.
    fn join(&self, membership: &Membership) -> Result<(), DataDirError>;
    /// The sanlock lockspaces that this worker may have joined.
    fn lockspaces(&self) -> Vec<Lockspace>;
    /// Replaces that list, durably. Blocks.
    fn record_lockspaces(&self, lockspaces: &[Lockspace]) -> Result<(), DataDirError>;
    /// The members' addresses that the cluster has announced last.
    fn members(&self) -> Vec<String>;
    /// Replaces that list. Blocks.
    fn record_members(&self, addresses: &[String]) -> io::Result<()>;
    fn children_lock(&self) -> ChildrenLock;
    /// Finds the surviving children of earlier worker processes. Blocks briefly.
    fn earlier_processes(&self) -> LeftoverProcesses;
}
