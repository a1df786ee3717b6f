//! One sled database of blocks. Its file `index` repeats the summaries of the blocks, so that a search opens only the
//! databases that can match. That file is a cache, which verification rebuilds.

use super::block::Block;
use super::block::Framing;
use super::block::coverage_of;
use super::block::damaged;
use super::block::entries_of;
use super::block::widened;
use super::process::Key;
use super::process::Process;
use super::process::Request;
use super::query::Series;
use super::spans::Span;
use super::spans::Spans;
use bytes::Bytes;
use sdm_proto::wire::internal::v1::ArchiveBounds;
use sdm_proto::wire::internal::v1::ArchiveSummary;
use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;
use std::time::Instant;

const INDEX_FILE: &str = "index";

/// Verification gives up after this many unreadable blocks, because each costs a new process.
const FAILURES_MAX: usize = 32;

pub(super) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(super) fn series_name(series: Series) -> &'static str {
    match series {
        Series::Transactions => "transactions",
        Series::Events => "events",
    }
}

/// New and fetched blocks go to separate databases, so that the blocks of one database expire together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    State,
    Peer,
}

/// What the member knows about a database.
#[derive(Clone, Debug)]
pub(super) struct Database {
    pub series: Series,
    pub framing: Framing,
    pub name: String,
    pub dir: PathBuf,
    /// The entries that can be read.
    pub coverage: Spans,
    /// The entries that it had at any time since the member started.
    pub claimed: Spans,
    pub bounds: ArchiveBounds,
    pub bytes: u64,
    /// Set while it takes new blocks.
    pub takes: Option<Origin>,
    /// The next verification. `None` means at once, because a read failed.
    pub verify_at: Option<Instant>,
    /// The verifications that failed in a row, and the last error.
    pub failed: Option<(u32, String)>,
}

impl Database {
    pub fn new(archive_dir: &Path, name: String, series: Series, framing: Framing) -> Self {
        Self {
            series,
            framing,
            dir: archive_dir.join(&name),
            name,
            coverage: Spans::default(),
            claimed: Spans::default(),
            bounds: ArchiveBounds::default(),
            bytes: 0,
            takes: None,
            verify_at: Some(Instant::now()),
            failed: None,
        }
    }

    /// Records that these blocks can be read.
    pub fn include(&mut self, summaries: &[ArchiveSummary]) {
        self.coverage = self.coverage.union(&coverage_of(summaries));
        self.claimed = self.claimed.union(&self.coverage);
        self.bounds = summaries.iter().filter_map(|summary| summary.bounds).fold(self.bounds, widened);
    }

    /// Whether it would have some of these entries if it were intact. Without its index, it could have had any.
    pub fn may_fill(&self, holes: &Spans) -> bool {
        holes.iter().any(|hole| self.claimed.is_empty() || self.claimed.overlaps(hole))
    }

    /// Stops all use until the next verification.
    pub fn suspect(&mut self) {
        self.coverage = Spans::default();
        self.takes = None;
        self.verify_at = None;
    }

    /// The summaries up to the first damage in the index file, and whether that is the whole file.
    pub fn read_index(&self) -> (Vec<ArchiveSummary>, bool) {
        let Ok(mut bytes) = std::fs::read(self.dir.join(INDEX_FILE)).map(Bytes::from) else {
            return (Vec::new(), false);
        };
        let summaries = std::iter::from_fn(|| self.framing.take::<ArchiveSummary>(&mut bytes).ok()).collect();
        (summaries, bytes.is_empty())
    }

    /// The summaries of all readable blocks.
    pub fn summaries(&self) -> io::Result<Vec<ArchiveSummary>> {
        let (mut summaries, _) = self.read_index();
        summaries.retain(|summary| self.coverage.contains(entries_of(summary)));
        if coverage_of(&summaries) == self.coverage { Ok(summaries) } else { Err(damaged("the index is incomplete")) }
    }

