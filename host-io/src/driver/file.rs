//! The real driver: holds a directory open and resolves every path below it with `openat2`. Its futures block.
//! `file_handle` implements the calls on open files, and `access` chooses the user for each call.

use super::Overlap;
use sdm_proto::mount_check::Holder;
use sdm_proto::mount_check::holder_of;
use std::io;
use std::os::fd::AsFd;
use std::os::fd::BorrowedFd;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::path::PathBuf;
use std::sync::Arc;

use rustix::fs::AtFlags;
use rustix::fs::FileType;
use rustix::fs::Mode;
use rustix::fs::OFlags;
use rustix::fs::ResolveFlags;
use rustix::fs::Stat;
use rustix::fs::StatxAttributes;
use rustix::fs::StatxFlags;
use rustix::io::Errno;
use sdm_proto::failpoint;
use sdm_proto::ownership::Ownership;
use sdm_proto::runtime::sync_check::check_directory_file_system;

use super::Access;
use super::Caching;
use super::DomainDriver;
use super::DomainOwnership;
use super::Entry;
use super::EntryKind;
use super::EntryPath;
use super::EntryStat;
use super::FileHandle;
use super::Lun;
use super::LunAccess;
use super::Mount;
use super::OpenHow;
use super::Space;
use super::Storage;
use super::StorageError;
use super::StorageErrorKind;
use super::access::locate;
use super::lun_handle::LunHandle;
use super::lun_search;
use super::ownership;
use super::ownership::ownership_of;
use super::shared_sync;

/// A new disk needs a directory, its volume, and that volume's metadata and lease.
const INODES_OF_DISK: u64 = 4;

/// Confines a lookup to the root: no symbolic links and no other mounts.
const BENEATH: ResolveFlags = ResolveFlags::BENEATH
    .union(ResolveFlags::NO_SYMLINKS)
    .union(ResolveFlags::NO_MAGICLINKS)
    .union(ResolveFlags::NO_XDEV);

/// `openat2` returns EAGAIN if a rename races with its check. A retry usually succeeds immediately.
const OPEN_TRIES: usize = 16;

/// Bounds the memory of a listing. It is far above the number of placements in a domain.
const ENTRIES_MAX: usize = 1_000_000;

/// The deepest queue of a copy. It carries 3 GiB/s at 5 ms.
pub(super) const IO_THREADS: usize = 16;

/// The host's mounted file systems.
#[derive(Debug, Clone, Copy, Default)]
pub struct FileStorage;

impl Storage for FileStorage {
    type Driver = FileDriver;

    async fn open_root(&self, path: &Path) -> Result<FileDriver, StorageError> {
        let display = path.display().to_string();
        let (root, stat) = locate(path)?;
        Ok(FileDriver::new(root, &stat, display))
    }

    async fn open_lun(&self, path: &Path, access: LunAccess) -> Result<Arc<dyn Lun>, StorageError> {
        Ok(Arc::new(LunHandle::open(path, access)?))
    }

    fn overlap(&self) -> Overlap {
        Overlap::Threads
    }

    fn find_lun(&self, directory: &Path, wwid: &str) -> Option<PathBuf> {
        lun_search::find(directory, wwid)
    }
}

/// A directory held open.
#[derive(Debug, Clone)]
pub struct FileDriver {
    pub(super) root: Arc<OwnedFd>,
    pub(super) display: String,
    /// The owner, group and mode of the root directory.
    pub(super) root_ownership: Ownership,
    /// What new entries get.
    pub(super) ownership: Option<DomainOwnership>,
    /// False while `ownership` is for a domain that does not exist yet.
    pub(super) is_in_domain: bool,
    overlap: Overlap,
}

