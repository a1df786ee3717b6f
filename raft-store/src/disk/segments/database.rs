//! The segment database: commits batches, serves reads, and creates and removes segments.

use super::index::Index;
use super::index::Key;
use super::index::Place;
use super::record::Head;
use super::record::RECORD_FRONT;
use super::record::VERSION;
use super::record::put_record;
use super::segment;
use crate::disk::Batch;
use crate::disk::LogDatabase;
use crate::disk::Visit;
use crate::disk::durable::sync_data;
use crate::disk::real::DataDirLock;
use crate::disk::real_files::drop_cached;
use crate::disk::real_files::sync_directory;
use crate::fatal::OLD_BUILD;
use futures_util::future::BoxFuture;
use sdm_proto::failpoint;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Bound;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;

/// Size at which a new segment starts. Space is reclaimed one segment at a time; a new segment costs three syncs.
const SEGMENT_BYTES: u64 = 4 << 20;

/// Maximum number of pairs that are copied forward so that old segments can be removed. They are the log's own records
/// and the last entries of mostly purged segments, each at most a few KiB.
const CARRIED_PAIRS: usize = 64;

/// Pairs that a scan looks up at once, and bytes that it reads at once.
const SCAN_PAIRS: usize = 512;
const SCAN_BYTES: usize = 128 << 10;

/// Size of the buffer that is reused between commits. A larger batch grows it temporarily.
const BUFFER_BYTES: usize = 256 << 10;

/// Segments in a directory, with one writer.
#[derive(Debug)]
pub(in crate::disk) struct SegmentDatabase {
    dir: PathBuf,
    /// Size at which a segment is full.
    segment_bytes: u64,
    /// Maximum number of pairs that are copied into a new segment.
    carried_pairs: usize,
    shared: Mutex<Shared>,
    writer: Mutex<Writer>,
    // Declared after the files, so that they are closed before the directory is unlocked.
    _lock: Arc<DataDirLock>,
}

/// State shared with readers.
#[derive(Debug)]
struct Shared {
    index: Index,
    files: BTreeMap<u64, Arc<File>>,
}

/// The end of the newest segment.
#[derive(Debug)]
struct Writer {
    file: Arc<File>,
    number: u64,
    end: u64,
    /// The file's length, including the zeros after `end`.
    room: u64,
    /// Number of the next record.
    record: u64,
    buffer: Vec<u8>,
    /// Set after a failed commit, which leaves the end of the file unknown.
    failed: bool,
}

impl Writer {
    fn at_end_of(number: u64, segment: segment::OpenSegment) -> Self {
        let segment::OpenSegment { file, end, room, next_record } = segment;
        let file = Arc::new(file);
        let buffer = Vec::new();
        Writer { file, number, end, room, record: next_record, buffer, failed: false }
    }
}

impl SegmentDatabase {
    /// Opens or creates the database. Blocks.
    pub(in crate::disk) fn open(dir: &Path, lock: Arc<DataDirLock>) -> io::Result<Self> {
        refuse_sled(dir)?;
        let numbers = segment::list(dir)?;
        for number in &numbers {
            drop_cached(&segment::path(dir, *number))?;
        }
        let Some(newest) = numbers.last().copied() else {
            return Self::create(dir, lock);
        };
        let oldest = segment::read_head(dir, newest)?.oldest;
        for number in numbers.iter().filter(|number| **number < oldest) {
            std::fs::remove_file(segment::path(dir, *number))?;
        }
        let needed: Vec<u64> = numbers.into_iter().filter(|number| *number >= oldest).collect();
        if let Some((expected, _)) = (oldest..).zip(&needed).find(|(expected, found)| expected != *found) {
            return Err(segment::missing(expected));
        }
        let mut index = Index::new(oldest);
        let mut files = BTreeMap::new();
        let mut last = None;
        let mut follows = None;
        for number in needed {
            let whole = segment::read(dir, number, follows, number == newest, &mut index)?;
            follows = Some(whole.next_record);
            let writer = Writer::at_end_of(number, whole);
            files.insert(number, writer.file.clone());
            last = Some(writer);
        }
        sync_directory(dir)?;
        match last {
            Some(last) => Ok(Self::new(dir, lock, index, files, last)),
            None => Err(segment::missing(newest)),
        }
    }

    fn create(dir: &Path, lock: Arc<DataDirLock>) -> io::Result<Self> {
        let head = Head { number: 1, oldest: 1, first_record: 1, made_bytes: 0, version: VERSION };
        let writer = Writer::at_end_of(1, segment::create(dir, head, &Batch::default())?);
        let files = BTreeMap::from([(1, writer.file.clone())]);
        Ok(Self::new(dir, lock, Index::new(1), files, writer))
    }

