//! The data directory on disk.
//!
//! ```text
//! <data-dir>/worker.json          identity, membership and lockspaces; replaced atomically, fsynced
//! <data-dir>/members              the members' addresses; replaced atomically, fsynced
//! <data-dir>/worker.lock          exclusive: one process per data directory
//! <data-dir>/processes/<nonce>    shared lock of one process and of children that may touch anything
//! <data-dir>/processes/<nonce>.N  shared lock of its children that serve the paths listed in the file (JSON)
//! ```
//!
//! If a file under `processes` can be locked exclusively, all its holders have exited, and it is removed.

use super::ChildrenLock;
use super::DataDir;
use super::DataDirError;
use super::Identity;
use super::LeftoverProcesses;
use super::Membership;
use super::host;
use rustix::fs::FlockOperation;
use sdm_host_io::known_members;
use sdm_host_io::lease::Lockspace;
use sdm_proto::failpoint;
use sdm_proto::ids::WorkerId;
use sdm_proto::runtime::sync_check::check_directory_file_system;
use serde::Deserialize;
use serde::Serialize;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::io::Write;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::PoisonError;

const IDENTITY: &str = "worker.json";
const IDENTITY_NEW: &str = "worker.json.new";
const LOCK: &str = "worker.lock";
const PROCESSES: &str = "processes";
/// What mkfs leaves in a fresh file system.
const LOST_AND_FOUND: &str = "lost+found";
/// The limit for path sets with their own lock. It exceeds a worker's domains plus the copies between them.
const LOCKS_MAX: usize = 256;
const VERSION: u32 = 1;
/// The size limit for the identity file. Each lockspace takes at most about 1 KiB.
const IDENTITY_BYTES_MAX: u64 = 16 << 20;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct IdentityFile {
    version: u32,
    worker_id: WorkerId,
    /// Used where the host has no id of its own.
    drawn_machine_id: String,
    cluster: Option<Membership>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    lockspaces: Vec<Lockspace>,
}

#[derive(Debug)]
pub struct DiskDataDir {
    path: PathBuf,
    identity: Identity,
    file: Mutex<IdentityFile>,
    children: ChildrenLock,
    /// Held until the directory is dropped.
    _exclusive: OwnedFd,
}

