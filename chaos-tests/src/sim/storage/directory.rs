//! A directory on the simulated shared storage, with latency, injected failures and journaled changes of names.

use super::Storage;
use super::UNANSWERED;
use super::WatchedStorage;
use super::file::WatchedFile;
use super::late_call::LateCall;
use super::late_call::NameCall;
use super::lun::WatchedLun;
use super::nfs::Nfs;
use super::nfs::NfsVersion;
use crate::sim::invariants::fencing::Change;
use rustix::io::Errno;
use sdm_host_io::driver;
use sdm_host_io::driver::DomainDriver;
use sdm_host_io::driver::Entry;
use sdm_host_io::driver::EntryPath;
use sdm_host_io::driver::EntryStat;
use sdm_host_io::driver::Lun;
use sdm_host_io::driver::LunAccess;
use sdm_host_io::driver::Mount;
use sdm_host_io::driver::OpenHow;
use sdm_host_io::driver::Space;
use sdm_host_io::driver::StorageError;
use sdm_host_io::driver::StorageErrorKind;
use sdm_test_worker::SimulatedDriver;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// How long a soft mount of NFS 3 waits for a silent server. The lab measured this with `timeo=20,retrans=2`.
const SOFT_TIMEOUT: Duration = Duration::from_secs(6);

/// A call in flight. If its caller stops waiting for the response, the storage still executes it.
struct Sent<'s> {
    storage: &'s Storage,
    worker: &'s str,
    call: Option<LateCall>,
}

impl Sent<'_> {
    fn answered(mut self) {
        self.call = None;
    }
}

impl Drop for Sent<'_> {
    fn drop(&mut self) {
        if let (Some(nfs), Some(call)) = (&self.storage.nfs, self.call.take()) {
            nfs.keep(self.worker, call);
            self.storage.deliver();
        }
    }
}

impl driver::Storage for WatchedStorage {
    type Driver = WatchedDriver;

    async fn open_root(&self, path: &Path) -> Result<WatchedDriver, StorageError> {
        self.pass("open", &path.to_string_lossy()).await?;
        let inner = driver::Storage::open_root(&self.storage.files, path).await?;
        let root = path.to_string_lossy().trim_end_matches('/').to_owned();
        Ok(WatchedDriver { inner, storage: self.clone(), root })
    }

    async fn open_lun(&self, path: &Path, access: LunAccess) -> Result<Arc<dyn Lun>, StorageError> {
        self.pass("open", &path.to_string_lossy()).await?;
        let inner = driver::Storage::open_lun(&self.storage.files, path, access).await?;
        Ok(Arc::new(WatchedLun { inner, storage: self.clone() }))
    }
}

#[derive(Debug)]
pub(in crate::sim) struct WatchedDriver {
    inner: SimulatedDriver,
    storage: WatchedStorage,
    root: String,
}

impl WatchedDriver {
    fn name(&self, path: &EntryPath) -> String {
        if path.as_str().is_empty() { self.root.clone() } else { format!("{}/{path}", self.root) }
    }

    fn nfs(&self) -> Option<&Nfs> {
        self.storage.storage.nfs.as_ref()
    }

    /// The path that the server sees. It differs if this host still uses the old name of a directory on the way.
    fn resolve(&self, path: &EntryPath) -> EntryPath {
        let outdated = self.nfs().and_then(|nfs| {
            let (old, new) = nfs.lookups.outdated_name(&self.storage.label.worker, &self.name(path))?;
            nfs.count("nfs-outdated-paths");
            EntryPath::parse(&path.as_str().replacen(&old, &new, 1)).ok()
        });
        outdated.unwrap_or_else(|| path.clone())
    }

    /// Like `resolve`, for a call that changes the last name. The server looks that name up itself.
    fn resolve_parent(&self, path: &EntryPath) -> EntryPath {
        let resolved = path.split_last().and_then(|(parent, name)| self.resolve(&parent).join(name).ok());
        resolved.unwrap_or_else(|| path.clone())
    }

    /// Completes when a call on this path has waited for a silent server so long that it fails.
    async fn timed_out(&self, path: &str) {
        loop {
            if self.nfs().is_none_or(|nfs| nfs.version != NfsVersion::V3) {
                return std::future::pending().await;
            }
            tokio::time::sleep(SOFT_TIMEOUT).await;
            if self.storage.is_silent(path) {
                return;
            }
        }
    }

