//! The witness: a small file outside the database that records how far the log has been made durable. Corruption at the
//! end of the database looks like a torn write and would be silently cut off. The witness detects this.
//!
//! The file has two slots that are overwritten alternately, so a torn write leaves the previous one. It is written
//! before a vote is answered, and otherwise at most once per [`WRITTEN_EVERY`], because a sync per batch would cost a
//! third of the log's throughput. After a crash, the loss of batches from that last interval is not detected.

use super::metadata::LogMetadata;
use super::record::RecordError;
use super::recovery::RecoveryError;
use super::sync_times::SyncTimes;
use crate::disk::Files;
use crate::disk::FixedFile;
use crate::disk::WITNESS_FILE;
use crate::fatal::Fatal;
use sdm_proto::failpoint;
use std::io;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::PoisonError;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::watch;

/// File name while the witness is being created.
const TEMPORARY: &str = "witness.tmp";

/// Maximum time by which the witness lags behind the log.
pub(crate) const WRITTEN_EVERY: Duration = Duration::from_millis(100);

/// One slot. A page each, so that a torn write of one cannot touch the other.
const SLOT_BYTES: usize = 4096;
const SLOTS: usize = 2;

/// Included in a slot's checksum, so that no other record is accepted as a slot.
const SLOT_KEY: &[u8] = b"witness";

fn slot(metadata: &LogMetadata) -> Vec<u8> {
    let value = metadata.value(SLOT_KEY);
    let length = u16::try_from(value.len()).unwrap_or(u16::MAX);
    let mut slot = length.to_le_bytes().to_vec();
    slot.extend_from_slice(&value);
    slot.resize(SLOT_BYTES, 0);
    slot
}

fn read_slot(slot: &[u8]) -> Result<LogMetadata, RecordError> {
    let malformed = || RecordError::Malformed(WITNESS_FILE.to_owned());
    let (length, rest) = slot.split_first_chunk::<2>().ok_or_else(malformed)?;
    let value = rest.get(..usize::from(u16::from_le_bytes(*length))).ok_or_else(malformed)?;
    LogMetadata::read(SLOT_KEY, value)
}

/// The witness file, open for writing.
#[derive(Debug)]
pub(crate) struct Witness {
    file: Box<dyn FixedFile>,
    /// The last metadata written.
    metadata: LogMetadata,
    /// The slot that the next write goes to: never the one that holds `metadata`.
    next: usize,
    pub(super) times: SyncTimes,
}

impl Witness {
    /// Opens the witness, if there is one. Blocks.
    pub(crate) fn open(files: &dyn Files) -> Result<Option<Self>, RecoveryError> {
        let file = match files.open_fixed(WITNESS_FILE) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        let bytes = file.read()?;
        if bytes.len() != SLOTS * SLOT_BYTES {
            return Err(RecoveryError::WitnessDamaged(format!("it has {} bytes", bytes.len())));
        }
        let mut newest: Option<(usize, LogMetadata)> = None;
        let mut damage = String::new();
        for (place, bytes) in bytes.chunks(SLOT_BYTES).enumerate() {
            match read_slot(bytes) {
                Ok(metadata) if newest.is_none_or(|(_, newest)| newest.batch < metadata.batch) => {
                    newest = Some((place, metadata));
                }
                Ok(_) => {}
                Err(error @ RecordError::Version { .. }) => return Err(error.into()),
                Err(error) => damage = error.to_string(),
            }
        }
        match newest {
            Some((place, metadata)) => {
                Ok(Some(Witness { file, metadata, next: (place + 1) % SLOTS, times: SyncTimes::default() }))
            }
            None => Err(RecoveryError::WitnessDamaged(damage)),
        }
    }

    /// Makes the witness of a log that has none yet. Blocks.
    pub(crate) fn create(files: &dyn Files, metadata: &LogMetadata) -> io::Result<Self> {
        let mut file = files.create(TEMPORARY)?;
        for _ in 0..SLOTS {
            file.append(&slot(metadata))?;
        }
        file.sync()?;
        files.publish(TEMPORARY, WITNESS_FILE)?;
        Ok(Witness { file: files.open_fixed(WITNESS_FILE)?, metadata: *metadata, next: 0, times: SyncTimes::default() })
    }

