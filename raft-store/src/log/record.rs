//! The format of log records. Every value starts with a CRC-32C over its key and body, which detects both corrupt and
//! misplaced records. Numbers are little-endian, and the layout is independent of openraft.
//!
//! ```text
//! value := crc32c(key, body) u32 · body
//! chunk := chunks u16 · bytes           an entry's frame, cut into chunks of PIECE_BYTES
//! frame := version u8 · kind u8 · crc32c(index, kind, rest) u32 · rest
//! rest  := term u64 · node u64 · term u64 and node u64 of the entry before · payload
//! ```
//!
//! Each entry names its predecessor's leader. An index and a leader identify one entry, so a stale record from before a
//! truncation breaks the chain. The frame checksum likewise detects a stale chunk within an entry.

use super::keys;
use crate::encoding::decode_membership;
use crate::encoding::encode_membership;
use crate::encoding::get_u64;
use crate::entry::EncodedEntry;
use crate::fatal::OLD_BUILD;
use crate::types::LeaderId;
use crate::types::LogEntry;
use crate::types::LogId;
use crate::types::Payload;
use sdm_state::encoding::envelope;
use sdm_state::encoding::envelope::EnvelopeError;
use std::borrow::Cow;
use std::cmp::Ordering;
use std::io;

/// Largest encoded entry. Commands are refused at 256 KiB before they are proposed; the rest is
/// room for a membership of many members and for what a later version adds.
pub const ENTRY_BYTES_MAX: usize = 512 << 10;

/// Bytes of a frame in one piece. Most entries are one.
const CHUNK_BYTES: usize = 3 << 10;

const VERSION: u8 = 2;
/// Bytes of a frame before its payload.
const FRAME_FRONT: usize = 6 + 4 * 8;

const BLANK: u8 = 0;
const NORMAL: u8 = 1;
const MEMBERSHIP: u8 = 2;

/// Why a log record cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    #[error("the checksum of log record {0} is wrong")]
    Checksum(String),
    #[error("log record {0} is malformed")]
    Malformed(String),
    /// A newer version of sdm wrote it.
    #[error("log record {record} has version {version}, which this version of sdm cannot read")]
    Version { record: String, version: u8 },
    #[error("log record {record} has version {version}, {OLD_BUILD}")]
    Older { record: String, version: u8 },
    #[error("the command in log entry {index} cannot be read: {source}")]
    Command { index: u64, source: EnvelopeError },
    /// The entry's predecessor differs from the one that it was written after.
    #[error("log entry {index} must follow an entry of leader {expected}, but follows one of leader {found}")]
    Chain {
        index: u64,
        /// The leader of the recorded predecessor.
        expected: String,
        /// The leader of the actual predecessor.
        found: String,
    },
    #[error("log entry {0} is missing or incomplete")]
    Missing(u64),
}

impl RecordError {
    /// Whether the record is intact but from an unsupported development build.
    pub(crate) fn is_older(&self) -> bool {
        matches!(self, RecordError::Older { .. } | RecordError::Command { source: EnvelopeError::Older { .. }, .. })
    }

    /// Whether the record is intact but from a newer version of sdm.
    pub(crate) fn is_newer(&self) -> bool {
        match self {
            RecordError::Version { .. } => true,
            RecordError::Command { source, .. } => source.is_newer(),
            _ => false,
        }
    }
}

impl From<RecordError> for io::Error {
    fn from(error: RecordError) -> Self {
        let kind = if error.is_newer() { io::ErrorKind::Unsupported } else { io::ErrorKind::InvalidData };
        io::Error::new(kind, error)
    }
}

pub(super) fn named(key: &[u8]) -> String {
    match keys::parse(key) {
        Some((index, chunk)) => format!("{index}/{chunk}"),
        None => String::from_utf8_lossy(key).into_owned(),
    }
}

fn checksum(key: &[u8], body: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(key), body)
}

/// Prefixes a body with its checksum, which also covers the key.
pub(crate) fn with_checksum(key: &[u8], body: &[u8]) -> Vec<u8> {
    parts_with_checksum(key, [body, &[]])
}