/// Runs one system call after its failpoint, and classifies its error. `point` is `storage.<call>`; messages show
/// `<call>`.
pub(super) fn call<T>(
    point: &'static str,
    entry: &str,
    system_call: impl FnMut() -> rustix::io::Result<T>,
) -> Result<T, StorageError> {
    let operation = point.strip_prefix("storage.").unwrap_or(point);
    failpoint::hit(point).map_err(|error| StorageError::new(operation, entry, error))?;
    rustix::io::retry_on_intr(system_call).map_err(|errno| StorageError::new(operation, entry, errno.into()))
}

pub(super) fn kind_of(stat: &Stat) -> EntryKind {
    kind_of_type(FileType::from_raw_mode(stat.st_mode))
}

fn kind_of_type(file_type: FileType) -> EntryKind {
    match file_type {
        FileType::RegularFile => EntryKind::File,
        FileType::Directory => EntryKind::Directory,
        FileType::Symlink => EntryKind::SymbolicLink,
        FileType::Fifo => EntryKind::Fifo,
        FileType::BlockDevice | FileType::CharacterDevice => EntryKind::Device,
        FileType::Socket => EntryKind::Socket,
        FileType::Unknown => EntryKind::Unknown,
    }
}

/// What never changes about an open entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Identity {
    kind: EntryKind,
    device: u64,
    inode: u64,
}

impl Identity {
    /// Asks no server. After a change of the entry, `fstat` would fetch its times again.
    fn of(entry: BorrowedFd<'_>, name: &str) -> Result<Self, StorageError> {
        let how = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
        let found =
            call("storage.stat", name, || rustix::fs::statx(entry, "", how, StatxFlags::TYPE | StatxFlags::INO))?;
        Ok(Self {
            kind: kind_of_type(FileType::from_raw_mode(found.stx_mode.into())),
            device: rustix::fs::makedev(found.stx_dev_major, found.stx_dev_minor),
            inode: found.stx_ino,
        })
    }
}

pub(super) fn entry_stat(stat: &Stat) -> EntryStat {
    EntryStat {
        kind: kind_of(stat),
        bytes: u64::try_from(stat.st_size).unwrap_or(0),
        // st_blocks counts 512-byte units whatever the file system's block is.
        allocated_bytes: u64::try_from(stat.st_blocks).unwrap_or(0).saturating_mul(512),
        links: stat.st_nlink,
        modified: (i128::from(stat.st_mtime) * 1_000_000_000 + i128::from(stat.st_mtime_nsec)) as u64,
        ownership: ownership_of(stat),
    }
}

impl FileDriver {
    fn new(root: OwnedFd, stat: &Stat, display: String) -> Self {
        // A network file system has no device. A local one has no server to wait for, so threads would only cost CPU time.
        let has_device = rustix::fs::major(stat.st_dev) != 0;
        let overlap = if has_device { Overlap::InTurn } else { Overlap::Threads };
        Self {
            root: Arc::new(root),
            display,
            root_ownership: ownership_of(stat),
            ownership: None,
            is_in_domain: false,
            overlap,
        }
    }

    /// Returns what is known of an entry, without opening it for I/O.
    pub(super) fn look(&self, path: &EntryPath) -> Result<Stat, StorageError> {
        let probe = self.open_beneath(path, OFlags::PATH | OFlags::NOFOLLOW, Mode::empty())?;
        call("storage.stat", &self.name(path), || rustix::fs::fstat(&probe))
    }

    /// Gives a new entry its ownership, or removes it if the domain's users could not use it.
    fn finish_entry(
        &self,
        path: &EntryPath,
        entry: BorrowedFd<'_>,
        wanted: Option<Ownership>,
        mode: Mode,
        removal: AtFlags,
    ) -> Result<(), StorageError> {
        let name = self.name(path);
        // The umask may have taken bits away.
        let Some(wanted) = wanted else { return call("storage.chmod", &name, || rustix::fs::fchmod(entry, mode)) };
        let applied = ownership::apply(entry, &name, wanted);
        if applied.as_ref().is_err_and(|error| error.is(StorageErrorKind::AccessDenied)) {
            let (parent, last) = self.parent(path)?;
            call("storage.unlink", &name, || rustix::fs::unlinkat(&parent, last, removal))?;
        }
        applied
    }

