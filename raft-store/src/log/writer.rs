//! The single writer of the log. It commits all queued writes as one batch, then notifies their callers in order. After
//! its first failure, it fails all pending and later writes.
//!
//! Entries are written before the metadata that includes them, and deleted after the metadata that excludes them, so
//! even a torn batch leaves a valid log. Purged entries are deleted a few per batch, and the rest when the writer is
//! idle, so that a large purge does not delay appends.

use super::keys;
use super::metadata::LogMetadata;
use super::queue::Queued;
use super::queue::Write;
use super::record;
use super::sync_times::SyncTimes;
use super::tail::Tail;
use super::witness::WitnessHandle;
use crate::disk::Batch;
use crate::disk::LogDatabase;
use crate::fatal::Fatal;
use crate::types::LogId;
use crate::types::Vote;
use sdm_proto::failpoint;
use sdm_server::metrics::Histogram;
use sdm_server::metrics::latency_histogram;
use std::io;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::PoisonError;
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TryRecvError;
use tokio::time::Instant;

/// Maximum batch size. A larger batch would add latency without adding throughput.
const BATCH_BYTES_MAX: usize = 4 << 20;

/// Entries deleted per batch, in addition to twice the number appended. A snapshot frees tens of thousands at once, and
/// deleting them together would delay the batch.
const PURGE_ENTRIES: u64 = 128;

/// The writer's end of the log.
pub(crate) struct Writer {
    database: Arc<dyn LogDatabase>,
    queue: mpsc::Receiver<Queued>,
    tail: Arc<Mutex<Tail>>,
    fatal: Fatal,
    witness: WitnessHandle,
    /// The metadata as of the current batch.
    metadata: LogMetadata,
    /// Purged entries that may still be in the database.
    purge: std::ops::Range<u64>,
    /// The newest write that was taken from the queue.
    taken: u64,
    /// The time to write and sync each batch.
    pub(crate) syncs: Histogram,
    times: SyncTimes,
}

/// The writer's initial state.
pub(crate) struct Start {
    /// The recovered metadata.
    pub(crate) metadata: LogMetadata,
    /// Purged entries that may still be in the database.
    pub(crate) purge: std::ops::Range<u64>,
    /// Entries from this index on are beyond the metadata and are removed first.
    pub(crate) torn_from: Option<u64>,
    /// The owner to record if the log is new.
    pub(crate) owner: Option<String>,
}

impl Writer {
    pub(crate) fn new(
        database: Arc<dyn LogDatabase>,
        queue: mpsc::Receiver<Queued>,
        tail: Arc<Mutex<Tail>>,
        fatal: Fatal,
        witness: WitnessHandle,
        times: SyncTimes,
        start: &Start,
    ) -> Self {
        let purge = start.purge.clone();
        Writer {
            database,
            queue,
            tail,
            fatal,
            witness,
            metadata: start.metadata,
            purge,
            taken: 0,
            syncs: latency_histogram(),
            times,
        }
    }

    /// Runs until the log store is dropped and all queued writes are done.
    pub(crate) async fn run(mut self, start: Start) {
        // A database panic must fail the log like an error, so that callers do not wait forever.
        let guard = FailOnPanic(self.fatal.clone());
        if let Err(error) = self.prepare(start).await {
            self.fatal.fail("preparing the log", error);
        }
        while let Some(writes) = self.next().await {
            self.write(writes).await;
        }
        // The committed hint gets a sync of its own only at shutdown.
        if self.hint() > self.metadata.committed && self.fatal.check().is_ok() {
            self.write(Vec::new()).await;
        }
        drop(guard);
    }

    /// Removes entries beyond the last one in the metadata, and records the owner of a new log. From then on, missing
    /// metadata means corruption.
    async fn prepare(&mut self, start: Start) -> io::Result<()> {
        let mut batch = Batch::default();
        if let Some(from) = start.torn_from {
            tracing::warn!(from, "removing log entries that were written but never acknowledged");
            batch.delete_range(keys::entry(from), keys::ENTRIES_TO);
        }
        if batch.is_empty() && start.owner.is_none() {
            return Ok(());
        }
        self.put_marks(&mut batch);
        // Written after the metadata, so that a torn batch leaves an unowned log rather than a corrupt one.
        if let Some(owner) = &start.owner {
            batch.put(keys::OWNER, record::with_checksum(keys::OWNER, owner.as_bytes()));
        }
        self.database.commit(batch).await?;
        self.witness.durable(&self.metadata);
        Ok(())
    }

    /// Adds the metadata. It must follow the entries that it includes, and precede the deletion of those it excludes.
    fn put_marks(&mut self, batch: &mut Batch) {
        self.metadata.batch += 1;
        batch.put(keys::METADATA, self.metadata.value(keys::METADATA));
    }

