//! Names, creates and reads one segment file.

use super::index::Index;
use super::record::HEAD_BYTES;
use super::record::Head;
use super::record::Unreadable;
use super::record::VERSION;
use super::record::has_later_record;
use super::record::put_record;
use super::record::read_record;
use crate::disk::Batch;
use crate::disk::durable::sync_all;
use crate::disk::real_files::sync_directory;
use crate::fatal::OLD_BUILD;
use std::fs::File;
use std::fs::OpenOptions;
use std::io;
use std::io::Read;
use std::io::Write;
use std::path::Path;
use std::path::PathBuf;

/// File name prefix, followed by the segment number.
const PREFIX: &str = "segment-";

/// File name of a segment while it is being created.
const TEMPORARY: &str = "segment.tmp";

fn name(number: u64) -> String {
    format!("{PREFIX}{number:010}")
}

pub(super) fn path(dir: &Path, number: u64) -> PathBuf {
    dir.join(name(number))
}

/// Returns all segment numbers in order. Removes an unfinished segment, which contains only copies.
pub(super) fn list(dir: &Path) -> io::Result<Vec<u64>> {
    let mut numbers = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if name == TEMPORARY {
            std::fs::remove_file(dir.join(TEMPORARY))?;
        }
        let number = name.strip_prefix(PREFIX).map(str::parse);
        if let Some(Ok(number)) = number {
            numbers.push(number);
        }
    }
    numbers.sort_unstable();
    Ok(numbers)
}

fn damaged(number: u64, at: usize) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{} is damaged at byte {at}", name(number)))
}

fn unreadable(number: u64, at: usize, why: &Unreadable) -> io::Error {
    match why {
        Unreadable::Damaged => damaged(number, at),
        Unreadable::Version(version) => {
            let origin = if *version < VERSION { OLD_BUILD } else { "which a newer version of sdm wrote" };
            io::Error::new(io::ErrorKind::Unsupported, format!("{} has format {version}, {origin}", name(number)))
        }
    }
}

pub(super) fn missing(number: u64) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{} is missing", name(number)))
}

/// Zeros that are allocated ahead of the records. Extending a file makes the sync write its length and the journal too,
/// so this is done once for many records.
const ROOM_BYTES: usize = 256 << 10;

/// Appends the preallocated zeros to a write buffer.
pub(super) fn add_room(bytes: &mut Vec<u8>) {
    // `resize` would write one byte at a time in a debug build.
    bytes.extend_from_slice(&vec![0; ROOM_BYTES]);
}

/// Creates a segment that starts with `carried`, and sets `made_bytes`. It is renamed only once it is durable.
pub(super) fn create(dir: &Path, head: Head, carried: &Batch) -> io::Result<OpenSegment> {
    let mut record = Vec::new();
    if !carried.is_empty() {
        put_record(&mut record, head.number, head.first_record, carried)?;
    }
    let end = (HEAD_BYTES + record.len()) as u64;
    let mut bytes = Head { made_bytes: end, ..head }.bytes();
    bytes.extend_from_slice(&record);
    add_room(&mut bytes);
    let temporary = dir.join(TEMPORARY);
    let options = OpenOptions::new().read(true).write(true).create(true).truncate(true).to_owned();
    let mut file = options.open(&temporary)?;
    file.write_all(&bytes)?;
    sync_all(&file)?;
    std::fs::rename(&temporary, path(dir, head.number))?;
    sync_directory(dir)?;
    let next_record = head.first_record + u64::from(!carried.is_empty());
    Ok(OpenSegment { file, end, room: bytes.len() as u64, next_record })
}

pub(super) fn read_head(dir: &Path, number: u64) -> io::Result<Head> {
    let mut bytes = Vec::with_capacity(HEAD_BYTES);
    File::open(path(dir, number))?.take(HEAD_BYTES as u64).read_to_end(&mut bytes)?;
    let head = Head::read(&bytes).map_err(|why| unreadable(number, 0, &why))?;
    if head.number == number && head.oldest <= number { Ok(head) } else { Err(damaged(number, 0)) }
}

/// A segment that is open for writing.
pub(super) struct OpenSegment {
    pub(super) file: File,
    /// Offset of the next record.
    pub(super) end: u64,
    /// File length.
    pub(super) room: u64,
    pub(super) next_record: u64,
}

/// Reads a segment into the index. `follows` is the expected number of its first record, if known. Only the newest
/// segment may end in a torn record, which is truncated.
pub(super) fn read(
    dir: &Path,
    number: u64,
    follows: Option<u64>,
    newest: bool,
    index: &mut Index,
) -> io::Result<OpenSegment> {
    let head = read_head(dir, number)?;
    if follows.is_some_and(|follows| follows != head.first_record) {
        // The previous segment is truncated, or this one is stale.
        return Err(damaged(number, 0));
    }
    let mut file = OpenOptions::new().read(true).write(true).open(path(dir, number))?;
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    if (bytes.len() as u64) < head.made_bytes {
        return Err(damaged(number, bytes.len()));
    }
    let mut at = HEAD_BYTES;
    let mut record = head.first_record;
    let mut room = bytes.len() as u64;
    while let Some(rest) = bytes.get(at..).filter(|rest| !rest.is_empty()) {
        let Some(changes) = read_record(rest, number, record) else {
            let durable = (at as u64) < head.made_bytes;
            // A lost record is detected by the next segment's first record number, or by the witness.
            if !durable && rest.iter().all(|byte| *byte == 0) {
                break;
            }
            if !newest || durable || has_later_record(rest, number, record) {
                return Err(damaged(number, at));
            }
            tracing::warn!(
                segment = number,
                at,
                bytes = rest.len(),
                "removing an incomplete record at the end of the log"
            );
            room = at as u64;
            file.set_len(room)?;
            sync_all(&file)?;
            break;
        };
        let start = at + changes.start;
        let changes = rest.get(changes).unwrap_or_default();
        index.take(number, start as u64, changes).map_err(|why| unreadable(number, at, &why))?;
        at = start + changes.len();
        record += 1;
    }
    Ok(OpenSegment { file, end: at as u64, room, next_record: record })
}
