//! A member's disk in memory. A crash keeps only synced data. Tests can block, fail or slow its
//! syncs, fill it, and flip bits.
//!
//! A crash invalidates all existing handles, so leftover tasks of the dead member get errors. Call
//! [`SimulatedDisk::start`] to restart.

mod files;
mod forgery;
mod log;

use files::Directory;
use files::SimulatedFiles;
use log::LogImage;
use log::SimulatedLog;
use sdm_raft_store::MemberDisk;
use sdm_raft_store::disk::Closed;
use std::io;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;
use std::time::Duration;
use tokio::sync::watch;

/// What a crash leaves of the writes that were not synced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Crash {
    /// Nothing.
    LoseUnsynced,
    /// All of them: the process died, the machine did not.
    KeepUnsynced,
    /// The first N changes of the unsynced batches, which tears a batch. A correct database never does this, but the
    /// store must still detect it.
    Tear(usize),
}

/// The injected faults.
#[derive(Debug, Default)]
struct Faults {
    fail_syncs: Option<io::ErrorKind>,
    fail_writes: Option<io::ErrorKind>,
    fail_files: Option<io::ErrorKind>,
    space_left: Option<u64>,
    sync_time: Duration,
    /// Crashes in this way after this many more calls.
    cut_after: Option<(u64, Crash)>,
}

impl Faults {
    /// Reserves space for a write, or returns the injected error.
    fn write(&mut self, bytes: u64) -> io::Result<()> {
        if let Some(kind) = self.fail_writes {
            return Err(kind.into());
        }
        if let Some(left) = &mut self.space_left {
            *left = left.checked_sub(bytes).ok_or(io::ErrorKind::StorageFull)?;
        }
        Ok(())
    }

    /// Returns the injected sync error, if any.
    fn sync(&self) -> io::Result<()> {
        self.fail_syncs.map_or(Ok(()), |kind| Err(kind.into()))
    }

    /// Returns the injected error for the sync of a new file, if any.
    fn sync_file(&self) -> io::Result<()> {
        self.sync()?;
        self.fail_files.map_or(Ok(()), |kind| Err(kind.into()))
    }
}

/// All synced and unsynced data.
#[derive(Debug, Default)]
struct Contents {
    /// Incremented by each crash, which invalidates older handles.
    boot: u64,
    faults: Faults,
    log: LogImage,
    root: Directory,
    snapshots: Directory,
    commits: u64,
    /// Whether syncs are held again after the next one.
    hold_again: bool,
    /// Whether the planned crash has happened.
    cut_as_planned: bool,
}

impl Contents {
    fn crash(&mut self, crash: Crash) {
        self.boot += 1;
        self.log.crash(crash);
        self.root.crash(crash);
        self.snapshots.crash(crash);
    }

    /// Runs at the start of every call. Refuses handles from before the last crash, and triggers a planned crash.
    fn alive(&mut self, boot: u64) -> io::Result<()> {
        match &mut self.faults.cut_after {
            Some((left, _)) if *left > 0 => *left -= 1,
            Some((_, crash)) => {
                let crash = *crash;
                self.faults.cut_after = None;
                self.cut_as_planned = true;
                self.crash(crash);
            }
            None => {}
        }
        if self.boot == boot {
            Ok(())
        } else {
            Err(io::Error::new(io::ErrorKind::BrokenPipe, "the simulated machine crashed"))
        }
    }
}

/// A test's handle on a disk. Clones share the disk.
#[derive(Clone, Debug)]
pub struct SimulatedDisk {
    contents: Arc<Mutex<Contents>>,
    /// Log syncs block while this is true.
    held: Arc<watch::Sender<bool>>,
}

impl Default for SimulatedDisk {
    fn default() -> Self {
        SimulatedDisk { contents: Arc::new(Mutex::new(Contents::default())), held: Arc::new(watch::Sender::new(false)) }
    }
}

impl SimulatedDisk {
    pub fn new() -> Self {
        Self::default()
    }

    fn lock(&self) -> MutexGuard<'_, Contents> {
        self.contents.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a handle for a starting member. The previous member must have stopped or crashed.
    pub fn start(&self) -> MemberDisk {
        let boot = self.lock().boot;
        let (guard, closed) = Closed::pair();
        let guard = Arc::new(guard);
        let files = |which| SimulatedFiles::new(self.clone(), boot, which, guard.clone());
        MemberDisk::without_threads(
            Arc::new(SimulatedLog::new(self.clone(), boot, guard.clone())),
            Arc::new(files(|contents: &mut Contents| &mut contents.root)),
            Arc::new(files(|contents: &mut Contents| &mut contents.snapshots)),
            closed,
        )
    }

    /// Simulates a power cut. Invalidates all handles and treats unsynced writes according to `crash`.
    pub fn crash(&self, crash: Crash) {
        self.lock().crash(crash);
        // Wake the tasks that are blocked in a sync, so that they fail.
        self.held.send_replace(false);
    }

    /// Crashes after `calls` more calls, unless [`Self::heal`] cancels it. Do not use it while syncs are held.
    pub fn crash_after(&self, calls: u64, crash: Crash) {
        self.lock().faults.cut_after = Some((calls, crash));
    }