    fn name(&self, path: &EntryPath) -> String {
        if path.as_str().is_empty() { self.display.clone() } else { format!("{}/{path}", self.display) }
    }

    /// Opens a path below the root. Before it reports `NotFound`, it revalidates the NFS client's cache.
    fn open_beneath(&self, path: &EntryPath, flags: OFlags, mode: Mode) -> Result<OwnedFd, StorageError> {
        match self.open_cached(path, flags, mode) {
            Err(error) if error.is(StorageErrorKind::NotFound) => {
                self.revalidate_parent(path)?;
                self.open_cached(path, flags, mode)
            }
            answer => answer,
        }
    }

    /// An NFS client caches a missing name, typically for a minute, unless it sees that the directory has changed
    /// (`nfs_getattr` and `nfs_neg_need_reval` in Linux). This forces it to check.
    pub(super) fn revalidate_parent(&self, path: &EntryPath) -> Result<(), StorageError> {
        let Some((directory, _)) = path.split_last() else { return Ok(()) };
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW;
        match self.open_cached(&directory, flags, Mode::empty()) {
            Ok(opened) => {
                let how = AtFlags::EMPTY_PATH | AtFlags::STATX_FORCE_SYNC;
                let look = || rustix::fs::statx(&opened, "", how, StatxFlags::BASIC_STATS);
                call("storage.stat", &self.name(&directory), look).map(|_| ())
            }
            Err(error) if error.is(StorageErrorKind::NotFound) => self.revalidate_parent(&directory),
            Err(error) => Err(error),
        }
    }

    /// Like `open_beneath`, but trusts this host's name cache.
    fn open_cached(&self, path: &EntryPath, flags: OFlags, mode: Mode) -> Result<OwnedFd, StorageError> {
        let name = self.name(path);
        let text = if path.as_str().is_empty() { "." } else { path.as_str() };
        let mut tries = OPEN_TRIES;
        let opened = call("storage.open", &name, || {
            loop {
                tries = tries.saturating_sub(1);
                match rustix::fs::openat2(self.root.as_fd(), text, flags | OFlags::CLOEXEC, mode, BENEATH) {
                    Err(Errno::AGAIN) if tries > 0 => {}
                    answer => return answer,
                }
            }
        });
        opened.map_err(|mut error| {
            if error.is(StorageErrorKind::OtherFileSystem) {
                error.kind = StorageErrorKind::UnexpectedEntry(EntryKind::OtherFileSystem);
            }
            error
        })
    }

    fn open_directory(&self, path: &EntryPath) -> Result<OwnedFd, StorageError> {
        self.open_beneath(path, OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW, Mode::empty())
    }