fn failed(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> DataDirError {
    move |source| DataDirError::Io { action, path: path.to_owned(), source }
}

fn sync(directory: &Path) -> Result<(), DataDirError> {
    let synced = File::open(directory).and_then(|directory| {
        directory.sync_all()?;
        check_directory_file_system(&directory)
    });
    synced.map_err(failed("fsync", directory))
}

/// Refuses a directory that holds something else, before anything is written into it.
fn check_content(path: &Path) -> Result<(), DataDirError> {
    let mut foreign = None;
    for entry in std::fs::read_dir(path).map_err(failed("read", path))? {
        let name = entry.map_err(failed("read", path))?.file_name().to_string_lossy().into_owned();
        match name.as_str() {
            LOCK | IDENTITY => return Ok(()),
            LOST_AND_FOUND | PROCESSES | IDENTITY_NEW => {}
            _ => foreign = Some(name),
        }
    }
    foreign.map_or(Ok(()), |found| Err(DataDirError::Foreign { path: path.to_owned(), found }))
}

fn open_lock(path: &Path) -> Result<File, DataDirError> {
    File::options().read(true).write(true).create(true).truncate(false).open(path).map_err(failed("open", path))
}

/// Takes a lock without waiting. Returns false if another process holds a conflicting lock.
fn try_lock(file: &File, operation: FlockOperation, path: &Path) -> Result<bool, DataDirError> {
    match rustix::fs::flock(file, operation) {
        Ok(()) => Ok(true),
        Err(rustix::io::Errno::WOULDBLOCK) => Ok(false),
        Err(error) => Err(failed("lock", path)(error.into())),
    }
}

fn read_identity(path: &Path) -> Result<Option<IdentityFile>, DataDirError> {
    use std::io::Read;
    let corrupt = |problem: String| DataDirError::Corrupt { path: path.to_owned(), problem };
    let mut bytes = Vec::new();
    match File::open(path) {
        Ok(file) => file.take(IDENTITY_BYTES_MAX).read_to_end(&mut bytes).map_err(failed("read", path))?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(failed("open", path)(error)),
    };
    let file: IdentityFile = serde_json::from_slice(&bytes).map_err(|error| corrupt(error.to_string()))?;
    if file.version != VERSION {
        return Err(corrupt(format!("unsupported version {}, expected {VERSION}", file.version)));
    }
    Ok(Some(file))
}

fn write_identity(directory: &Path, content: &IdentityFile) -> Result<(), DataDirError> {
    let new = directory.join(IDENTITY_NEW);
    let path = directory.join(IDENTITY);
    let bytes = serde_json::to_vec_pretty(content).map_err(|error| failed("encode", &path)(io::Error::other(error)))?;
    failpoint::hit("worker.directory.write").map_err(failed("write", &new))?;
    let mut file = File::create(&new).map_err(failed("create", &new))?;
    file.write_all(&bytes).map_err(failed("write", &new))?;
    file.sync_all().map_err(failed("fsync", &new))?;
    failpoint::hit("worker.directory.rename").map_err(failed("rename", &path))?;
    std::fs::rename(&new, &path).map_err(failed("rename", &path))?;
    sync(directory)
}

impl DiskDataDir {
    /// Opens the directory, makes it if missing, and locks it. Blocks.
    ///
    /// # Errors
    /// Another process has it, it holds something else, or it cannot be read or written.
    pub fn open(path: &Path) -> Result<Self, DataDirError> {
        std::fs::create_dir_all(path).map_err(failed("create", path))?;
        check_content(path)?;
        let lock_path = path.join(LOCK);
        let lock = open_lock(&lock_path)?;
        if !try_lock(&lock, FlockOperation::NonBlockingLockExclusive, &lock_path)? {
            return Err(DataDirError::InUse { path: path.to_owned() });
        }
        let file = match read_identity(&path.join(IDENTITY))? {
            Some(file) => file,
            None => {
                let file = IdentityFile {
                    version: VERSION,
                    worker_id: WorkerId::from_uuid(host::random_uuid()),
                    drawn_machine_id: host::random_uuid().simple().to_string(),
                    cluster: None,
                    lockspaces: Vec::new(),
                };
                write_identity(path, &file)?;
                file
            }
        };
        let process_nonce = host::random_uuid().to_string();
        let children = Self::lock_for_children(path, &process_nonce)?;
        let identity = Identity {
            worker: file.worker_id,
            machine_id: host::machine_id().unwrap_or_else(|| file.drawn_machine_id.clone()),
            boot_id: host::boot_id(),
            process_nonce,
        };
        Ok(Self { path: path.to_owned(), identity, file: Mutex::new(file), children, _exclusive: lock.into() })
    }

    fn lock_for_children(path: &Path, nonce: &str) -> Result<ChildrenLock, DataDirError> {
        let directory = path.join(PROCESSES);
        std::fs::create_dir_all(&directory).map_err(failed("create", &directory))?;
        let path = directory.join(nonce);
        open_lock(&path)?;
        let whole = hold(&path)?;
        Ok(ChildrenLock::new(Locks { path, whole, of_paths: Mutex::default() }))
    }

    fn earlier(&self) -> Result<LeftoverProcesses, DataDirError> {
        let directory = self.path.join(PROCESSES);
        let own = &self.identity.process_nonce;
        let mut remains = LeftoverProcesses::default();
        for entry in std::fs::read_dir(&directory).map_err(failed("read", &directory))? {
            let entry = entry.map_err(failed("read", &directory))?;
            if entry.file_name().to_string_lossy().starts_with(own) {
                continue;
            }
            let path = entry.path();
            let file = open_lock(&path)?;
            if try_lock(&file, FlockOperation::NonBlockingLockExclusive, &path)? {
                std::fs::remove_file(&path).map_err(failed("remove", &path))?;
                continue;
            }
            remains.groups += 1;
            match std::fs::read(&path).ok().and_then(|bytes| serde_json::from_slice::<BTreeSet<PathBuf>>(&bytes).ok()) {
                Some(paths) => remains.paths.extend(paths),
                None => remains.anywhere = true,
            }
        }
        Ok(remains)
    }
}

/// Opens a file and takes a shared lock on it. Children get the descriptor as standard output. It is read-only, so that
/// stray output from a library is not written.
fn hold(path: &Path) -> Result<OwnedFd, DataDirError> {
    let file = File::open(path).map_err(failed("open", path))?;
    try_lock(&file, FlockOperation::NonBlockingLockShared, path)?;
    Ok(file.into())
}

/// The locks of one process's children.
#[derive(Debug)]
pub struct Locks {
    path: PathBuf,
    /// Held by the process itself and by children that may touch anything.
    whole: OwnedFd,
    of_paths: Mutex<BTreeMap<Vec<PathBuf>, OwnedFd>>,
}

impl Locks {
    /// Duplicates the lock for children that serve these paths. An empty list means any path.
    pub(super) fn share(&self, paths: &[PathBuf]) -> io::Result<OwnedFd> {
        let mut of_paths = self.of_paths.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(file) = of_paths.get(paths) {
            return file.try_clone();
        }
        if paths.is_empty() || of_paths.len() >= LOCKS_MAX {
            return self.whole.try_clone();
        }
        match self.of_paths(of_paths.len(), paths) {
            Ok(file) => {
                let shared = file.try_clone();
                of_paths.insert(paths.to_vec(), file);
                shared
            }
            Err(error) => {
                tracing::warn!(%error, "cannot create a per-path lock; the I/O process uses the lock for all paths");
                self.whole.try_clone()
            }
        }
    }

    fn of_paths(&self, number: usize, paths: &[PathBuf]) -> Result<OwnedFd, DataDirError> {
        let mut name = self.path.clone().into_os_string();
        name.push(format!(".{number}"));
        let path = PathBuf::from(name);
        let bytes = serde_json::to_vec(paths).map_err(|error| failed("encode", &path)(io::Error::other(error)))?;
        // The file is only read during the same boot, so it needs no sync.
        std::fs::write(&path, bytes).map_err(failed("write", &path))?;
        hold(&path)
    }
}

impl DataDir for DiskDataDir {
    fn identity(&self) -> &Identity {
        &self.identity
    }

    fn membership(&self) -> Option<Membership> {
        self.file.lock().unwrap_or_else(PoisonError::into_inner).cluster.clone()
    }

    fn join(&self, membership: &Membership) -> Result<(), DataDirError> {
        let mut file = self.file.lock().unwrap_or_else(PoisonError::into_inner);
        if file.cluster.as_ref() == Some(membership) {
            return Ok(());
        }
        let joined = IdentityFile { cluster: Some(membership.clone()), ..file.clone() };
        write_identity(&self.path, &joined)?;
        *file = joined;
        Ok(())
    }

    fn lockspaces(&self) -> Vec<Lockspace> {
        self.file.lock().unwrap_or_else(PoisonError::into_inner).lockspaces.clone()
    }

    fn record_lockspaces(&self, lockspaces: &[Lockspace]) -> Result<(), DataDirError> {
        let mut file = self.file.lock().unwrap_or_else(PoisonError::into_inner);
        let recorded = IdentityFile { lockspaces: lockspaces.to_vec(), ..file.clone() };
        write_identity(&self.path, &recorded)?;
        *file = recorded;
        Ok(())
    }

    fn members(&self) -> Vec<String> {
        known_members::read(&self.path)
    }

    fn record_members(&self, addresses: &[String]) -> io::Result<()> {
        known_members::write(&self.path, addresses)
    }

    fn children_lock(&self) -> ChildrenLock {
        self.children.clone()
    }

    fn earlier_processes(&self) -> LeftoverProcesses {
        self.earlier().unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot check whether earlier I/O processes have exited");
            // Assume the worst, so that in-place changes wait until the answer is known.
            LeftoverProcesses { groups: 1, paths: BTreeSet::new(), anywhere: true }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_keeps_its_identity_and_its_cluster() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("made/when/missing");
        let membership = Membership { cluster_id: "c1".into(), epoch: 3, last_session: 7 };
        let first = {
            let worker = DiskDataDir::open(&path).unwrap();
            assert_eq!(worker.membership(), None);
            worker.join(&membership).unwrap();
            worker.identity().clone()
        };
        let again = DiskDataDir::open(&path).unwrap();
        assert_eq!(again.membership(), Some(membership));
        assert_eq!((again.identity().worker, &again.identity().boot_id), (first.worker, &first.boot_id));
        assert_ne!(again.identity().process_nonce, first.process_nonce);
    }

    #[test]
    fn a_second_process_in_the_same_directory_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        let _first = DiskDataDir::open(directory.path()).unwrap();
        assert!(matches!(DiskDataDir::open(directory.path()), Err(DataDirError::InUse { .. })));
    }

    #[test]
    fn foreign_directory_is_refused_and_unchanged() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("thesis.tex"), "years of work").unwrap();
        assert!(matches!(DiskDataDir::open(directory.path()), Err(DataDirError::Foreign { .. })));
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 1);
    }

    #[test]
    fn lost_and_found_is_ignored() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::create_dir(directory.path().join(LOST_AND_FOUND)).unwrap();
        assert!(DiskDataDir::open(directory.path()).is_ok());
    }

    #[test]
    fn a_damaged_identity_is_reported_and_not_replaced() {
        let directory = tempfile::tempdir().unwrap();
        drop(DiskDataDir::open(directory.path()).unwrap());
        std::fs::write(directory.path().join(IDENTITY), "{").unwrap();
        assert!(matches!(DiskDataDir::open(directory.path()), Err(DataDirError::Corrupt { .. })));
        assert_eq!(std::fs::read(directory.path().join(IDENTITY)).unwrap(), b"{");
    }

    #[test]
    fn predecessors_count_until_their_last_child_exits() {
        let directory = tempfile::tempdir().unwrap();
        let first = DiskDataDir::open(directory.path()).unwrap();
        let child = first.children_lock().share().unwrap();
        drop(first);
        let second = DiskDataDir::open(directory.path()).unwrap();
        assert!(second.earlier_processes().may_touch(Path::new("/anything")), "nothing is known of it");
        drop(child);
        assert!(second.earlier_processes().is_nothing());
        assert_eq!(std::fs::read_dir(directory.path().join(PROCESSES)).unwrap().count(), 1);
    }

    #[test]
    fn predecessor_child_blocks_only_its_own_paths() {
        let directory = tempfile::tempdir().unwrap();
        let first = DiskDataDir::open(directory.path()).unwrap();
        let paths = ["/mnt/nfs1", "/mnt/nfs3"].map(PathBuf::from);
        let children = first.children_lock();
        let child = children.serving(&paths).share().unwrap();
        let sibling = children.serving(&paths).share().unwrap();
        let other = children.serving(&[PathBuf::from("/mnt/nfs2")]).share().unwrap();
        drop((first, children, other));
        let second = DiskDataDir::open(directory.path()).unwrap();
        let remains = second.earlier_processes();
        assert_eq!(remains.groups, 1);
        assert!(remains.may_touch(&paths[0]) && remains.may_touch(&paths[1].join("within")));
        assert!(!remains.may_touch(Path::new("/mnt/nfs2")) && !remains.may_touch(Path::new("/mnt/nfs11")));
        drop(child);
        assert!(!second.earlier_processes().is_nothing(), "its sibling lives");
        drop(sibling);
        assert!(second.earlier_processes().is_nothing());
    }
}