/// Like `with_checksum`, for a body in two parts.
fn parts_with_checksum(key: &[u8], parts: [&[u8]; 2]) -> Vec<u8> {
    let mut value = Vec::with_capacity(4 + parts.iter().map(|part| part.len()).sum::<usize>());
    value.extend_from_slice(&[0; 4]);
    for part in parts {
        value.extend_from_slice(part);
    }
    if let Some((sum, body)) = value.split_first_chunk_mut::<4>() {
        *sum = checksum(key, body).to_le_bytes();
    }
    value
}

/// Verifies the checksum of a value and returns its body.
pub(crate) fn verified_body<'a>(key: &[u8], value: &'a [u8]) -> Result<&'a [u8], RecordError> {
    let (sum, body) = value.split_first_chunk::<4>().ok_or_else(|| RecordError::Malformed(named(key)))?;
    if u32::from_le_bytes(*sum) != checksum(key, body) {
        return Err(RecordError::Checksum(named(key)));
    }
    Ok(body)
}

/// Encodes the frame of an entry that follows `before`. Fails with `InvalidInput` above `ENTRY_BYTES_MAX`.
pub(crate) fn encode_entry(entry: &LogEntry, before: Option<&LogId>) -> io::Result<Vec<u8>> {
    let (kind, payload): (u8, Cow<'_, [u8]>) = match &entry.payload {
        Payload::Blank => (BLANK, Cow::default()),
        Payload::Normal(command) => (NORMAL, command.bytes().into()),
        Payload::Membership(membership) => (MEMBERSHIP, encode_membership(membership)?.into()),
    };
    let mut frame = Vec::with_capacity(FRAME_FRONT + payload.len());
    frame.extend_from_slice(&[VERSION, kind, 0, 0, 0, 0]);
    for leader in [entry.log_id.leader_id, leader_of(before)] {
        frame.extend_from_slice(&leader.term.to_le_bytes());
        frame.extend_from_slice(&leader.node_id.to_le_bytes());
    }
    frame.extend_from_slice(&payload);
    if let Some((front, rest)) = frame.split_first_chunk_mut::<6>() {
        let [_, _, sum @ ..] = front;
        *sum = frame_checksum(entry.log_id.index, kind, rest).to_le_bytes();
    }
    if frame.len() > ENTRY_BYTES_MAX {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            format!(
                "log entry {} has {} bytes, which exceeds the limit of {ENTRY_BYTES_MAX}; it should have \
                     been refused before it was proposed",
                entry.log_id.index,
                frame.len()
            ),
        ));
    }
    Ok(frame)
}

/// The leader of the previous entry, or zeros for the first entry.
fn leader_of(before: Option<&LogId>) -> LeaderId {
    before.map_or(LeaderId { term: 0, node_id: 0 }, |before| before.leader_id)
}

fn frame_checksum(index: u64, kind: u8, rest: &[u8]) -> u32 {
    let front = crc32c::crc32c_append(crc32c::crc32c(&index.to_le_bytes()), &[kind]);
    crc32c::crc32c_append(front, rest)
}

/// A parsed frame.
pub(crate) struct Frame<'a> {
    kind: u8,
    pub(crate) id: LogId,
    /// The leader of the previous entry.
    before: LeaderId,
    payload: &'a [u8],
}

impl<'a> Frame<'a> {
    /// Verifies and parses the frame at an index.
    pub(crate) fn read(index: u64, frame: &'a [u8]) -> Result<Self, RecordError> {
        let malformed = || RecordError::Malformed(index.to_string());
        let ([version, kind], rest) = frame.split_first_chunk::<2>().ok_or_else(malformed)?;
        match version.cmp(&VERSION) {
            Ordering::Less => return Err(RecordError::Older { record: index.to_string(), version: *version }),
            Ordering::Greater => return Err(RecordError::Version { record: index.to_string(), version: *version }),
            Ordering::Equal => {}
        }
        let (sum, mut rest) = rest.split_first_chunk::<4>().ok_or_else(malformed)?;
        if u32::from_le_bytes(*sum) != frame_checksum(index, *kind, rest) {
            return Err(RecordError::Checksum(index.to_string()));
        }
        let mut leader = || Some(LeaderId { term: get_u64(&mut rest)?, node_id: get_u64(&mut rest)? });
        let leader_id = leader().ok_or_else(malformed)?;
        let before = leader().ok_or_else(malformed)?;
        Ok(Frame { kind: *kind, id: LogId { leader_id, index }, before, payload: rest })
    }

