//! The domain driver: the only interface through which a domain's storage is accessed.
//!
//! A driver is opened on one directory and reaches everything below it by a validated [`EntryPath`]. It never follows a
//! link out, and knows nothing of domains, placements or formats.
//!
//! - `file`, `file_handle`: the real driver, for local and NFS directories, with `clone_range`, `data_runs`,
//!   `mount` and `shared_sync`.
//! - `ownership`, `access`, `user`: the owner, group and mode of new entries; the user that accesses the storage.
//! - `image_lock`, `lock_holders`: QEMU's image locks.
//! - `lun`, `lun_handle`, `block_device`: the LUNs of block domains; the real ones; their WWIDs and users.
//! - `lun_search`: finds a LUN whose path has changed.
//! - `overlap`: runs independent calls at once.
//! - `throttled`: pauses and limits the I/O of another driver.
//! - `entry_path`, `error`: shared types.
//!
//! # Contract
//!
//! - A call that returned `Ok` took effect. It is durable only after a sync of the file, or of each directory whose
//!   entries it changed.
//! - After a failed `sync`, nothing written through that file since the last good one can be trusted.
//! - Only regular files are opened and only directories are traversed. Anything else is `UnexpectedEntry` and is not
//!   opened: a FIFO could block, and opening a device can have side effects.
//! - If `open`, `subdirectory`, `list` or `stat` reports a name as missing, it is missing on the storage now. An NFS client
//!   caches missing names, which a deletion would mistake for success. Calls that change names still use that cache, so
//!   look the name up first.
//! - A driver that has an [ownership](DomainDriver::ownership) gives it to each entry that it creates, in place of the
//!   mode in the call. If it cannot, it creates nothing.
//! - Calls may block indefinitely, so they must run in a process that is allowed to hang.

mod access;
mod block_device;
mod clone_range;
mod data_runs;
mod entry_path;
mod error;
mod ext3;
mod file;
mod file_handle;
mod image_lock;
mod lock_holders;
mod lun;
mod lun_handle;
mod lun_search;
mod mount;
mod overlap;
mod ownership;
mod shared_sync;
mod throttled;
mod user;

use std::any::Any;
use std::future::Future;
use std::ops::Range;
use std::path::Path;
use std::path::PathBuf;
use std::sync::Arc;

use sdm_proto::ownership::Ownership;

pub use block_device::device_wwid;
pub use entry_path::EntryPath;
pub use entry_path::InvalidEntryPath;
pub use error::StorageError;
pub use error::StorageErrorKind;
pub use error::chain;
pub use ext3::ext3_image;
pub use file::FileDriver;
pub use file::FileStorage;
pub use file_handle::FileHandle;
pub use image_lock::has_writer;
pub use image_lock::is_lock_conflict;
pub use image_lock::is_open_as_image;
pub use image_lock::lock_against_writers;
pub use lock_holders::holders;
pub use lock_holders::holders_text;
pub use lun::LABEL_KIND;
pub use lun::LABEL_OFFSET;
pub use lun::Lun;
pub use lun::LunAccess;
pub use lun::LunProperties;
pub use lun::check_lun_range;
pub use lun::has_label;
pub use overlap::Overlap;
pub use ownership::DomainOwnership;
pub use ownership::RepairSite;
pub use sdm_proto::storage::Mount;
pub use throttled::Throttled;
pub use throttled::Waiting;
pub use user::group_id;
pub use user::user_id;

/// Alignment of offset, length and memory with which O_DIRECT works on every file system in use.
pub const DIRECT_ALIGNMENT: usize = 4096;

