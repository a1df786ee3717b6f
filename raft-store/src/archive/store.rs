//! Reads and writes the archive of one member. Methods block, except where they say that they do no I/O.

use super::block::Block;
use super::block::Framing;
use super::block::entries_of;
use super::block::has_terms;
use super::block::nearest_key;
use super::block::widened;
use super::database::Database;
use super::database::Origin;
use super::database::locked;
use super::database::series_name;
use super::process::Process;
use super::query::Record;
use super::query::Selection;
use super::query::Series;
use super::spans::Span;
use super::spans::Spans;
use bytes::Bytes;
use sdm_proto::ids::ClusterId;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::path::PathBuf;
use std::sync::Mutex;

/// sled never shrinks, so space is freed by deleting a database. Each holds at most this part of either limit.
const PARTS: u64 = 16;

/// Bounds the time to open or verify one database, and the history that damage to it affects.
const DATABASE_BYTES_MAX: u64 = 128 << 20;

/// The most bytes of blocks in one write or one response to a peer, well below the message limit.
const BATCH_BYTES: usize = 1 << 20;

/// The archive leaves this much of the file system to the Raft log and snapshots, or a quarter of a small one.
const RESERVED_BYTES: u64 = 1 << 30;

#[derive(Clone, Debug)]
pub struct ArchiveSettings {
    /// A program that calls [`super::process_main`].
    pub program: PathBuf,
    /// How long records are kept, on the cluster clock.
    pub retention_ms: u64,
    pub bytes_max: u64,
}

/// All records of a span of log entries, in log order.
#[derive(Debug)]
pub struct Run<R> {
    pub entries: Span,
    pub records: Vec<R>,
}

/// What is known about the files. Its lock is never held during I/O.
#[derive(Debug, Default)]
pub(super) struct Catalog {
    /// By name, which orders the databases of a series by their creation.
    pub databases: BTreeMap<String, Database>,
    pub last_number: u64,
    /// For each series, the entry up to which records were deleted on purpose.
    pub expired: [u64; 2],
    pub errors: u64,
    pub write_error: Option<String>,
}

#[derive(Debug)]
pub struct Archive {
    pub(super) dir: PathBuf,
    cluster: String,
    pub(super) settings: ArchiveSettings,
    pub(super) process: Mutex<Process>,
    /// Held while files are written, verified or deleted.
    pub(super) writing: Mutex<()>,
    pub(super) catalog: Mutex<Catalog>,
}

impl Archive {
    /// Does no I/O. Call [`Archive::load`] next.
    #[must_use]
    pub fn new(data_dir: &Path, cluster: ClusterId, settings: ArchiveSettings) -> Self {
        let cluster = cluster.to_string();
        let dir = data_dir.join(super::DIRECTORY).join(&cluster);
        let process = Mutex::new(Process::new(settings.program.clone(), dir.clone()));
        Self { dir, cluster, settings, process, writing: Mutex::default(), catalog: Mutex::default() }
    }

    pub(super) fn framing(&self, series: Series) -> Framing {
        Framing::new(&self.cluster, series)
    }

    pub(super) fn databases(&self, series: Series) -> Vec<Database> {
        locked(&self.catalog).databases.values().filter(|database| database.series == series).cloned().collect()
    }

    /// The entry up to which records were deleted because of the retention or the size limit. Does no I/O.
    #[must_use]
    pub fn expired(&self, series: Series) -> u64 {
        locked(&self.catalog).expired[series as usize]
    }

    /// The entries whose records the archive has. Does no I/O.
    #[must_use]
    pub fn coverage(&self, series: Series) -> Spans {
        let catalog = locked(&self.catalog);
        let databases = catalog.databases.values().filter(|database| database.series == series);
        databases.flat_map(|database| database.coverage.iter()).collect()
    }

    /// The entries up to `last` that are neither archived nor expired. Does no I/O.
    #[must_use]
    pub fn holes(&self, series: Series, last: u64) -> Spans {
        Spans::between(self.expired(series), last).minus(&self.coverage(series))
    }