    /// The directory that holds an entry, opened, and the entry's name there.
    fn parent<'p>(&self, path: &'p EntryPath) -> Result<(OwnedFd, &'p str), StorageError> {
        let (directory, name) =
            path.split_last().ok_or_else(|| StorageError::of_kind("open", self.name(path), StorageErrorKind::Other))?;
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW;
        Ok((self.open_beneath(&directory, flags, Mode::empty())?, name))
    }

    /// Checks through an `O_PATH` descriptor that the entry is a regular file.
    fn require_regular_file(&self, path: &EntryPath) -> Result<Identity, StorageError> {
        let probe = self.open_beneath(path, OFlags::PATH | OFlags::NOFOLLOW, Mode::empty())?;
        self.identify_regular(probe.as_fd(), path)
    }

    fn identify_regular(&self, file: BorrowedFd<'_>, path: &EntryPath) -> Result<Identity, StorageError> {
        let name = self.name(path);
        let identity = Identity::of(file, &name)?;
        match identity.kind {
            EntryKind::File => Ok(identity),
            kind => Err(StorageError::of_kind("open", name, StorageErrorKind::UnexpectedEntry(kind))),
        }
    }

    fn open_file(&self, path: &EntryPath, access: Access) -> Result<OwnedFd, StorageError> {
        // O_NONBLOCK has no effect on a regular file, and keeps other file types from blocking the open.
        let common = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY;
        match access {
            Access::Read | Access::Change => {
                let expected = self.require_regular_file(path)?;
                let direction = if access == Access::Read { OFlags::RDONLY } else { OFlags::RDWR };
                let file = self.open_beneath(path, common | direction, Mode::empty())?;
                self.require_same(expected, file.as_fd(), path)?;
                Ok(file)
            }
            Access::Create { mode } => {
                let wanted = self.ownership.map(|ownership| ownership.files);
                let mode = Mode::from_raw_mode(wanted.map_or(mode, |wanted| wanted.mode));
                let file = self.open_beneath(path, common | OFlags::RDWR | OFlags::CREATE | OFlags::EXCL, mode)?;
                self.finish_entry(path, file.as_fd(), wanted, mode, AtFlags::empty())?;
                Ok(file)
            }
        }
    }

    /// A second descriptor that bypasses the page cache; `None` where the file system has no such thing.
    fn open_direct(
        &self,
        path: &EntryPath,
        access: Access,
        first: BorrowedFd<'_>,
    ) -> Result<Option<OwnedFd>, StorageError> {
        let expected = self.identify_regular(first, path)?;
        let mode = if matches!(access, Access::Read) { OFlags::RDONLY } else { OFlags::RDWR };
        let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::DIRECT | mode;
        let direct = match self.open_beneath(path, flags, Mode::empty()) {
            Ok(direct) => direct,
            Err(error) if error.source.raw_os_error() == Some(Errno::INVAL.raw_os_error()) => return Ok(None),
            Err(error) => return Err(error),
        };
        self.require_same(expected, direct.as_fd(), path)?;
        Ok(Some(direct))
    }

    /// Fails if the entry was replaced between two opens, so that one handle never refers to two files.
    fn require_same(&self, expected: Identity, file: BorrowedFd<'_>, path: &EntryPath) -> Result<(), StorageError> {
        if self.identify_regular(file, path)? == expected {
            return Ok(());
        }
        let source = io::Error::other("the file was replaced while it was being opened");
        Err(StorageError { operation: "open", entry: self.name(path), kind: StorageErrorKind::Stale, source })
    }
}

impl DomainDriver for FileDriver {
    type File = FileHandle;

    async fn open(&self, path: &EntryPath, how: OpenHow) -> Result<FileHandle, StorageError> {
        let open = |user| -> Result<FileHandle, StorageError> {
            let buffered = self.open_file(path, how.access)?;
            let direct = match how.caching {
                Caching::Buffered => None,
                Caching::DirectIfPossible | Caching::ReadPastCache => {
                    self.open_direct(path, how.access, buffered.as_fd())?
                }
            };
            Ok(FileHandle::new(self.name(path), buffered, direct, how.caching, user))
        };
        if matches!(how.access, Access::Create { .. }) { self.access(path, open) } else { self.look_up(path, open) }
    }

    async fn subdirectory(&self, path: &EntryPath) -> Result<Self, StorageError> {
        self.look_up(path, |_| {
            let root = self.open_directory(path)?;
            let stat = call("storage.stat", &self.name(path), || rustix::fs::fstat(&root))?;
            let driver = Self::new(root, &stat, self.name(path));
            Ok(Self { ownership: self.ownership, is_in_domain: self.is_in_domain, ..driver })
        })
    }