    /// Refuses an entry that was not written after `before`.
    pub(crate) fn follows(&self, before: Option<&LogId>) -> Result<(), RecordError> {
        let found = leader_of(before);
        if self.before == found {
            return Ok(());
        }
        let expected = self.before.to_string();
        let found = found.to_string();
        Err(RecordError::Chain { index: self.id.index, expected, found })
    }

    /// Refuses an entry whose envelope version needs a newer sdm.
    pub(crate) fn check_version(&self) -> Result<(), RecordError> {
        if self.kind != NORMAL {
            return Ok(());
        }
        let index = self.id.index;
        envelope::check_entry_version(self.payload).map_err(|source| RecordError::Command { index, source })
    }

    /// Refuses the founding entry of a development build. Returns whether the frame holds a command.
    pub(crate) fn check_founding(&self) -> Result<bool, RecordError> {
        match self.entry() {
            Err(error) if error.is_older() => Err(error),
            _ => Ok(self.kind == NORMAL),
        }
    }

    /// Decodes the entry.
    pub(crate) fn entry(&self) -> Result<LogEntry, RecordError> {
        let index = self.id.index;
        let malformed = || RecordError::Malformed(index.to_string());
        let payload = match self.kind {
            BLANK if self.payload.is_empty() => Payload::Blank,
            NORMAL => Payload::Normal(
                EncodedEntry::decode(self.payload).map_err(|source| RecordError::Command { index, source })?,
            ),
            MEMBERSHIP => Payload::Membership(decode_membership(self.payload).ok_or_else(malformed)?),
            _ => return Err(malformed()),
        };
        Ok(LogEntry { log_id: self.id, payload })
    }
}

/// Splits a frame into database records.
pub(crate) fn chunks(index: u64, frame: &[u8]) -> Vec<([u8; 11], Vec<u8>)> {
    let total = u16::try_from(frame.len().div_ceil(CHUNK_BYTES)).unwrap_or(u16::MAX);
    let numbered = (0u16..).zip(frame.chunks(CHUNK_BYTES));
    numbered
        .map(|(number, bytes)| {
            let key = keys::chunk(index, number);
            (key, parts_with_checksum(&key, [&total.to_le_bytes(), bytes]))
        })
        .collect()
}

/// Reassembles frames from chunks in key order.
#[derive(Debug, Default)]
pub(crate) struct Assembly {
    index: u64,
    next: u16,
    total: u16,
    frame: Vec<u8>,
}

impl Assembly {
    /// Adds the next record. Returns the frame and its index once it is complete.
    pub(crate) fn take(&mut self, key: &[u8], value: &[u8]) -> Result<Option<(u64, Vec<u8>)>, RecordError> {
        let malformed = || RecordError::Malformed(named(key));
        let (index, number) = keys::parse(key).ok_or_else(malformed)?;
        let (total, bytes) = verified_body(key, value)?.split_first_chunk::<2>().ok_or_else(malformed)?;
        let total = u16::from_le_bytes(*total);
        if number == 0 {
            self.finish()?;
            *self = Assembly { index, next: 0, total, frame: Vec::new() };
        }
        if index != self.index || number != self.next || total != self.total || number >= total {
            return Err(RecordError::Missing(if number == 0 { index } else { self.index }));
        }
        self.frame.extend_from_slice(bytes);
        self.next += 1;
        if self.next < self.total {
            return Ok(None);
        }
        Ok(Some((self.index, std::mem::take(&mut self.frame))))
    }