    fn new(dir: &Path, lock: Arc<DataDirLock>, index: Index, files: BTreeMap<u64, Arc<File>>, writer: Writer) -> Self {
        SegmentDatabase {
            dir: dir.to_owned(),
            segment_bytes: SEGMENT_BYTES,
            carried_pairs: CARRIED_PAIRS,
            shared: Mutex::new(Shared { index, files }),
            writer: Mutex::new(writer),
            _lock: lock,
        }
    }

    fn shared(&self) -> MutexGuard<'_, Shared> {
        self.shared.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self, batch: &Batch) -> io::Result<()> {
        if batch.is_empty() {
            return Ok(());
        }
        let mut writer = self.writer.lock().unwrap_or_else(PoisonError::into_inner);
        if std::mem::replace(&mut writer.failed, true) {
            return Err(io::Error::other("an earlier write to the log failed"));
        }
        if writer.end >= self.segment_bytes {
            self.begin_segment(&mut writer)?;
        }
        failpoint::hit("log.write.before")?;
        let mut buffer = std::mem::take(&mut writer.buffer);
        buffer.clear();
        put_record(&mut buffer, writer.number, writer.record, batch)?;
        let length = buffer.len();
        let end = writer.end + length as u64;
        if end > writer.room {
            segment::add_room(&mut buffer);
            writer.room = writer.end + buffer.len() as u64;
        }
        writer.file.write_all_at(&buffer, writer.end)?;
        failpoint::hit("log.write.after")?;
        sync(&writer.file)?;
        let changes = buffer.get(RECORD_FRONT..length).unwrap_or_default();
        let taken = self.shared().index.take(writer.number, writer.end + RECORD_FRONT as u64, changes);
        taken.map_err(|_| io::Error::new(io::ErrorKind::InvalidInput, "a key is too long for the log"))?;
        writer.end = end;
        writer.record += 1;
        buffer.shrink_to(BUFFER_BYTES);
        writer.buffer = buffer;
        writer.failed = false;
        Ok(())
    }

    /// Starts a new segment and removes the segments without live pairs.
    fn begin_segment(&self, writer: &mut Writer) -> io::Result<()> {
        let (oldest, pairs) = self.shared().index.carried(self.carried_pairs);
        let mut carried = Batch::default();
        let mut window = Window::default();
        for (key, segment, place) in &pairs {
            let file = self.shared().files.get(segment).cloned().ok_or_else(|| segment::missing(*segment))?;
            carried.put(key.bytes(), window.read(*segment, &file, place)?);
        }
        let number = writer.number + 1;
        let oldest = oldest.unwrap_or(number);
        let first_record = writer.record;
        let head = Head { number, oldest, first_record, made_bytes: 0, version: VERSION };
        failpoint::hit("log.segment.before")?;
        let begun = Writer::at_end_of(number, segment::create(&self.dir, head, &carried)?);
        failpoint::hit("log.segment.after")?;
        let file = begun.file.clone();
        *writer = Writer { buffer: std::mem::take(&mut writer.buffer), failed: true, ..begun };
        let mut record = Vec::new();
        if !carried.is_empty() {
            put_record(&mut record, number, head.first_record, &carried)?;
        }
        let at = writer.end - record.len() as u64 + RECORD_FRONT as u64;
        let removed = {
            // Update under one lock, so that a concurrent reader finds every pair in an existing file.
            let shared = &mut *self.shared();
            shared.files.insert(number, file);
            if let Some(changes) = record.get(RECORD_FRONT..) {
                let taken = shared.index.take(number, at, changes);
                taken.map_err(|_| {
                    io::Error::new(io::ErrorKind::InvalidData, "cannot carry a pair into the new segment")
                })?;
            }
            let needed = shared.files.split_off(&head.oldest);
            std::mem::replace(&mut shared.files, needed)
        };
        for number in removed.into_keys() {
            std::fs::remove_file(segment::path(&self.dir, number))?;
        }
        Ok(())
    }
}

fn sync(file: &File) -> io::Result<()> {
    failpoint::hit("log.fdatasync.before")?;
    if !failpoint::skips("log.fdatasync") {
        sync_data(file)?;
    }
    failpoint::hit("log.fdatasync.after")
}

/// Development builds stored the log in sled. Such a directory must not be mistaken for an empty log.
fn refuse_sled(dir: &Path) -> io::Result<()> {
    if dir.join("db").exists() && dir.join("conf").exists() {
        return Err(io::Error::new(io::ErrorKind::Unsupported, format!("it is a sled database, {OLD_BUILD}")));
    }
    Ok(())
}

/// Bytes of one segment that were read ahead.
#[derive(Default)]
struct Window {
    segment: u64,
    start: u64,
    bytes: Vec<u8>,
}