    async fn create_directory(&self, path: &EntryPath, mode: u32) -> Result<(), StorageError> {
        let wanted = self.ownership.map(DomainOwnership::directories);
        let mode = Mode::from_raw_mode(wanted.map_or(mode, |wanted| wanted.mode));
        self.access(path, |_| {
            let (parent, name) = self.parent(path)?;
            call("storage.mkdir", &self.name(path), || rustix::fs::mkdirat(&parent, name, mode))?;
            self.finish_entry(path, self.open_directory(path)?.as_fd(), wanted, mode, AtFlags::REMOVEDIR)
        })
    }

    async fn rename(&self, from: &EntryPath, to: &EntryPath) -> Result<(), StorageError> {
        let display = format!("{}` to `{}", self.name(from), self.name(to));
        self.access(from, |_| {
            let (from_parent, from_name) = self.parent(from)?;
            let (to_parent, to_name) = self.parent(to)?;
            call("storage.rename", &display, || rustix::fs::renameat(&from_parent, from_name, &to_parent, to_name))
        })
    }

    async fn link(&self, from: &EntryPath, to: &EntryPath) -> Result<(), StorageError> {
        self.look_up(from, |_| self.require_regular_file(from))?;
        let display = format!("{}` as `{}", self.name(from), self.name(to));
        self.access(from, |_| {
            let (from_parent, from_name) = self.parent(from)?;
            let (to_parent, to_name) = self.parent(to)?;
            call("storage.link", &display, || {
                rustix::fs::linkat(&from_parent, from_name, &to_parent, to_name, AtFlags::empty())
            })
        })
    }

    async fn unlink(&self, path: &EntryPath) -> Result<(), StorageError> {
        self.access(path, |_| {
            let (parent, name) = self.parent(path)?;
            call("storage.unlink", &self.name(path), || rustix::fs::unlinkat(&parent, name, AtFlags::empty()))
        })
    }

    async fn remove_directory(&self, path: &EntryPath) -> Result<(), StorageError> {
        self.access(path, |_| {
            let (parent, name) = self.parent(path)?;
            call("storage.rmdir", &self.name(path), || rustix::fs::unlinkat(&parent, name, AtFlags::REMOVEDIR))
        })
    }

    async fn list(&self, path: &EntryPath) -> Result<Vec<Entry>, StorageError> {
        let name = self.name(path);
        let (directory, user) = self.look_up(path, |user| Ok((self.open_directory(path)?, user)))?;
        let _user = user.assume();
        let mut reader = call("storage.list", &name, || rustix::fs::Dir::read_from(&directory))?;
        let mut entries = Vec::new();
        loop {
            failpoint::hit("storage.readdir").map_err(|error| StorageError::new("list", &name, error))?;
            let Some(item) = reader.read() else { break };
            let item = item.map_err(|errno| StorageError::new("list", &name, errno.into()))?;
            let file_name = item.file_name();
            if file_name == c"." || file_name == c".." {
                continue;
            }
            if entries.len() >= ENTRIES_MAX {
                return Err(StorageError::of_kind("list", name, StorageErrorKind::TooManyEntries));
            }
            let kind = match kind_of_type(item.file_type()) {
                // Some file systems do not report entry types in a listing.
                EntryKind::Unknown => {
                    let stat = || rustix::fs::statat(&directory, file_name, AtFlags::SYMLINK_NOFOLLOW);
                    match call("storage.stat", &name, stat) {
                        Ok(stat) => kind_of(&stat),
                        Err(error) if error.is(StorageErrorKind::NotFound) => continue,
                        Err(error) => return Err(error),
                    }
                }
                kind => kind,
            };
            entries.push(Entry { name: file_name.to_string_lossy().into_owned(), kind });
        }
        entries.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(entries)
    }

    async fn stat(&self, path: &EntryPath) -> Result<Option<EntryStat>, StorageError> {
        match self.look_up(path, |_| self.look(path)) {
            Err(error) if error.is(StorageErrorKind::NotFound) => Ok(None),
            found => Ok(Some(entry_stat(&found?))),
        }
    }