    /// Fails if the last entry is incomplete.
    pub(crate) fn finish(&self) -> Result<(), RecordError> {
        if self.next == self.total { Ok(()) } else { Err(RecordError::Missing(self.index)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::MemberNode;
    use crate::types::Membership;
    use std::collections::BTreeMap;
    use std::collections::BTreeSet;

    fn id(term: u64, node_id: u64, index: u64) -> LogId {
        LogId { leader_id: LeaderId { term, node_id }, index }
    }

    #[test]
    fn a_record_under_another_key_is_refused() {
        let value = with_checksum(keys::METADATA, b"body");
        assert_eq!(verified_body(keys::METADATA, &value), Ok(b"body".as_slice()));
        assert_eq!(verified_body(keys::OWNER, &value), Err(RecordError::Checksum("mo".to_owned())));
    }

    #[test]
    fn entry_with_wrong_predecessor_is_refused() {
        let entry = LogEntry { log_id: id(5, 1, 7), payload: Payload::Blank };
        let bytes = encode_entry(&entry, Some(&id(3, 2, 6))).expect("small");
        let frame = Frame::read(7, &bytes).expect("good");
        assert_eq!(frame.follows(Some(&id(3, 2, 6))), Ok(()));
        for other in [Some(id(4, 2, 6)), Some(id(3, 1, 6)), None] {
            assert!(matches!(frame.follows(other.as_ref()), Err(RecordError::Chain { index: 7, .. })));
        }
    }

    #[test]
    fn a_frame_at_another_index_or_of_another_version_is_refused() {
        let entry = LogEntry { log_id: id(5, 1, 7), payload: Payload::Blank };
        let mut bytes = encode_entry(&entry, None).expect("small");
        assert_eq!(Frame::read(8, &bytes).err(), Some(RecordError::Checksum("8".to_owned())));
        bytes[0] = VERSION + 1;
        let newer = RecordError::Version { record: "7".to_owned(), version: VERSION + 1 };
        assert_eq!(Frame::read(7, &bytes).err(), Some(newer));
        bytes[0] = 1;
        assert_eq!(Frame::read(7, &bytes).err(), Some(RecordError::Older { record: "7".to_owned(), version: 1 }));
    }

    #[test]
    fn membership_entry_round_trips() {
        let nodes = BTreeMap::from([
            (1, MemberNode { name: "a".to_owned(), address: "a:1".to_owned() }),
            (2, MemberNode::default()),
        ]);
        let membership = Membership::new(vec![BTreeSet::from([1])], nodes).expect("valid");
        let entry = LogEntry { log_id: id(2, 1, 7), payload: Payload::Membership(membership) };
        let frame = encode_entry(&entry, None).expect("small");
        assert_eq!(Frame::read(7, &frame).and_then(|frame| frame.entry()), Ok(entry));
    }

    #[test]
    fn every_flipped_bit_of_a_record_is_found() {
        let entry = LogEntry { log_id: id(2, 1, 7), payload: Payload::Blank };
        let frame = encode_entry(&entry, None).expect("small");
        let (key, value) = chunks(7, &frame).pop().expect("one piece");
        for bit in 0..value.len() * 8 {
            let mut flipped = value.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(verified_body(&key, &flipped).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn large_frames_are_split_and_reassembled() {
        for length in [0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1, 10 * CHUNK_BYTES + 5] {
            let frame: Vec<u8> = (0..length).map(|byte| byte as u8).collect();
            let mut assembly = Assembly::default();
            let mut frames = Vec::new();
            for (key, value) in chunks(5, &frame) {
                assert!(value.len() <= 4 << 10);
                frames.extend(assembly.take(&key, &value).expect("a good piece"));
            }
            let expected = if length == 0 { vec![] } else { vec![(5, frame)] };
            assert_eq!(frames, expected);
        }
    }

    #[test]
    fn a_missing_chunk_is_named() {
        let frame = vec![7; 3 * CHUNK_BYTES];
        let mut assembly = Assembly::default();
        let mut found = Vec::new();
        for (key, value) in chunks(5, &frame).into_iter().take(2).chain(chunks(6, &[1])) {
            found.push(assembly.take(&key, &value));
        }
        assert_eq!(found.last(), Some(&Err(RecordError::Missing(5))));
    }
}
