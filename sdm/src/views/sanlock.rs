//! Text and JSON forms of sanlock's lockspaces, hosts and leases.

use super::transaction::RefusalView;
use sdm_proto::wire::v1;
use serde::Serialize;

/// A domain's lockspace.
#[derive(Serialize)]
pub struct LockspaceView {
    pub(super) domain: String,
    /// The domain's id.
    name: String,
    path: String,
    io_timeout_s: u32,
    /// The time from a host's last renewal until it is dead.
    host_dead_s: u64,
    /// The live workers that are to join.
    workers: u64,
    joined: u64,
    pub(super) description: String,
    /// Empty in lists.
    hosts: Vec<LockspaceHostView>,
}

/// A worker's host in one lockspace.
#[derive(Serialize)]
pub struct LockspaceHostView {
    worker: String,
    domain: String,
    lockspace: String,
    path: String,
    host_id: u32,
    /// Null unless it has joined.
    generation: Option<u64>,
    /// joined, joining or failed.
    state: String,
    watchdog: bool,
    error: Option<RefusalView>,
    description: String,
}

/// A sanlock lease of work in place.
#[derive(Clone, Serialize)]
pub struct StorageLeaseView {
    domain: String,
    lockspace: String,
    resource: String,
    path: String,
    offset: u64,
    worker: String,
    host_id: u32,
    generation: u64,
    watchdog: bool,
    transaction_id: Option<String>,
    /// The Raft lock of the same work.
    lock_id: Option<String>,
    /// not_needed, pending, observing, host_renews, no_watchdog or no_observer.
    fencing: String,
    /// Cluster clock, milliseconds; null unless fencing is pending.
    fence_at_ms: Option<u64>,
    fence_in_ms: Option<u64>,
    description: String,
    #[serde(skip)]
    sanlock_name: String,
}

impl From<v1::Lockspace> for LockspaceView {
    fn from(lockspace: v1::Lockspace) -> Self {
        let v1::Lockspace { domain, name, path, io_timeout_s, host_dead_s, workers, joined, description, hosts } =
            lockspace;
        let hosts = hosts.into_iter().map(LockspaceHostView::from).collect();
        Self { domain, name, path, io_timeout_s, host_dead_s, workers, joined, description, hosts }
    }
}

impl From<v1::LockspaceHost> for LockspaceHostView {
    fn from(host: v1::LockspaceHost) -> Self {
        Self {
            worker: host.worker,
            domain: host.domain,
            lockspace: host.lockspace,
            path: host.path,
            host_id: host.host_id,
            generation: Some(host.generation).filter(|generation| *generation > 0),
            state: host.state,
            watchdog: host.watchdog,
            error: host.error.map(RefusalView::from),
            description: host.description,
        }
    }
}

impl From<v1::StorageLease> for StorageLeaseView {
    fn from(lease: v1::StorageLease) -> Self {
        Self {
            sanlock_name: lease.sanlock_name(),
            domain: lease.domain,
            lockspace: lease.lockspace,
            resource: lease.resource,
            path: lease.path,
            offset: lease.offset,
            worker: lease.worker,
            host_id: lease.host_id,
            generation: lease.generation,
            watchdog: lease.watchdog,
            transaction_id: Some(lease.transaction_id).filter(|id| !id.is_empty()),
            lock_id: Some(lease.lock_id).filter(|id| !id.is_empty()),
            fencing: lease.fencing,
            fence_at_ms: Some(lease.fence_at_ms).filter(|ms| *ms > 0),
            fence_in_ms: Some(lease.fence_in_ms).filter(|ms| *ms > 0),
            description: lease.description,
        }
    }
}

type Field = (&'static str, String);

impl LockspaceView {
    pub(super) fn fields(&self) -> Vec<Field> {
        let mut fields = vec![("sanlock", format!("on   {}", self.description)), ("lockspace", self.path.clone())];
        fields.extend(self.hosts.iter().map(|host| ("host", format!("{}   {}", host.worker, host.text()))));
        fields
    }
}

impl LockspaceHostView {
    fn text(&self) -> String {
        match self.error.as_ref().filter(|error| !error.hint.is_empty()) {
            Some(error) => format!("{}  -> {}", self.description, error.hint),
            None => self.description.clone(),
        }
    }

    /// The second line is the lockspace as `sanlock client status` prints it.
    pub(super) fn fields(&self) -> [Field; 2] {
        let Self { lockspace, host_id, path, .. } = self;
        [("lockspace", format!("{}   {}", self.domain, self.text())), ("", format!("{lockspace}:{host_id}:{path}:0"))]
    }
}

impl StorageLeaseView {
    /// The second line is the resource as `sanlock client status` prints it.
    pub(super) fn fields(&self) -> [Field; 2] {
        let lock = self.lock_id.as_ref().map(|id| format!(", under lock {id}")).unwrap_or_default();
        [("lease", format!("in {}{lock}: {}", self.domain, self.description)), ("", self.sanlock_name.clone())]
    }
}