    pub(crate) fn metadata(&self) -> &LogMetadata {
        &self.metadata
    }

    /// Durably records that `metadata` is durable in the log. Blocks.
    fn write(&mut self, metadata: &LogMetadata) -> io::Result<()> {
        if metadata.batch <= self.metadata.batch {
            return Ok(());
        }
        self.write_slot(metadata)
    }

    fn write_slot(&mut self, metadata: &LogMetadata) -> io::Result<()> {
        let _timed = self.times.witness.begin();
        failpoint::hit("witness.write.before")?;
        self.file.write_at(&slot(metadata), (self.next * SLOT_BYTES) as u64)?;
        if !failpoint::skips("witness.fdatasync") {
            self.file.sync()?;
        }
        failpoint::hit("witness.write.after")?;
        self.metadata = *metadata;
        self.next = (self.next + 1) % SLOTS;
        Ok(())
    }
}

/// The writer's handle on the witness, for immediate or deferred updates.
#[derive(Clone, Debug)]
pub(crate) struct WitnessHandle {
    witness: Arc<Mutex<Witness>>,
    newest: watch::Sender<LogMetadata>,
    vote_waits: Arc<AtomicBool>,
    /// Closes when the last handle is dropped.
    _open: watch::Sender<()>,
}

impl WitnessHandle {
    /// Returns the handle and a background task that must run while the handle exists.
    pub(crate) fn start(witness: Witness, fatal: Fatal) -> (Self, impl Future<Output = ()> + Send + 'static) {
        let (newest, follow) = watch::channel(witness.metadata);
        let (open, ended) = watch::channel(());
        let witness = Arc::new(Mutex::new(witness));
        let vote_waits = Arc::<AtomicBool>::default();
        let following = follow_behind(witness.clone(), follow, ended, vote_waits.clone(), fatal);
        (WitnessHandle { witness, newest, vote_waits, _open: open }, following)
    }

    /// Schedules a witness update for metadata that is durable.
    pub(crate) fn durable(&self, metadata: &LogMetadata) {
        self.newest.send_replace(*metadata);
    }

    /// Announces a vote, which will call `write_now`. Background updates pause, so that their syncs do not delay it.
    pub(crate) fn vote_comes(&self) {
        self.vote_waits.store(true, Ordering::Relaxed);
    }

    /// Writes durable metadata to the witness and syncs it. Blocks.
    pub(crate) fn write_now(&self, metadata: &LogMetadata) -> io::Result<()> {
        let written = self.witness.lock().unwrap_or_else(PoisonError::into_inner).write(metadata);
        self.vote_waits.store(false, Ordering::Relaxed);
        written
    }
}

/// Skips the update if a vote is pending, because the vote writes newer metadata.
fn write_behind(witness: &Mutex<Witness>, vote_waits: &AtomicBool, metadata: &LogMetadata) -> io::Result<()> {
    if vote_waits.load(Ordering::Relaxed) {
        return Ok(());
    }
    witness.lock().unwrap_or_else(PoisonError::into_inner).write(metadata)
}

/// Writes the last metadata again, only to measure the disk.
fn write_again(witness: &Mutex<Witness>, vote_waits: &AtomicBool) -> io::Result<()> {
    if vote_waits.load(Ordering::Relaxed) {
        return Ok(());
    }
    let mut witness = witness.lock().unwrap_or_else(PoisonError::into_inner);
    let metadata = witness.metadata;
    witness.write_slot(&metadata)
}