/// Opens drivers on the host's file systems or on a simulated one.
pub trait Storage: Send + Sync + 'static {
    type Driver: DomainDriver;

    /// Opens a directory as the root of a driver. Symbolic links in `path` itself are followed, because the operator
    /// chose the path.
    ///
    /// # Errors
    /// `NotFound`, `NotADirectory`, `AccessDenied` and whatever else the storage answers.
    fn open_root(&self, path: &Path) -> impl Future<Output = Result<Self::Driver, StorageError>> + Send;

    /// Opens a block device or a plain file. Symbolic links are followed.
    ///
    /// # Errors
    /// `NotFound`, `UnexpectedEntry` for anything else, `AccessDenied` and whatever else the storage answers.
    fn open_lun(
        &self,
        path: &Path,
        access: LunAccess,
    ) -> impl Future<Output = Result<Arc<dyn Lun>, StorageError>> + Send;

    /// How independent calls run.
    fn overlap(&self) -> Overlap {
        Overlap::InTurn
    }

    /// Looks for the LUN with this WWID in a directory.
    fn find_lun(&self, _directory: &Path, _wwid: &str) -> Option<PathBuf> {
        None
    }
}

/// Access to everything below a root directory. Every error names the call and the entry.
pub trait DomainDriver: Send + Sync + 'static {
    /// An open regular file.
    type File: DomainFile;

    /// Opens or creates a regular file.
    fn open(&self, path: &EntryPath, how: OpenHow) -> impl Future<Output = Result<Self::File, StorageError>> + Send;

    /// Opens a subdirectory as a root of its own.
    fn subdirectory(&self, path: &EntryPath) -> impl Future<Output = Result<Self, StorageError>> + Send
    where
        Self: Sized;

    /// Creates a directory. The umask does not affect its mode.
    fn create_directory(&self, path: &EntryPath, mode: u32) -> impl Future<Output = Result<(), StorageError>> + Send;

    /// Renames. A directory never replaces one that has content.
    fn rename(&self, from: &EntryPath, to: &EntryPath) -> impl Future<Output = Result<(), StorageError>> + Send;

    /// Gives a regular file a second name.
    fn link(&self, from: &EntryPath, to: &EntryPath) -> impl Future<Output = Result<(), StorageError>> + Send;

    /// Removes a file's name.
    fn unlink(&self, path: &EntryPath) -> impl Future<Output = Result<(), StorageError>> + Send;

    /// Removes an empty directory.
    fn remove_directory(&self, path: &EntryPath) -> impl Future<Output = Result<(), StorageError>> + Send;

    /// Lists a directory, sorted by name, without `.` and `..`. Past a limit it is refused.
    fn list(&self, path: &EntryPath) -> impl Future<Output = Result<Vec<Entry>, StorageError>> + Send;

    /// Does not follow symbolic links. Returns `None` if the entry does not exist.
    fn stat(&self, path: &EntryPath) -> impl Future<Output = Result<Option<EntryStat>, StorageError>> + Send;

    /// Makes the names in a directory durable.
    fn sync_directory(&self, path: &EntryPath) -> impl Future<Output = Result<(), StorageError>> + Send;

    /// The capacity and identity of the root's file system.
    fn space(&self) -> impl Future<Output = Result<Space, StorageError>> + Send;

    /// Whether the root is a mount point, or is below a mount point for storage.
    fn is_mounted(&self) -> impl Future<Output = Result<bool, StorageError>> + Send;

    /// How independent calls run.
    fn overlap(&self) -> Overlap {
        Overlap::InTurn
    }

    /// Whether the path at which the root was opened still leads to it. A lazy unmount leaves an open directory usable.
    fn is_at_its_path(&self) -> Result<bool, StorageError> {
        Ok(true)
    }

    /// How this host has mounted the root's file system.
    fn mount(&self) -> impl Future<Output = Result<Mount, StorageError>> + Send;

    /// What new entries get. `None` until it is set, and on storage that has no owners.
    fn ownership(&self) -> Option<DomainOwnership> {
        None
    }

    /// Sets the ownership for a domain that is created in the root. An id that is `None` is the root's.
    fn request_ownership(&mut self, _uid: Option<u32>, _gid: Option<u32>, _mode: u32) {}

    /// Sets the ownership of an existing domain: the root's owner and mode for directories, and the group and mode of
    /// the file `model`. If that is missing, the root's group and `mode` apply.
    fn read_ownership(&mut self, _model: &EntryPath, _mode: u32) -> Result<(), StorageError> {
        Ok(())
    }
}

