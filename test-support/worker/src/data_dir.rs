//! An in-memory data directory whose contents outlive the worker that opened it.

use sdm_host_io::lease::Lockspace;
use sdm_proto::ids::WorkerId;
use sdm_storage_worker::data_dir::ChildrenLock;
use sdm_storage_worker::data_dir::DataDir;
use sdm_storage_worker::data_dir::DataDirError;
use sdm_storage_worker::data_dir::Identity;
use sdm_storage_worker::data_dir::LeftoverProcesses;
use sdm_storage_worker::data_dir::Membership;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::PoisonError;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering;
use uuid::Uuid;

#[derive(Debug, Default)]
struct Disk {
    membership: Mutex<Option<Membership>>,
    lockspaces: Mutex<Vec<Lockspace>>,
    members: Mutex<Vec<String>>,
    leftovers: Mutex<LeftoverProcesses>,
    open: AtomicBool,
    boots: AtomicU32,
}

/// A directory in memory. Clones are the same directory; `open` gives it to one worker at a time.
#[derive(Debug, Clone)]
pub struct SimulatedDataDir {
    worker: WorkerId,
    machine_id: String,
    disk: Arc<Disk>,
}

#[derive(Debug)]
struct OpenDataDir {
    identity: Identity,
    disk: Arc<Disk>,
}

impl SimulatedDataDir {
    #[must_use]
    pub fn new(machine_id: &str) -> Self {
        let worker = WorkerId::from_uuid(random_uuid());
        Self { worker, machine_id: machine_id.to_owned(), disk: Arc::default() }
    }

    /// Simulates a reboot of the host, which ends all earlier processes.
    pub fn reboot(&self) {
        self.disk.boots.fetch_add(1, Ordering::AcqRel);
    }

    /// Replaces the stored files with those of another directory.
    pub fn copy_from(&self, other: &Self) {
        let membership = other.disk.membership.lock().unwrap_or_else(PoisonError::into_inner).clone();
        *self.disk.membership.lock().unwrap_or_else(PoisonError::into_inner) = membership;
        let lockspaces = other.disk.lockspaces.lock().unwrap_or_else(PoisonError::into_inner).clone();
        *self.disk.lockspaces.lock().unwrap_or_else(PoisonError::into_inner) = lockspaces;
    }

    /// Sets the processes of earlier workers that have not exited.
    pub fn set_leftovers(&self, leftovers: LeftoverProcesses) {
        *self.disk.leftovers.lock().unwrap_or_else(PoisonError::into_inner) = leftovers;
    }

    pub fn open(&self) -> Result<Arc<dyn DataDir>, DataDirError> {
        if self.disk.open.swap(true, Ordering::AcqRel) {
            return Err(DataDirError::InUse { path: PathBuf::from(&self.machine_id) });
        }
        let identity = Identity {
            worker: self.worker,
            machine_id: self.machine_id.clone(),
            boot_id: format!("{} {}", self.machine_id, self.disk.boots.load(Ordering::Acquire)),
            process_nonce: random_uuid().to_string(),
        };
        Ok(Arc::new(OpenDataDir { identity, disk: Arc::clone(&self.disk) }))
    }
}

impl Drop for OpenDataDir {
    fn drop(&mut self) {
        self.disk.open.store(false, Ordering::Release);
    }
}

impl DataDir for OpenDataDir {
    fn identity(&self) -> &Identity {
        &self.identity
    }

    fn membership(&self) -> Option<Membership> {
        self.disk.membership.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn join(&self, membership: &Membership) -> Result<(), DataDirError> {
        *self.disk.membership.lock().unwrap_or_else(PoisonError::into_inner) = Some(membership.clone());
        Ok(())
    }

    fn lockspaces(&self) -> Vec<Lockspace> {
        self.disk.lockspaces.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn record_lockspaces(&self, lockspaces: &[Lockspace]) -> Result<(), DataDirError> {
        *self.disk.lockspaces.lock().unwrap_or_else(PoisonError::into_inner) = lockspaces.to_vec();
        Ok(())
    }

    fn members(&self) -> Vec<String> {
        self.disk.members.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn record_members(&self, addresses: &[String]) -> std::io::Result<()> {
        *self.disk.members.lock().unwrap_or_else(PoisonError::into_inner) = addresses.to_vec();
        Ok(())
    }

    fn children_lock(&self) -> ChildrenLock {
        ChildrenLock::default()
    }

    fn earlier_processes(&self) -> LeftoverProcesses {
        self.disk.leftovers.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

fn random_uuid() -> Uuid {
    uuid::Builder::from_random_bytes(rand::random()).into_uuid()
}
