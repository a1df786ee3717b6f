//! The directory of a member's scheduled backups. Members can share one, and it can hold other files, because a member
//! lists and removes only regular files with its own name pattern: `sdm-CLUSTER-MEMBER-TIME-INDEX.backup`.

use super::check::check_file;
use super::check::inconsistent;
use super::write::BackupFacts;
use super::write::write_backup;
use crate::StateView;
use crate::disk::FileWriter;
use jiff::Timestamp;
use sdm_proto::ids::ClusterId;
use sdm_proto::mount_check::mount_point;
use std::ffi::OsString;
use std::fs::DirBuilder;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::path::PathBuf;

/// The default location within the data directory. The first release ignores it.
pub const DEFAULT_DIRECTORY: &str = "backups";

/// The file in the data directory that has the mount point of another backup directory.
const MOUNT_RECORD: &str = "backup-mount";

/// Space that a backup leaves free on the file system of the Raft log, in addition to `STATE_COPIES_RESERVED`.
const LOG_RESERVE_BYTES: u64 = 256 << 20;

/// A member needs room for a new snapshot, a received one and the log between two snapshots. Each is about as large as
/// a backup.
const STATE_COPIES_RESERVED: u64 = 3;

/// One scheduled backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredBackup {
    pub name: String,
    /// Rounded down to a second.
    pub created_unix_ms: u64,
    /// Index of its last log entry.
    pub index: u64,
    pub bytes: u64,
}

/// The scheduled backups of one member. All methods that return a result block.
#[derive(Clone, Debug)]
pub struct BackupDirectory {
    path: PathBuf,
    data_dir: PathBuf,
    prefix: String,
}

impl BackupDirectory {
    #[must_use]
    pub fn new(path: PathBuf, data_dir: PathBuf, cluster: ClusterId, member: &str) -> Self {
        Self { path, data_dir, prefix: format!("sdm-{:.8}-{member}-", cluster.to_string()) }
    }

    fn name_of(&self, created_unix_ms: u64, index: u64) -> Option<String> {
        let time = Timestamp::from_millisecond(created_unix_ms.try_into().ok()?).ok()?;
        Some(format!("{}{}-{index}.backup", self.prefix, time.strftime("%Y%m%dT%H%M%SZ")))
    }

    /// The time and index in one of this member's file names.
    fn parse(&self, name: &str) -> Option<(u64, u64)> {
        let (time, index) = name.strip_prefix(&self.prefix)?.strip_suffix(".backup")?.split_once('-')?;
        let created_unix_ms = time.parse::<Timestamp>().ok()?.as_millisecond().try_into().ok()?;
        let index = index.parse().ok()?;
        (self.name_of(created_unix_ms, index)? == name).then_some((created_unix_ms, index))
    }

    /// Lists the backups, oldest first. The log index decides the order, because the wall clock can go back.
    pub fn list(&self) -> io::Result<Vec<StoredBackup>> {
        let entries = match std::fs::read_dir(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let mut backups = Vec::new();
        for entry in entries {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if let Some((created_unix_ms, index)) = self.parse(&name)
                && let Some(metadata) = entry.metadata().ok().filter(std::fs::Metadata::is_file)
            {
                backups.push(StoredBackup { name, created_unix_ms, index, bytes: metadata.len() });
            }
        }
        backups.sort_by_key(|backup| (backup.index, backup.created_unix_ms));
        Ok(backups)
    }

    /// Writes, verifies and publishes a backup, and only then removes the oldest ones beyond `keep`.
    pub fn add(&self, view: &StateView, facts: BackupFacts, keep: usize) -> io::Result<PathBuf> {
        let name = self.name_of(facts.created_unix_ms, view.applied_index().unwrap_or_default());
        let name = name.ok_or_else(|| io::Error::other("the system time is out of range"))?;
        self.require_mount()?;
        DirBuilder::new().recursive(true).mode(0o700).create(&self.path)?;
        // The name is fixed, so a crash leaves at most one such file, and the next backup replaces it.
        let part = self.path.join(format!(".{}part", self.prefix));
        let path = self.path.join(&name);
        remove_if_present(&part)?;
        if let Err(error) = self.write(&part, view, facts).and_then(|()| std::fs::rename(&part, &path)) {
            _ = std::fs::remove_file(&part);
            return Err(error);
        }
        File::open(&self.path)?.sync_all()?;
        let older = self.list()?.into_iter().rev().filter(|backup| backup.name != name);
        for backup in older.skip(keep.saturating_sub(1)) {
            remove_if_present(&self.path.join(backup.name))?;
        }
        Ok(path)
    }

    /// Fails if the file system that had the directory is not mounted. The backups would otherwise go to the one beneath.
    fn require_mount(&self) -> io::Result<()> {
        let record = self.data_dir.join(MOUNT_RECORD);
        let now = mount_point(&self.path)?;
        // The data directory's own file system needs no record.
        if self.path.starts_with(&self.data_dir) && self.data_dir.starts_with(now) && !record.exists() {
            return Ok(());
        }
        let before = PathBuf::from(OsString::from_vec(std::fs::read(&record).unwrap_or_default()));
        if before == now {
            return Ok(());
        }
        if self.path.starts_with(&before) && before.starts_with(now) {
            let (before, record) = (before.display(), record.display());
            return Err(io::Error::other(format!(
                "{before} is no longer mounted; if that is intended, remove {record}"
            )));
        }
        std::fs::write(record, now.as_os_str().as_bytes())
    }

    fn write(&self, part: &Path, view: &StateView, facts: BackupFacts) -> io::Result<()> {
        // A backup that cannot be restored must not replace an older one. Loading the file to find that out would
        // triple the member's memory, so this checks the state before writing and the bytes afterwards.
        sdm_state::invariants::check_rules(&view.state).map_err(inconsistent).map_err(io::Error::other)?;
        let room = self.room()?;
        let file = File::options().write(true).create_new(true).mode(0o600).open(part)?;
        write_backup(view, facts, Box::new(LimitedFile { file: file.try_clone()?, room }))?;
        // Verify what the storage holds, not the page cache.
        rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;
        check_file(part).map(drop).map_err(io::Error::other)
    }

    /// The largest backup that leaves the Raft log its reserve.
    fn room(&self) -> io::Result<u64> {
        let here = rustix::fs::statvfs(&self.path)?;
        let log = rustix::fs::statvfs(&self.data_dir)?;
        // Subvolumes of one btrfs have different devices and the same size.
        let is_shared = self.path.metadata()?.dev() == self.data_dir.metadata()?.dev() || here.f_blocks == log.f_blocks;
        let free = log.f_bavail.saturating_mul(log.f_frsize);
        Ok(if is_shared { free.saturating_sub(LOG_RESERVE_BYTES) / (STATE_COPIES_RESERVED + 1) } else { u64::MAX })
    }
}

fn remove_if_present(path: &Path) -> io::Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

#[derive(Debug)]
struct LimitedFile {
    file: File,
    room: u64,
}

impl FileWriter for LimitedFile {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.room = self.room.checked_sub(bytes.len() as u64).ok_or_else(|| {
            let message = format!(
                "the remaining space is reserved for the Raft log ({} MiB and {STATE_COPIES_RESERVED} times the size \
                 of a backup)",
                LOG_RESERVE_BYTES >> 20
            );
            io::Error::new(io::ErrorKind::StorageFull, message)
        })?;
        self.file.append(bytes)
    }

    fn sync(&mut self) -> io::Result<()> {
        self.file.sync()
    }
}