/// Writes the newest metadata periodically, and once more after the writer exits.
async fn follow_behind(
    witness: Arc<Mutex<Witness>>,
    mut newest: watch::Receiver<LogMetadata>,
    mut ended: watch::Receiver<()>,
    vote_waits: Arc<AtomicBool>,
    fatal: Fatal,
) {
    let probes = witness.lock().unwrap_or_else(PoisonError::into_inner).times.probes.clone();
    let mut open = true;
    while open {
        let mut is_probe = false;
        tokio::select! {
            biased;
            changed = newest.changed() => open = changed.is_ok(),
            () = probes.notified() => is_probe = true,
        }
        if open && !is_probe {
            // Only the writer's exit ends this pause early. Waking for every durable batch would be costly under load.
            let _ = tokio::time::timeout(WRITTEN_EVERY, ended.changed()).await;
        }
        let metadata = *newest.borrow_and_update();
        if fatal.check().is_err() {
            return;
        }
        let mut written = write_behind(&witness, &vote_waits, &metadata);
        if is_probe && written.is_ok() {
            written = write_again(&witness, &vote_waits);
        }
        if let Err(error) = written {
            fatal.fail("writing the log's witness", error);
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MemberDisk;
    use tempfile::TempDir;

    fn metadata(batch: u64) -> LogMetadata {
        LogMetadata { batch, ..LogMetadata::default() }
    }

    async fn empty_directory() -> (TempDir, Arc<dyn Files>) {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let files = MemberDisk::open(dir.path()).await.expect("a new directory opens").root();
        (dir, files)
    }

    fn witnessed(files: &dyn Files) -> Result<Option<u64>, RecoveryError> {
        Ok(Witness::open(files)?.map(|witness| witness.metadata.batch))
    }

    fn damage(dir: &TempDir, change: impl FnOnce(&mut Vec<u8>)) {
        let path = dir.path().join(WITNESS_FILE);
        let mut bytes = std::fs::read(&path).expect("readable");
        change(&mut bytes);
        std::fs::write(&path, bytes).expect("written");
    }

    #[tokio::test]
    async fn latest_value_is_kept_and_older_values_are_ignored() {
        let (_dir, files) = empty_directory().await;
        assert_eq!(witnessed(&*files).expect("readable"), None);
        let mut witness = Witness::create(&*files, &metadata(0)).expect("made");
        for batch in [1, 2, 7, 5] {
            witness.write(&metadata(batch)).expect("written");
        }
        assert_eq!(witnessed(&*files).expect("readable"), Some(7));
    }

    #[tokio::test]
    async fn background_write_is_skipped_while_vote_is_pending() {
        let (_dir, files) = empty_directory().await;
        let witness = Witness::create(&*files, &metadata(0)).expect("made");
        let (handle, _following) = WitnessHandle::start(witness, Fatal::default());
        let behind = |batch| write_behind(&handle.witness, &handle.vote_waits, &metadata(batch)).expect("written");
        handle.vote_comes();
        behind(1);
        assert_eq!(witnessed(&*files).expect("readable"), Some(0));
        handle.write_now(&metadata(2)).expect("written");
        assert_eq!(witnessed(&*files).expect("readable"), Some(2));
        behind(3);
        assert_eq!(witnessed(&*files).expect("readable"), Some(3));
    }

    #[tokio::test]
    async fn one_damaged_slot_is_tolerated_and_two_are_refused() {
        let (dir, files) = empty_directory().await;
        let mut witness = Witness::create(&*files, &metadata(0)).expect("made");
        witness.write(&metadata(1)).expect("written");
        witness.write(&metadata(2)).expect("written");
        damage(&dir, |bytes| bytes[SLOT_BYTES + 9] ^= 4);
        assert_eq!(witnessed(&*files).expect("one is enough"), Some(1));
        damage(&dir, |bytes| bytes[9] ^= 4);
        assert!(matches!(witnessed(&*files), Err(RecoveryError::WitnessDamaged(_))));
    }

    #[tokio::test]
    async fn a_short_file_and_a_newer_version_are_refused() {
        let (dir, files) = empty_directory().await;
        Witness::create(&*files, &metadata(3)).expect("made");
        damage(&dir, |bytes| bytes.truncate(SLOT_BYTES));
        assert!(matches!(witnessed(&*files), Err(RecoveryError::WitnessDamaged(_))));

        Witness::create(&*files, &metadata(3)).expect("made");
        let mut newer = metadata(3).value(SLOT_KEY).split_off(4);
        newer[0] = 99;
        let newer = super::super::record::with_checksum(SLOT_KEY, &newer);
        damage(&dir, |bytes| bytes[2..2 + newer.len()].copy_from_slice(&newer));
        let refused = witnessed(&*files).expect_err("newer");
        assert!(matches!(refused, RecoveryError::Record(RecordError::Version { version: 99, .. })), "{refused}");
    }
}