    /// Invalidates this host's negative cache entries for the name.
    fn invalidate_missing(&self, name: &str) {
        if let Some(nfs) = &self.storage.storage.nfs {
            nfs.invalidate_missing(&self.storage.label.worker, name);
        }
    }

    async fn change(&self, call: NameCall) -> Result<(), StorageError> {
        // An order that has run ahead has not sent this call yet.
        self.storage.catch_up(call.as_str(), &self.root).await?;
        let (at, change) = (self.name(call.path()), call.change(|path| self.name(path)));
        let (storage, worker) = (&self.storage.storage, self.storage.label.worker.as_str());
        let late = LateCall {
            driver: self.inner.clone(),
            call: call.map(|path| self.resolve_parent(path)),
            at: at.clone(),
            change: change.clone(),
            label: self.storage.label.clone(),
        };
        let sent = Sent { storage, worker, call: Some(late) };
        while storage.nfs.as_ref().is_some_and(|nfs| nfs.keeps_waiting(worker)) {
            tokio::time::sleep(UNANSWERED).await;
        }
        let passed = tokio::select! {
            biased;
            passed = self.storage.pass(call.as_str(), &at) => passed,
            () = self.timed_out(&at) => return Err(StorageError::new(call.as_str(), &at, Errno::IO.into())),
        };
        sent.answered();
        passed?;
        if matches!(call, NameCall::Rename(..)) && storage.loses_this_rename() {
            return Ok(());
        }
        let believes = |nfs: &Nfs| !matches!(call, NameCall::MakeDir(..)) && nfs.is_cached_missing(worker, &at);
        if storage.nfs.as_ref().is_some_and(believes) {
            return Err(StorageError::new(call.as_str(), at, Errno::NOENT.into()));
        }
        let done = call.map(|path| self.resolve_parent(path)).execute(&self.inner).await;
        if let Some(nfs) = self.nfs() {
            nfs.lookups.forget(worker, &at);
        }
        let is_there = done.as_ref().map_or_else(|error| error.is(StorageErrorKind::AlreadyExists), |()| true);
        if let Change::Create(name) | Change::Link(name) | Change::Rename(_, name) = &change
            && is_there
        {
            self.invalidate_missing(name);
        }
        done?;
        match (self.nfs(), &change) {
            (Some(nfs), Change::Remove(name)) => nfs.removed(worker, name),
            (Some(nfs), Change::Rename(from, to)) => {
                nfs.removed(worker, to);
                nfs.lookups.forget(worker, to);
                nfs.lookups.renamed(from, to);
            }
            (Some(nfs), Change::Create(name)) => {
                nfs.lookups.created(name);
                nfs.lookups.found(worker, name, None);
            }
            _ => {}
        }
        self.storage.note(change);
        match storage.nfs.as_ref().and_then(|nfs| nfs.retransmission_error(&call)) {
            Some(errno) => Err(StorageError::new(call.as_str(), at, errno.into())),
            None => Ok(()),
        }
    }

    /// Looks up a name. If the host has cached it as missing, the real driver forces a revalidation, so this does too.
    async fn look<T>(
        &self,
        path: &EntryPath,
        found: impl Future<Output = Result<T, StorageError>>,
    ) -> Result<T, StorageError> {
        let found = found.await;
        let (name, worker) = (self.name(path), self.storage.label.worker.as_str());
        let Some(nfs) = &self.storage.storage.nfs else { return found };
        if nfs.is_cached_missing(worker, &name) {
            if found.is_ok() {
                nfs.count("nfs-believed-missing");
            }
            nfs.revalidate(worker, &name);
        }
        if found.as_ref().is_err_and(|error| error.is(StorageErrorKind::NotFound)) {
            nfs.cache_missing(worker, &name);
        } else if found.is_ok() {
            nfs.lookups.found(worker, &name, None);
        }
        found
    }
}

impl DomainDriver for WatchedDriver {
    type File = WatchedFile;

