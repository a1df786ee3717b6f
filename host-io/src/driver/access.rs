//! Runs the real driver's calls as a user that the storage accepts, and repeats lookups that met a stale NFS handle.

use std::os::fd::AsFd;
use std::os::fd::BorrowedFd;
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::fs::Mode;
use rustix::fs::OFlags;
use rustix::fs::Stat;

use super::EntryPath;
use super::FileDriver;
use super::RepairSite;
use super::StorageError;
use super::StorageErrorKind;
use super::file::call;
use super::mount::mount_of;
use super::ownership;
use super::ownership::ownership_of;
use super::user::User;

/// Tries of a lookup that met a replaced file or a stale handle. The first one refreshes the NFS client's cache, so a
/// later one fails only if the file is replaced again meanwhile.
const STALE_TRIES: usize = 8;

/// Opens a directory without accessing it. If the way there is closed to a squashed root, the owner of each directory
/// looks up the next name.
pub(super) fn locate(path: &Path) -> Result<(OwnedFd, Stat), StorageError> {
    let name = path.display().to_string();
    let open = |from: BorrowedFd<'_>, path: &Path| -> Result<(OwnedFd, Stat), StorageError> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let opened = call("storage.open", &name, || rustix::fs::openat(from, path, flags, Mode::empty()))?;
        let stat = call("storage.stat", &name, || rustix::fs::fstat(&opened))?;
        Ok((opened, stat))
    };
    match (open(rustix::fs::CWD, path), path.parent(), path.file_name()) {
        (Err(error), Some(parent), Some(last)) if error.is(StorageErrorKind::AccessDenied) => {
            let (directory, stat) = locate(parent)?;
            let user = User::for_files_of(ownership_of(&stat)).assume();
            let opened = open(directory.as_fd(), Path::new(last));
            drop(user);
            opened.map_err(|error| {
                if !error.is(StorageErrorKind::AccessDenied) {
                    return error;
                }
                let site = RepairSite::new(&parent.display().to_string(), mount_of(directory.as_fd()).ok());
                ownership::explain(error, &site, &EntryPath::root(), &stat, None, None)
            })
        }
        (opened, ..) => opened,
    }
}

impl FileDriver {
    /// The user that accesses the storage unless it is denied.
    pub(super) fn user(&self) -> User {
        User::for_files_of(self.ownership.map_or(self.root_ownership, |ownership| ownership.files))
    }

    /// Runs `calls` as the domain's owner. If that is denied, a root worker tries as root, and then as the owner of the
    /// entry: libvirt and earlier releases leave files of other users, and a domain need not belong to its path's owner.
    pub(super) fn access<T>(
        &self,
        path: &EntryPath,
        calls: impl Fn(User) -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        let run = |user: User| {
            let _user = user.assume();
            calls(user)
        };
        let is_denied =
            |error: &StorageError| error.is(StorageErrorKind::AccessDenied) && error.access_hint().is_none();
        let first = self.user();
        let own = User::process();
        let mut answer = run(first);
        if first != own && answer.as_ref().is_err_and(is_denied) {
            answer = run(own);
        }
        let error = match answer {
            Err(error) if is_denied(&error) => error,
            answer => return answer,
        };
        let Some((entry, stat)) = self.nearest(path) else { return Err(error) };
        // An entry of a domain is not created as the owner of its directory, who could not give it away.
        let owner = User::for_files_of(ownership_of(&stat));
        if owner != first && owner != own && (entry == *path || self.ownership.is_none()) {
            match run(owner) {
                Err(error) if is_denied(&error) => {}
                answer => return answer,
            }
        }
        let changes_parent = ["unlink", "rmdir", "rename"].contains(&error.operation);
        let parent = if changes_parent { path.split_last() } else { None };
        let (entry, stat) = parent.and_then(|(parent, _)| self.nearest(&parent)).unwrap_or((entry, stat));
        let domain = if self.is_in_domain { self.ownership } else { None };
        let site = RepairSite::new(&self.display, mount_of(self.root.as_fd()).ok());
        let requested = if self.is_in_domain { None } else { self.ownership.map(|ownership| ownership.files) };
        Err(ownership::explain(error, &site, &entry, &stat, domain, requested))
    }

    /// The entry, or else the nearest directory above it that can be seen.
    fn nearest(&self, path: &EntryPath) -> Option<(EntryPath, Stat)> {
        let _user = self.user().assume();
        let Some((parent, _)) = path.split_last() else {
            return Some((path.clone(), rustix::fs::fstat(&self.root).ok()?));
        };
        self.look(path).ok().map(|stat| (path.clone(), stat)).or_else(|| self.nearest(&parent))
    }

    /// Like `access`, for calls that change nothing. An NFS client may still resolve a name to a file that another host
    /// has replaced, so they are repeated while they find a stale handle.
    pub(super) fn look_up<T>(
        &self,
        path: &EntryPath,
        calls: impl Fn(User) -> Result<T, StorageError>,
    ) -> Result<T, StorageError> {
        self.access(path, |user| {
            for _ in 1..STALE_TRIES {
                match calls(user) {
                    // If the directory is stale too, the next try reports that.
                    Err(error) if error.is(StorageErrorKind::Stale) => _ = self.revalidate_parent(path),
                    answer => return answer,
                }
            }
            calls(user)
        })
    }
}