    pub fn read(&self, process: &Mutex<Process>, entries: Span) -> io::Result<Block> {
        let (_, mut values) = locked(process).call(&self.name, &Request::Get(key_of(entries)), &[])?;
        let block = Block::verify(self.framing, values.pop().unwrap_or_default())?;
        if entries_of(&block.summary) == entries { Ok(block) } else { Err(damaged("a block has the wrong key")) }
    }

    /// Stores blocks, and returns their summaries.
    pub fn append(&self, process: &Mutex<Process>, blocks: &[Block]) -> io::Result<Vec<ArchiveSummary>> {
        let summaries: Vec<ArchiveSummary> = blocks.iter().map(|block| block.summary.clone()).collect();
        let keys = summaries.iter().map(|summary| key_of(entries_of(summary))).collect();
        let values: Vec<Bytes> = blocks.iter().map(|block| block.framed.clone()).collect();
        if self.claimed.is_empty() {
            std::fs::create_dir_all(&self.dir)?;
            for parent in self.dir.ancestors().skip(1).take(3).filter(|parent| parent.is_dir()) {
                File::open(parent)?.sync_all()?;
            }
        }
        locked(process).call(&self.name, &Request::Put(keys), &values)?;
        let mut index = File::options().create(true).append(true).open(self.dir.join(INDEX_FILE))?;
        index.write_all(&self.index_bytes(&summaries))?;
        Ok(summaries)
    }

    /// Reads every block, and corrects the index file. Returns the intact blocks and the last error.
    pub fn verify(&self, process: &Mutex<Process>) -> (Vec<ArchiveSummary>, Option<io::Error>) {
        let (indexed, is_whole) = self.read_index();
        let listed = locked(process).call(&self.name, &Request::Keys, &[]);
        let (keys, mut errors): (BTreeSet<Key>, _) = match listed {
            Ok((keys, _)) => (keys.into_iter().collect(), Vec::new()),
            // The blocks beside the damage may still be readable.
            Err(error) => (indexed.iter().map(|summary| key_of(entries_of(summary))).collect(), vec![error]),
        };
        let mut intact = Vec::new();
        for (first, last) in keys {
            if errors.len() >= FAILURES_MAX || errors.iter().any(|error| error.kind() == io::ErrorKind::TimedOut) {
                break;
            }
            match self.read(process, Span { first, last }) {
                // The copy does not keep the whole block in memory.
                Ok(block) => intact.extend(self.framing.take(&mut self.framing.frame(&block.summary).into()).ok()),
                Err(error) => errors.push(error),
            }
        }
        // After an error the index also keeps the unreadable blocks, because the error may pass.
        let readable = coverage_of(&intact);
        let known = coverage_of(&indexed);
        if !is_whole || (readable != known && (errors.is_empty() || !readable.minus(&known).is_empty())) {
            let unreadable =
                indexed.into_iter().filter(|old| !errors.is_empty() && !readable.contains(entries_of(old)));
            let all: Vec<ArchiveSummary> = intact.iter().cloned().chain(unreadable).collect();
            if let Err(error) = self.replace_index(&all) {
                return (Vec::new(), Some(error));
            }
        }
        (intact, errors.pop())
    }

    fn index_bytes(&self, summaries: &[ArchiveSummary]) -> Vec<u8> {
        summaries.iter().map(|summary| self.framing.frame(summary)).collect::<Vec<_>>().concat()
    }

    fn replace_index(&self, summaries: &[ArchiveSummary]) -> io::Result<()> {
        let new = self.dir.join(INDEX_FILE).with_extension("new");
        std::fs::write(&new, self.index_bytes(summaries))?;
        std::fs::rename(new, self.dir.join(INDEX_FILE))
    }

    /// The space that its files take.
    pub fn measure(&self) -> u64 {
        let files = [self.dir.clone(), self.dir.join("blobs")].into_iter().flat_map(std::fs::read_dir).flatten();
        files.flatten().filter_map(|file| file.metadata().ok()).map(|file| file.blocks() * 512).sum()
    }
}

fn key_of(entries: Span) -> Key {
    (entries.first, entries.last)
}