    async fn open(&self, path: &EntryPath, how: OpenHow) -> Result<WatchedFile, StorageError> {
        self.storage.pass("open", &self.name(path)).await?;
        let name = self.name(path);
        let changes_in_place = how.access == driver::Access::Change && self.storage.label.writes_in_place(&name);
        if changes_in_place {
            self.storage.await_own_writes(&name).await;
        }
        if let Some(nfs) = self.nfs() {
            nfs.lookups.forget(&self.storage.label.worker, &name);
        }
        let resolved = self.resolve(path);
        let inner = match how.access {
            driver::Access::Create { .. } => {
                self.storage.may_fail("create", &name)?;
                let made = self.inner.open(&resolved, how).await?;
                self.storage.note(Change::Create(name.clone()));
                self.invalidate_missing(&name);
                made
            }
            _ => self.look(path, self.inner.open(&resolved, how)).await?,
        };
        if changes_in_place {
            self.storage.storage.journal.opens_in_place(&self.storage.label);
        }
        Ok(WatchedFile::new(inner, self.storage.clone(), name))
    }

    async fn subdirectory(&self, path: &EntryPath) -> Result<Self, StorageError> {
        self.storage.pass("open", &self.name(path)).await?;
        let inner = self.look(path, self.inner.subdirectory(&self.resolve(path))).await?;
        Ok(Self { inner, storage: self.storage.clone(), root: self.name(path) })
    }

    async fn create_directory(&self, path: &EntryPath, mode: u32) -> Result<(), StorageError> {
        self.change(NameCall::MakeDir(path.clone(), mode)).await
    }

    async fn rename(&self, from: &EntryPath, to: &EntryPath) -> Result<(), StorageError> {
        let renamed = self.change(NameCall::Rename(from.clone(), to.clone())).await;
        if renamed.as_ref().is_err_and(|error| error.is(StorageErrorKind::NoSpace)) {
            self.storage.storage.journal.note_rename_without_space(&self.storage.label, &self.name(from));
        }
        renamed
    }

    async fn link(&self, from: &EntryPath, to: &EntryPath) -> Result<(), StorageError> {
        self.change(NameCall::Link(from.clone(), to.clone())).await
    }

    async fn unlink(&self, path: &EntryPath) -> Result<(), StorageError> {
        self.change(NameCall::Unlink(path.clone())).await
    }

    async fn remove_directory(&self, path: &EntryPath) -> Result<(), StorageError> {
        self.change(NameCall::RemoveDir(path.clone())).await
    }

    async fn list(&self, path: &EntryPath) -> Result<Vec<Entry>, StorageError> {
        self.storage.pass("list", &self.name(path)).await?;
        self.invalidate_missing(&self.name(path));
        if let Some(nfs) = self.nfs() {
            nfs.lookups.forget_beneath(&self.storage.label.worker, &self.name(path));
        }
        self.inner.list(&self.resolve(path)).await
    }

    async fn stat(&self, path: &EntryPath) -> Result<Option<EntryStat>, StorageError> {
        self.storage.pass("stat", &self.name(path)).await?;
        let (worker, name) = (self.storage.label.worker.as_str(), self.name(path));
        if let Some(cached) = self.nfs().and_then(|nfs| nfs.lookups.attributes(worker, &name)) {
            return Ok(Some(cached));
        }
        let missing = || StorageError::new("stat", self.name(path), Errno::NOENT.into());
        let stat = async { self.inner.stat(&self.resolve(path)).await?.ok_or_else(missing) };
        match self.look(path, stat).await {
            Ok(found) => {
                if let Some(nfs) = self.nfs() {
                    nfs.lookups.found(worker, &name, Some(found));
                }
                Ok(Some(found))
            }
            Err(error) if error.is(StorageErrorKind::NotFound) => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn sync_directory(&self, path: &EntryPath) -> Result<(), StorageError> {
        self.storage.pass("fsync", &self.name(path)).await?;
        self.inner.sync_directory(&self.resolve(path)).await
    }

    async fn space(&self) -> Result<Space, StorageError> {
        self.storage.pass("statvfs", &self.root).await?;
        self.inner.space().await
    }

    async fn is_mounted(&self) -> Result<bool, StorageError> {
        self.inner.is_mounted().await
    }

    async fn mount(&self) -> Result<Mount, StorageError> {
        let Some(nfs) = &self.storage.storage.nfs else { return self.inner.mount().await };
        let options: &[&str] = match nfs.version {
            NfsVersion::V3 => &["rw", "vers=3", "soft", "nolock"],
            NfsVersion::V4_2 => &["rw", "vers=4.2", "soft"],
        };
        Ok(Mount {
            file_system: "nfs".to_owned(),
            options: options.iter().map(|option| (*option).to_owned()).collect(),
            read_only: false,
            remote_path: Some(format!("server:{}", self.root)),
        })
    }
}