    /// Adds the matching records of the `wanted` entries to `selection`. Returns the entries that it could search.
    pub fn search<R: Record>(&self, wanted: &Spans, selection: &mut Selection<R>) -> Spans {
        let query = selection.query().clone();
        let order = |key: Option<u64>| key.map(|key| if query.newest_first { u64::MAX - key } else { key });
        let mut databases = self.databases(R::SERIES);
        databases.retain(|database| database.coverage.iter().any(|span| wanted.overlaps(span)));
        databases.sort_by_key(|database| order(nearest_key(&query, &database.bounds)));
        let mut search_in = |database: &Database| -> io::Result<()> {
            if !nearest_key(&query, &database.bounds).is_some_and(|key| selection.has_room_for(key)) {
                return Ok(());
            }
            let mut blocks: Vec<(u64, Span)> = Vec::new();
            for summary in database.summaries()? {
                let key = summary.bounds.and_then(|bounds| nearest_key(&query, &bounds));
                let entries = entries_of(&summary);
                if let Some(key) = key
                    && wanted.overlaps(entries)
                    && has_terms(&query, &summary)
                {
                    blocks.push((key, entries));
                }
            }
            blocks.sort_by_key(|(key, _)| order(Some(*key)));
            for (key, entries) in blocks {
                if !selection.has_room_for(key) {
                    break;
                }
                let records = database.read(&self.process, entries)?.records::<R>()?;
                let is_wanted = |entry: u64| wanted.contains(Span { first: entry, last: entry });
                selection.add(records.into_iter().filter(|record| is_wanted(record.facts().entry)));
            }
            Ok(())
        };
        databases.retain(|database| self.checked(database, search_in(database)).is_some());
        databases.iter().flat_map(|database| database.coverage.iter()).collect::<Spans>().intersection(wanted)
    }

    /// Returns the newest blocks with `wanted` entries, for a peer's [`Archive::import`].
    #[must_use]
    pub fn export(&self, series: Series, wanted: &Spans) -> Vec<Bytes> {
        let mut databases = self.databases(series);
        databases.retain(|database| database.coverage.iter().any(|span| wanted.overlaps(span)));
        databases.sort_by_key(|database| Reverse(database.coverage.intersection(wanted).last()));
        let export_from = |database: &Database| -> io::Result<Vec<Bytes>> {
            let mut spans: Vec<Span> = database.summaries()?.iter().map(entries_of).collect();
            spans.sort_by_key(|span| Reverse(span.last));
            let mut blocks = Vec::new();
            let mut bytes = 0;
            for entries in spans.into_iter().filter(|span| wanted.overlaps(*span)) {
                let block = database.read(&self.process, entries)?.framed;
                bytes += block.len();
                blocks.push(block);
                if bytes >= BATCH_BYTES {
                    break;
                }
            }
            Ok(blocks)
        };
        databases.iter().find_map(|database| self.checked(database, export_from(database))).unwrap_or_default()
    }

    /// Takes a database out of use if reading it failed.
    fn checked<T>(&self, database: &Database, outcome: io::Result<T>) -> Option<T> {
        let error = match outcome {
            Ok(value) => return Some(value),
            Err(error) => error,
        };
        let mut catalog = locked(&self.catalog);
        // It may have expired during the read.
        catalog.databases.get_mut(&database.name)?.suspect();
        catalog.errors += 1;
        drop(catalog);
        let dir = database.dir.display();
        tracing::warn!(event = "archive_read_failed", %dir, %error, "cannot read a database of the history archive");
        None
    }

    /// Stores records from the state. `clock_ms` is the current cluster clock.
    pub fn append<R: Record>(&self, runs: &[Run<R>], clock_ms: u64) -> io::Result<()> {
        let packed = runs.iter().map(|run| Block::pack(self.framing(R::SERIES), run.entries, &run.records, clock_ms));
        self.write(R::SERIES, Origin::State, &packed.collect::<io::Result<Vec<_>>>()?.concat())
    }

    /// Verifies and stores blocks from a peer.
    pub fn import(&self, series: Series, blocks: Vec<Bytes>) -> io::Result<()> {
        let blocks = blocks.into_iter().map(|block| Block::verify(self.framing(series), block));
        self.write(series, Origin::Peer, &blocks.collect::<io::Result<Vec<_>>>()?)
    }