/// An open regular file, used by several threads at once, by position.
pub trait DomainFile: Any + Send + Sync {
    fn entry(&self) -> &str;

    /// The most reads and writes of 1 MiB that may be in flight: 1 keeps everything on the calling thread.
    fn io_threads(&self) -> usize {
        1
    }

    fn stat(&self) -> Result<EntryStat, StorageError>;

    /// Reads until the buffer is full or the file ends; returns how much it read.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<usize, StorageError>;

    /// Writes all of `bytes`.
    fn write_at(&self, bytes: &[u8], offset: u64) -> Result<(), StorageError>;

    /// Extends the file to at least `bytes`. Never truncates.
    fn extend_to(&self, bytes: u64) -> Result<(), StorageError>;

    /// Reserves blocks within the file's size. Does nothing if the storage cannot.
    fn allocate(&self, range: Range<u64>) -> Result<(), StorageError>;

    /// Frees the blocks of a range, which then reads as zeros. Returns `false`, having done nothing, if the storage cannot.
    fn punch_hole(&self, _range: Range<u64>) -> Result<bool, StorageError> {
        Ok(false)
    }

    /// Extends the file to at least the end of `range` and reserves its blocks. Never truncates, however late the call
    /// takes effect. Returns `false`, having done nothing, if the file system cannot do that.
    ///
    /// # Errors
    /// After an error such as `NoSpace`, the file may be longer than before.
    fn grow(&self, range: Range<u64>) -> Result<bool, StorageError>;

    /// Reflinks `length` bytes from `from` in `source` to `to` in this file. Returns `false`, having done nothing, if
    /// the file system cannot share that range.
    fn clone_from(&self, source: &dyn DomainFile, from: u64, length: u64, to: u64) -> Result<bool, StorageError>;

    /// Has an NFS 4.2 server copy a range of `source` to the same range of this file. Returns `false` if the files are
    /// not on one such server, or if it refuses. An empty range only tests the former.
    fn copy_on_server(&self, _source: &dyn DomainFile, _range: Range<u64>) -> Result<bool, StorageError> {
        Ok(false)
    }

    /// Starts writeback, so that a later `sync` is quick. Best effort.
    fn begin_sync(&self);

    /// Makes the file's size and everything written through this handle durable. See the module's contract for errors.
    fn sync(&self) -> Result<(), StorageError>;

    /// The first run of data at or after `offset`; `None` when only a hole follows. Sync the file before asking.
    fn next_data(&self, offset: u64) -> Result<Option<Range<u64>>, StorageError>;

    /// False if the storage cannot leave ranges unallocated, so that an allocated range says nothing about its use.
    fn has_holes(&self) -> bool {
        true
    }

    /// Makes `next_data` find no data if the storage now counts no blocks for the file. Only for a file that nobody writes.
    fn trust_block_count(&self) -> Result<(), StorageError> {
        Ok(())
    }

    /// Finds the smallest block that direct writes may have, 512 or 4096, by writing zeros over the file's beginning:
    /// only for a new file. `None` where the file system has no direct I/O.
    fn probe_block_bytes(&self) -> Result<Option<u32>, StorageError>;

    /// Takes the locks that keep QEMU from writing or resizing the image. They are held until the file is closed.
    ///
    /// # Errors
    /// `InUse` when another process uses the image in a way that excludes this.
    fn lock_against_writers(&self) -> Result<(), StorageError>;

    /// Takes QEMU's locks for an exclusive writer that may resize the image. They are held until the file is closed.
    ///
    /// # Errors
    /// `InUse` when another process uses the image.
    fn lock_as_writer(&self) -> Result<(), StorageError>;

    /// Tests QEMU's image locks. Takes no lock, so it never makes a starting guest fail.
    ///
    /// # Errors
    /// `InUse` when one of `users` has the image open.
    fn require_unused(&self, users: ImageUsers) -> Result<(), StorageError>;

    /// Whether another process holds an exclusive `flock` on the file. False where the file system has no locks.
    fn is_flocked(&self) -> bool {
        false
    }
}