impl Window {
    /// Reads a value and reads ahead, because the next value usually follows it.
    fn read(&mut self, segment: u64, file: &File, place: &Place) -> io::Result<&[u8]> {
        let offset = u64::from(place.offset);
        let length = place.length as usize;
        let end = offset + u64::from(place.length);
        if segment != self.segment || offset < self.start || end > self.start + self.bytes.len() as u64 {
            self.segment = segment;
            self.start = offset;
            self.bytes.resize(length.max(SCAN_BYTES), 0);
            let mut filled = 0;
            while filled < length {
                let rest = self.bytes.get_mut(filled..).unwrap_or_default();
                match file.read_at(rest, offset + filled as u64) {
                    Ok(0) => return Err(io::Error::new(io::ErrorKind::InvalidData, "a segment is truncated")),
                    Ok(read) => filled += read,
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                    Err(error) => return Err(error),
                }
            }
            self.bytes.truncate(filled);
        }
        let from = usize::try_from(offset - self.start).unwrap_or(usize::MAX);
        Ok(self.bytes.get(from..from + length).unwrap_or_default())
    }
}

impl LogDatabase for SegmentDatabase {
    fn commit(&self, batch: Batch) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move { self.write(&batch) })
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visit<'_>) -> io::Result<()> {
        let too_long = || io::Error::new(io::ErrorKind::InvalidInput, "a key is too long for the log");
        let mut from = Bound::Included(Key::new(from).ok_or_else(too_long)?);
        let to = Key::new(to).ok_or_else(too_long)?;
        let mut window = Window::default();
        loop {
            let pairs: Vec<_> = {
                let shared = self.shared();
                let found = shared.index.range(from, to, SCAN_PAIRS);
                let with_file = |(key, segment, place)| {
                    let file = shared.files.get(&segment).cloned().ok_or_else(|| segment::missing(segment))?;
                    Ok((key, segment, place, file))
                };
                found.into_iter().map(with_file).collect::<io::Result<_>>()?
            };
            let Some((last, ..)) = pairs.last() else { return Ok(()) };
            from = Bound::Excluded(*last);
            for (key, segment, place, file) in &pairs {
                if visit(key.bytes(), window.read(*segment, file, place)?).is_break() {
                    return Ok(());
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::member_disk::Closed;
    use crate::disk::real::lock_for_test;
    use std::ops::ControlFlow;

    type Pairs = BTreeMap<Vec<u8>, Vec<u8>>;

    fn open(dir: &Path) -> io::Result<SegmentDatabase> {
        let (guard, _) = Closed::pair();
        let lock = lock_for_test(dir, guard);
        let log = dir.join("log");
        std::fs::create_dir_all(&log)?;
        let mut database = SegmentDatabase::open(&log, Arc::new(lock))?;
        (database.segment_bytes, database.carried_pairs) = (2_000, 3);
        Ok(database)
    }

    fn entry(index: u64) -> Vec<u8> {
        [b"l".as_slice(), &index.to_be_bytes()].concat()
    }

    fn all(database: &SegmentDatabase) -> Pairs {
        let mut pairs = Pairs::new();
        let show = &mut |key: &[u8], value: &[u8]| {
            pairs.insert(key.to_vec(), value.to_vec());
            ControlFlow::Continue(())
        };
        database.scan(b"", &[0xff; 4], show).expect("readable");
        pairs
    }

    /// Simulates log activity: appends, metadata updates and incremental purges.
    fn grow(database: &SegmentDatabase, from: u64, to: u64, expected: &mut Pairs) {
        for index in from..to {
            let mut batch = Batch::default();
            let purged = index.saturating_sub(40) / 10 * 10;
            batch.delete_range(entry(0), entry(purged));
            expected.retain(|key, _| *key >= entry(purged));
            for (key, value) in
                [(entry(index), vec![7; 100 + index as usize % 50]), (b"mm".to_vec(), vec![index as u8; 60])]
            {
                batch.put(key.clone(), value.clone());
                expected.insert(key, value);
            }
            database.write(&batch).expect("written");
        }
    }

    fn segments(dir: &Path) -> Vec<u64> {
        segment::list(&dir.join("log")).expect("listed")
    }

    #[test]
    fn purge_removes_segments_and_keeps_live_pairs_across_restarts() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut expected = Pairs::from([(b"mo".to_vec(), b"owner".to_vec())]);
        let mut first = Batch::default();
        first.put(b"mo".as_slice(), b"owner".as_slice());
        open(dir.path()).expect("opens").write(&first).expect("written");
        for round in 0..20 {
            let database = open(dir.path()).expect("opens again");
            assert_eq!(all(&database), expected, "round {round}");
            grow(&database, round * 50, round * 50 + 50, &mut expected);
            assert_eq!(all(&database), expected, "round {round}");
        }
        let left = segments(dir.path());
        assert!(left.len() < 10 && left.first() > Some(&50), "{left:?}");
    }

    #[test]
    fn concurrent_reader_finds_every_pair_during_segment_rotation() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let database = open(dir.path()).expect("opens");
        let mut first = Batch::default();
        first.put(b"mo".as_slice(), b"owner".as_slice());
        database.write(&first).expect("written");
        let over = std::sync::atomic::AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while !over.load(std::sync::atomic::Ordering::Relaxed) {
                    assert_eq!(all(&database).get(b"mo".as_slice()), Some(&b"owner".to_vec()));
                }
            });
            grow(&database, 0, 3_000, &mut Pairs::new());
            over.store(true, std::sync::atomic::Ordering::Relaxed);
        });
    }

    #[test]
    fn torn_record_is_removed_and_log_continues() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut expected = Pairs::new();
        grow(&open(dir.path()).expect("opens"), 0, 30, &mut expected);
        let newest = segment::path(&dir.path().join("log"), *segments(dir.path()).last().expect("one"));
        let mut whole = std::fs::read(&newest).expect("readable");
        // Strip the preallocated zeros. The last record ends in a non-zero byte.
        whole.truncate(whole.iter().rposition(|byte| *byte != 0).expect("a record") + 1);
        for torn in [vec![0; 5_000], vec![3; 9], whole[HEAD_TO..HEAD_TO + 20].to_vec()] {
            std::fs::write(&newest, [whole.clone(), torn].concat()).expect("written");
            assert_eq!(all(&open(dir.path()).expect("opens")), expected);
            let kept = std::fs::read(&newest).expect("readable");
            assert!(kept.starts_with(&whole) && kept[whole.len()..].iter().all(|byte| *byte == 0));
        }
        grow(&open(dir.path()).expect("opens"), 30, 60, &mut expected);
        assert_eq!(all(&open(dir.path()).expect("opens")), expected);
    }

    const HEAD_TO: usize = super::super::record::HEAD_BYTES;

    #[test]
    fn a_segment_of_a_development_build_is_refused_and_left_unchanged() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        grow(&open(dir.path()).expect("opens"), 0, 3, &mut Pairs::new());
        let path = segment::path(&dir.path().join("log"), 1);
        let mut bytes = std::fs::read(&path).expect("readable");
        let head = Head { version: 1, ..Head::read(&bytes).expect("a head") };
        bytes.splice(..HEAD_TO, head.bytes());
        std::fs::write(&path, &bytes).expect("written");
        let Err(refused) = open(dir.path()) else { panic!("version 1 was opened") };
        assert!(refused.to_string().contains(&format!("format 1, {OLD_BUILD}")), "{refused}");
        assert_eq!(std::fs::read(&path).expect("readable"), bytes);
    }

    #[test]
    fn mid_log_damage_and_missing_segments_are_refused() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut expected = Pairs::new();
        grow(&open(dir.path()).expect("opens"), 0, 100, &mut expected);
        let numbers = segments(dir.path());
        assert!(numbers.len() > 2);
        for (at, number) in numbers.iter().enumerate() {
            let path = segment::path(&dir.path().join("log"), *number);
            let whole = std::fs::read(&path).expect("readable");
            let mut damaged = whole.clone();
            damaged[HEAD_TO + 20] ^= 1;
            std::fs::write(&path, damaged).expect("written");
            match open(dir.path()).map(drop) {
                Err(error) => {
                    let refused = error.to_string();
                    assert!(refused.contains(&format!("{number:010} is damaged at byte {HEAD_TO}")), "{refused}");
                }
                // Only the last record may be torn, and the newest segment may have just one.
                Ok(()) => assert_eq!(at + 1, numbers.len()),
            }
            std::fs::remove_file(&path).expect("removed");
            let opened = open(dir.path());
            // Losing the newest segment only rolls the log back, which the witness detects.
            assert!(at + 1 == numbers.len() || opened.is_err(), "{number}");
            std::fs::write(&path, whole).expect("written");
        }
        assert_eq!(all(&open(dir.path()).expect("opens")), expected);
    }

    #[test]
    fn failed_write_blocks_later_writes() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let database = open(dir.path()).expect("opens");
        let mut batch = Batch::default();
        batch.put(vec![1; 40], vec![2]);
        assert!(database.write(&batch).is_err(), "its key is too long");
        grow_fails(&database);
    }

    fn grow_fails(database: &SegmentDatabase) {
        let mut batch = Batch::default();
        batch.put(b"mm".as_slice(), vec![2]);
        assert!(database.write(&batch).expect_err("no more").to_string().contains("earlier write"));
    }
}