    /// Whether a write could succeed. If not, the archive reports that as a failed write.
    #[must_use]
    pub fn has_space(&self) -> bool {
        self.check_space().inspect_err(|error| self.record_write(Some(error))).is_ok()
    }

    fn record_write(&self, error: Option<&io::Error>) {
        let mut catalog = locked(&self.catalog);
        catalog.errors += u64::from(error.is_some());
        let had_failed = std::mem::replace(&mut catalog.write_error, error.map(ToString::to_string)).is_some();
        drop(catalog);
        if !had_failed && let Some(error) = error {
            tracing::warn!(event = "archive_write_failed", %error, "cannot write the history archive");
        }
    }

    /// Fails if the file system has no more free space than the rest of the member needs.
    fn check_space(&self) -> io::Result<()> {
        let space = rustix::fs::statvfs(self.dir.ancestors().find(|dir| dir.exists()).unwrap_or(Path::new(".")))?;
        let free = space.f_bavail * space.f_frsize;
        let total = space.f_blocks * space.f_frsize;
        let reserved = RESERVED_BYTES.min(total / 4);
        if free >= reserved {
            return Ok(());
        }
        let free = free >> 20;
        let reserved = reserved >> 20;
        let message = format!("its file system has {free} MiB free, and {reserved} MiB are reserved for the Raft log");
        Err(io::Error::new(io::ErrorKind::StorageFull, message))
    }

    fn write(&self, series: Series, origin: Origin, mut blocks: &[Block]) -> io::Result<()> {
        let _writing = locked(&self.writing);
        while !blocks.is_empty() {
            let written = self.check_space().and_then(|()| self.write_some(series, origin, blocks));
            self.record_write(written.as_ref().err());
            blocks = &blocks[written?..];
            self.enforce_size();
        }
        Ok(())
    }

    /// Writes the first blocks to one database, and returns their number.
    fn write_some(&self, series: Series, origin: Origin, blocks: &[Block]) -> io::Result<usize> {
        let current = self.databases(series).into_iter().rfind(|database| database.takes == Some(origin));
        let mut database = match current.filter(|database| self.room_in(database, blocks) > 0) {
            Some(database) => database,
            None => self.new_database(series, origin),
        };
        let count = self.room_in(&database, blocks).max(1);
        let appended = database.append(&self.process, &blocks[..count]);
        database.bytes = database.measure();
        if appended.is_err() && database.claimed.is_empty() {
            _ = std::fs::remove_dir_all(&database.dir);
            return appended.map(|_| 0);
        }
        let mut catalog = locked(&self.catalog);
        let known = catalog.databases.entry(database.name.clone()).or_insert_with(|| database.clone());
        known.bytes = database.bytes;
        match &appended {
            Ok(summaries) => known.include(summaries),
            Err(_) => known.suspect(),
        }
        appended.map(|_| count)
    }

    /// How many of the blocks fit into a database and into one write.
    fn room_in(&self, database: &Database, blocks: &[Block]) -> usize {
        let room = (self.settings.bytes_max / PARTS).min(DATABASE_BYTES_MAX).saturating_sub(database.bytes);
        let mut bytes = 0;
        let mut bounds = database.bounds;
        let fits = |block: &&Block| {
            bytes += block.framed.len() as u64;
            bounds = widened(bounds, block.summary.bounds.unwrap_or_default());
            let period_ms = bounds.clock_ms.map_or(0, |clock| clock.last.saturating_sub(clock.first));
            bytes <= room.min(BATCH_BYTES as u64) && period_ms <= self.settings.retention_ms / PARTS
        };
        blocks.iter().take_while(fits).count()
    }

    fn new_database(&self, series: Series, origin: Origin) -> Database {
        let mut catalog = locked(&self.catalog);
        for full in catalog.databases.values_mut().filter(|database| database.series == series) {
            full.takes.take_if(|takes| *takes == origin);
        }
        catalog.last_number += 1;
        let name = format!("{}-{:06}", series_name(series), catalog.last_number);
        let verify_at = Some(std::time::Instant::now() + super::maintenance::VERIFY_EVERY);
        Database { takes: Some(origin), verify_at, ..Database::new(&self.dir, name, series, self.framing(series)) }
    }
}