impl dyn DomainFile {
    /// The file as the type that its driver opened. Files of different types share no blocks.
    pub fn downcast<F: DomainFile>(&self) -> Option<&F> {
        (self as &dyn Any).downcast_ref()
    }
}

impl std::fmt::Debug for dyn DomainFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.entry())
    }
}

/// The holders of QEMU's image locks that a test looks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum ImageUsers {
    /// Processes that have the image open for writing.
    Writers,
    /// Readers and writers.
    All,
}

/// How a file is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OpenHow {
    pub access: Access,
    pub caching: Caching,
}

impl OpenHow {
    /// Read through the page cache: for small files.
    pub const READ: Self = Self { access: Access::Read, caching: Caching::Buffered };
    /// Read a volume's bytes.
    pub const READ_VOLUME: Self = Self { access: Access::Read, caching: Caching::DirectIfPossible };
    /// Read a few bytes of a volume that a guest may be writing. A cached copy could be stale.
    pub const READ_LIVE_VOLUME: Self = Self { access: Access::Read, caching: Caching::ReadPastCache };

    /// Change a volume in place by small writes.
    pub const CHANGE_VOLUME: Self = Self { access: Access::Change, caching: Caching::ReadPastCache };

    /// Resume writing a volume that is not published yet.
    pub const RESUME_VOLUME: Self = Self { access: Access::Change, caching: Caching::DirectIfPossible };

    /// Create a small file.
    pub fn create(mode: u32) -> Self {
        Self { access: Access::Create { mode }, caching: Caching::Buffered }
    }

    /// Create a volume's file.
    pub fn create_volume(mode: u32) -> Self {
        Self { access: Access::Create { mode }, caching: Caching::DirectIfPossible }
    }
}

/// What a file is opened for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// Reading an existing file.
    Read,
    /// Reading and writing an existing file.
    Change,
    /// Reading and writing a new file; an existing one is `AlreadyExists`.
    Create {
        /// Permission bits, unaffected by the umask.
        mode: u32,
    },
}

/// Whether aligned reads and writes bypass the page cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Caching {
    Buffered,
    /// Bypass the cache if the file system can. A range must not get both aligned and unaligned I/O without a sync
    /// between them.
    DirectIfPossible,
    /// Writes use the page cache, reads bypass it if the file system can, and a sync drops the cached pages. This
    /// matters because a failed sync can leave cached bytes that look written, and a later sync succeeds.
    ReadPastCache,
}

/// The type of a directory entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EntryKind {
    File,
    Directory,
    SymbolicLink,
    Fifo,
    /// A block or character device.
    Device,
    Socket,
    /// A mount point, or a path that leaves the root.
    OtherFileSystem,
    Unknown,
}

impl std::fmt::Display for EntryKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::File => "a regular file",
            Self::Directory => "a directory",
            Self::SymbolicLink => "a symbolic link",
            Self::Fifo => "a FIFO",
            Self::Device => "a device",
            Self::Socket => "a socket",
            Self::OtherFileSystem => "a mount point of another file system",
            Self::Unknown => "neither a file nor a directory",
        })
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// Invalid UTF-8 is replaced, so such a name never matches a name of sdm.
    pub name: String,
    pub kind: EntryKind,
}

/// What is known of an entry without opening it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EntryStat {
    pub kind: EntryKind,
    pub bytes: u64,
    /// Bytes allocated on the file system.
    pub allocated_bytes: u64,
    /// The number of hard links.
    pub links: u64,
    /// The modification time in nanoseconds, modulo 2^64. Compare it only with times of the same storage.
    pub modified: u64,
    pub ownership: Ownership,
}

/// The capacity and identity of a file system.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Space {
    pub total_bytes: u64,
    /// Bytes available to an unprivileged writer.
    pub free_bytes: u64,
    /// Equal for paths on the same file system.
    pub file_system: String,
    pub block_bytes: u32,
    /// Whether too few inodes are free for the files of a disk.
    pub lacks_inodes: bool,
}