    /// Whether a planned crash has happened since the last call.
    pub fn take_planned_crash(&self) -> bool {
        std::mem::take(&mut self.lock().cut_as_planned)
    }

    /// Replaces the disk with an empty one and invalidates all handles.
    pub fn replace(&self) {
        let mut contents = self.lock();
        *contents =
            Contents { boot: contents.boot + 1, faults: std::mem::take(&mut contents.faults), ..Contents::default() };
        drop(contents);
        self.held.send_replace(false);
    }

    /// Replaces the contents with what a power cut would leave of another disk.
    pub fn copy_from(&self, other: &Self) {
        self.replace();
        let (mut contents, other) = (self.lock(), other.lock());
        contents.log = other.log.durable_copy();
        contents.root = other.root.durable_copy();
        contents.snapshots = other.snapshots.durable_copy();
    }

    /// Blocks all pending and future log syncs until [`Self::release_syncs`].
    pub fn hold_syncs(&self) {
        self.held.send_replace(true);
    }

    /// Releases one blocked sync. The next one blocks again.
    pub fn release_one_sync(&self) {
        self.lock().hold_again = true;
        self.held.send_replace(false);
    }

    /// Releases all blocked syncs.
    pub fn release_syncs(&self) {
        self.held.send_replace(false);
    }

    /// Makes every sync from now on fail with this kind of error; what was to be synced is lost.
    pub fn fail_syncs(&self, kind: io::ErrorKind) {
        self.lock().faults.fail_syncs = Some(kind);
    }

    /// Makes every write from now on fail with this kind of error.
    pub fn fail_writes(&self, kind: io::ErrorKind) {
        self.lock().faults.fail_writes = Some(kind);
    }

    /// Makes every new file from now on fail with this kind of error when it is synced: snapshots and
    /// the identity, not the log.
    pub fn fail_files(&self, kind: io::ErrorKind) {
        self.lock().faults.fail_files = Some(kind);
    }

    /// Leaves this many bytes of space; writes beyond fail with `StorageFull`.
    pub fn limit_space(&self, bytes: u64) {
        self.lock().faults.space_left = Some(bytes);
    }

    /// How long a sync of the log takes, in tokio's time.
    pub fn slow_syncs(&self, time: Duration) {
        self.lock().faults.sync_time = time;
    }

    /// Clears all injected faults and delays.
    pub fn heal(&self) {
        self.lock().faults = Faults::default();
    }

    /// How many batches of the log were made durable.
    pub fn commits(&self) -> u64 {
        self.lock().commits
    }

    /// Keys of the log database in order, as the running member sees them.
    pub fn log_keys(&self) -> Vec<Vec<u8>> {
        self.lock().log.keys()
    }

    /// Flips the lowest bit of the last byte of a log value. False if there is no such key.
    pub fn flip_log_bit(&self, key: &[u8]) -> bool {
        self.lock().log.change(key, |value| {
            if let Some(byte) = value.last_mut() {
                *byte ^= 1;
            }
        })
    }

    /// Removes a key from the log. Returns false if it does not exist.
    pub fn lose_log_key(&self, key: &[u8]) -> bool {
        self.lock().log.lose(key)
    }

    /// A value of the log, as the running member sees it.
    pub fn log_value(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.lock().log.value(key)
    }

    /// Durably sets a log value, bypassing the member.
    pub fn put_log_value(&self, key: &[u8], value: &[u8]) {
        self.lock().log.put(key, value);
    }

    /// Rolls back the newest durable batches, as the database does when it mistakes corruption for a torn write.
    /// Returns the number rolled back, which is limited to a few.
    pub fn lose_log_end(&self, batches: usize) -> usize {
        self.lock().log.lose_end(batches)
    }

    /// Corrupts a file in the data directory. Returns false if it does not exist.
    pub fn damage_file(&self, name: &str, change: impl FnOnce(&mut Vec<u8>)) -> bool {
        self.lock().root.change(name, change)
    }

    /// The durable contents of a file in the data directory.
    pub fn durable_file(&self, name: &str) -> Option<Vec<u8>> {
        self.lock().root.durable(name)
    }

    /// Durably writes a file in the data directory, bypassing the member.
    pub fn put_file(&self, name: &str, bytes: &[u8]) {
        self.lock().root.put(name, bytes);
    }

    /// Durably writes a snapshot file, bypassing the member.
    pub fn put_snapshot(&self, name: &str, bytes: &[u8]) {
        self.lock().snapshots.put(name, bytes);
    }

    /// The bytes of a snapshot file that a crash would leave.
    pub fn durable_snapshot(&self, name: &str) -> Option<Vec<u8>> {
        self.lock().snapshots.durable(name)
    }

    /// Removes a file from the data directory. Returns false if it does not exist.
    pub fn lose_file(&self, name: &str) -> bool {
        self.lock().root.lose(name)
    }

    /// Sorted file names in the snapshots directory.
    pub fn snapshot_names(&self) -> Vec<String> {
        self.lock().snapshots.names()
    }

    /// Corrupts a snapshot file. Returns false if it does not exist.
    pub fn damage_snapshot(&self, name: &str, change: impl FnOnce(&mut Vec<u8>)) -> bool {
        self.lock().snapshots.change(name, change)
    }
}