    async fn sync_directory(&self, path: &EntryPath) -> Result<(), StorageError> {
        let (directory, user) = self.look_up(path, |user| Ok((self.open_directory(path)?, user)))?;
        let _user = user.assume();
        let name = self.name(path);
        let identity = Identity::of(directory.as_fd(), &name)?;
        let sync = || call("storage.fsync", &name, || rustix::fs::fsync(&directory));
        shared_sync::sync((identity.device, identity.inode), &name, sync)?;
        check_directory_file_system(&directory).map_err(|error| StorageError::new("fsync", &name, error))
    }

    async fn space(&self) -> Result<Space, StorageError> {
        let _user = self.user().assume();
        let found = call("storage.statvfs", &self.display, || rustix::fs::fstatvfs(&self.root))?;
        let stat = call("storage.stat", &self.display, || rustix::fs::fstat(&self.root))?;
        let unit = if found.f_frsize == 0 { found.f_bsize } else { found.f_frsize };
        Ok(Space {
            total_bytes: found.f_blocks.saturating_mul(unit),
            free_bytes: found.f_bavail.saturating_mul(unit),
            file_system: format!("{:x}-{:x}", stat.st_dev, found.f_fsid),
            block_bytes: u32::try_from(unit).unwrap_or(u32::MAX),
            // A file system without a fixed number of inodes reports none at all.
            lacks_inodes: found.f_files > 0 && found.f_favail < INODES_OF_DISK,
        })
    }

    async fn is_mounted(&self) -> Result<bool, StorageError> {
        let statx = call("storage.stat", &self.display, || {
            rustix::fs::statx(&self.root, "", AtFlags::EMPTY_PATH, StatxFlags::BASIC_STATS)
        })?;
        // Kernels before 5.8 never set this attribute.
        if statx.stx_attributes.contains(StatxAttributes::MOUNT_ROOT) {
            return Ok(true);
        }
        self.access(&EntryPath::root(), |_| {
            holder_of(Path::new(&self.display))
                .map(|holder| holder == Holder::MountedStorage)
                .map_err(|error| StorageError::new("stat", &self.display, error))
        })
    }

    fn overlap(&self) -> Overlap {
        self.overlap
    }

    fn is_at_its_path(&self) -> Result<bool, StorageError> {
        let own = call("storage.stat", &self.display, || rustix::fs::fstat(&self.root))?;
        match locate(Path::new(&self.display)) {
            Err(error) if error.is(StorageErrorKind::NotFound) => Ok(false),
            found => found.map(|(_, found)| (found.st_dev, found.st_ino) == (own.st_dev, own.st_ino)),
        }
    }

    async fn mount(&self) -> Result<Mount, StorageError> {
        super::mount::mount_of(self.root.as_fd()).map_err(|error| StorageError::new("stat", &self.display, error))
    }

    fn ownership(&self) -> Option<DomainOwnership> {
        self.ownership
    }

    fn request_ownership(&mut self, uid: Option<u32>, gid: Option<u32>, mode: u32) {
        let root = self.root_ownership;
        let files = Ownership { uid: uid.unwrap_or(root.uid), gid: gid.unwrap_or(root.gid), mode };
        self.ownership = Some(DomainOwnership::of_files(files));
    }

    fn read_ownership(&mut self, model: &EntryPath, mode: u32) -> Result<(), StorageError> {
        let root = self.root_ownership;
        let files = match self.look_up(model, |_| self.look(model)) {
            Ok(stat) if kind_of(&stat) == EntryKind::File => {
                Ownership { uid: root.uid, gid: stat.st_gid, mode: 0o600 | stat.st_mode & 0o066 }
            }
            Err(error) if error.is_unreadable() => return Err(error),
            _ => Ownership { mode, ..root },
        };
        self.ownership = Some(DomainOwnership { files, directory_mode: 0o700 | root.mode });
        self.is_in_domain = true;
        Ok(())
    }
}