    /// Returns the queued writes, up to the batch size. The result is empty if only purging remains.
    async fn next(&mut self) -> Option<Vec<Queued>> {
        let first = if self.purge.is_empty() || self.fatal.check().is_err() {
            Some(self.queue.recv().await?)
        } else {
            match self.queue.try_recv() {
                Ok(write) => Some(write),
                Err(TryRecvError::Empty) => None,
                Err(TryRecvError::Disconnected) => return None,
            }
        };
        let mut writes = Vec::from_iter(first);
        let mut bytes: usize = writes.iter().map(Queued::bytes).sum();
        // A truncation ends its batch, because its deletion follows the metadata and would remove later entries too.
        let continues_batch = |last: &Queued| !matches!(last.write, Write::Truncate { .. });
        while writes.last().is_some_and(continues_batch) && bytes < BATCH_BYTES_MAX {
            let Ok(write) = self.queue.try_recv() else { break };
            bytes += write.bytes();
            writes.push(write);
        }
        Some(writes)
    }

    async fn write(&mut self, mut writes: Vec<Queued>) {
        let result = match self.fatal.check() {
            Err(error) => Err(error),
            Ok(()) => self.commit(&mut writes).await,
        };
        match result {
            Ok(()) => {
                if let Some(newest) = writes.last() {
                    let mut tail = self.tail.lock().unwrap_or_else(PoisonError::into_inner);
                    tail.durable(newest.number);
                }
                for queued in writes {
                    queued.write.done(Ok(()));
                }
            }
            Err(error) => {
                self.fatal.fail("writing the log", error);
                for queued in writes {
                    queued.write.done(self.fatal.check());
                }
            }
        }
    }

    async fn commit(&mut self, writes: &mut [Queued]) -> io::Result<()> {
        let is_vote = |queued: &Queued| matches!(queued.write, Write::Vote { .. });
        let votes = writes.iter().any(is_vote);
        let only_votes = votes && writes.iter().all(is_vote);
        let batch = self.batch(writes);
        if only_votes && failpoint::skips("plant.vote-in-memory") {
            return Ok(());
        }
        if votes {
            self.witness.vote_comes();
            failpoint::hit("log.vote.before")?;
        }
        failpoint::hit("log.append.before")?;
        let begun = Instant::now();
        let timed = self.times.log.begin();
        self.database.commit(batch).await?;
        drop(timed);
        self.syncs.observe(begun.elapsed().as_secs_f64());
        failpoint::hit("log.append.after")?;
        if votes {
            // Always witness a vote immediately. A member that lost its vote could vote twice in one term.
            self.witness.write_now(&self.metadata)?;
            failpoint::hit("log.vote.after")?;
        }
        self.witness.durable(&self.metadata);
        Ok(())
    }

    /// The newest committed log id that may be written now.
    fn hint(&self) -> Option<LogId> {
        self.tail.lock().unwrap_or_else(PoisonError::into_inner).committed_within(self.taken)
    }

    fn batch(&mut self, writes: &mut [Queued]) -> Batch {
        self.taken = writes.last().map_or(self.taken, |newest| newest.number);
        self.metadata.committed = self.metadata.committed.max(self.hint());
        // See `LogStore::save_vote`.
        let vote = self.tail.lock().unwrap_or_else(PoisonError::into_inner).vote;
        if vote == self.metadata.vote.map(|stored| Vote { committed: true, ..stored }) {
            self.metadata.vote = vote;
        }
        let mut batch = Batch::default();
        let mut brought = 0;
        let mut truncated_from = None;
        for queued in writes.iter_mut() {
            match &mut queued.write {
                Write::Append { frames, .. } => {
                    brought += frames.len() as u64;
                    for frame in std::mem::take(frames) {
                        for (key, value) in record::chunks(frame.id.index, &frame.bytes) {
                            batch.put(key, value);
                        }
                        self.metadata.last = Some(frame.id);
                    }
                }
                Write::Vote { vote, .. } => self.metadata.vote = Some(*vote),
                Write::Truncate { after, .. } => {
                    let keep = after.map_or(0, |after| after.index + 1);
                    truncated_from = Some(keep);
                    if self.metadata.last.is_some_and(|last| last.index >= keep) {
                        self.metadata.last = *after;
                    }
                }
                Write::Purge { upto } => {
                    self.metadata.purged = Some(*upto);
                    if self.metadata.last.is_none_or(|last| last.index < upto.index) {
                        self.metadata.last = Some(*upto);
                    }
                    self.purge.end = self.purge.end.max(upto.index + 1);
                }
            }
        }
        self.put_marks(&mut batch);
        if let Some(from) = truncated_from {
            batch.delete_range(keys::entry(from), keys::ENTRIES_TO);
        }
        self.purge_some(brought, &mut batch);
        batch
    }

    /// Deletes purged entries faster than new ones are appended, so that a purge finishes under any load.
    fn purge_some(&mut self, brought: u64, batch: &mut Batch) {
        if self.purge.is_empty() {
            return;
        }
        let entries = PURGE_ENTRIES.saturating_add(2 * brought);
        let to = self.purge.end.min(self.purge.start.saturating_add(entries));
        batch.delete_range(keys::entry(self.purge.start), keys::entry(to));
        self.purge.start = to;
    }
}

impl Queued {
    fn bytes(&self) -> usize {
        match &self.write {
            Write::Append { frames, .. } => frames.iter().map(|frame| frame.bytes.len()).sum(),
            _ => 0,
        }
    }
}

/// Reports a panic of the writer as a fatal error.
struct FailOnPanic(Fatal);

impl Drop for FailOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.fail("writing the log", io::Error::other("the log writer panicked"));
        }
    }
}
