//! The versioned envelope around log entries, forwarded commands, replies and snapshot rows: one byte of kind, two
//! bytes of version, then MessagePack with field names, so that later builds can add fields with defaults.
//!
//! The version is the feature level that the reader must support. The entry that sets a level, and the first row of a
//! snapshot, carry that level and precede all data that depends on it. An older build stops there and cannot misread
//! the rest.

use crate::command::Command;
use crate::command::Entry;
use crate::tables::cluster::members::FEATURE_LEVEL_MAX;
use crate::tables::reply::Reply;
use sdm_proto::feature_level::FEATURE_LEVEL_MIN;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The highest version that this build reads: the highest feature level that it supports.
pub const VERSION: u16 = FEATURE_LEVEL_MAX as u16;

/// The version of an envelope that every supported build can read. The first release also wrote 2, 5 and 6 for such
/// envelopes, so a low version does not mean that the data is too old.
pub(crate) const VERSION_BASE: u32 = 1;

/// The size of the header: kind and version.
const ENVELOPE_BYTES: usize = 3;

const ENTRY: u8 = b'E';
const COMMAND: u8 = b'C';
const REPLY: u8 = b'R';
const ROW: u8 = b'S';

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EnvelopeError {
    #[error("the envelope is too short (length {bytes})")]
    TooShort { bytes: usize },
    #[error("expected an envelope of kind {expected:?}, but found {found:?}")]
    WrongKind { found: char, expected: char },
    #[error(
        "a newer sdm wrote it (version {found}, but this build reads up to {VERSION}): run the newer sdm on this \
         member"
    )]
    Newer { found: u16 },
    /// The version is supported, but the data contains an unknown variant.
    #[error(
        "a newer sdm wrote it: this build does not support {what} (in version {version}); run the newer sdm on \
         this member"
    )]
    Unknown { what: String, version: u16 },
    /// The founding entry of a cluster from before the first release.
    #[error(
        "an unsupported development build founded this cluster (feature level {level}, but {FEATURE_LEVEL_MIN} is required)"
    )]
    Older {
        /// The level at which the cluster was founded.
        level: u32,
    },
    /// The data is corrupt.
    #[error("cannot be read: {cause}")]
    Unreadable { cause: String },
}

impl EnvelopeError {
    /// Whether the data is intact but needs a newer build.
    #[must_use]
    pub fn is_newer(&self) -> bool {
        matches!(self, Self::Newer { .. } | Self::Unknown { .. })
    }
}

fn seal<T: Serialize>(kind: u8, level: u32, value: &T) -> Vec<u8> {
    // Entries stay in memory and most are small, so they get a smaller buffer than rows.
    let mut bytes = Vec::with_capacity(if kind == ROW { 512 } else { 128 });
    bytes.push(kind);
    bytes.extend_from_slice(&u16::try_from(level).unwrap_or(VERSION).to_be_bytes());
    // All our types are encodable. If encoding failed anyway, the reader would reject the empty body.
    if rmp_serde::encode::write_named(&mut bytes, value).is_err() {
        bytes.truncate(ENVELOPE_BYTES);
    }
    bytes
}

fn open<T: DeserializeOwned>(kind: u8, bytes: &[u8]) -> Result<T, EnvelopeError> {
    let [found, high, low, body @ ..] = bytes else {
        return Err(EnvelopeError::TooShort { bytes: bytes.len() });
    };
    if *found != kind {
        return Err(EnvelopeError::WrongKind { found: char::from(*found), expected: char::from(kind) });
    }
    let version = readable(u16::from_be_bytes([*high, *low]))?;
    sdm_proto::msgpack::decode(body).map_err(|error| not_decoded(version, &error.to_string()))
}

fn readable(version: u16) -> Result<u16, EnvelopeError> {
    if version > VERSION { Err(EnvelopeError::Newer { found: version }) } else { Ok(version) }
}

/// serde reports an unknown variant only in its error text.
fn not_decoded(version: u16, cause: &str) -> EnvelopeError {
    match cause.split_once("unknown variant `").and_then(|(_, rest)| rest.split_once('`')) {
        Some((what, _)) => EnvelopeError::Unknown { what: what.to_owned(), version },
        None => EnvelopeError::Unreadable { cause: cause.to_owned() },
    }
}

/// Checks the kind and version of a log entry without decoding its body.
pub fn check_entry_version(bytes: &[u8]) -> Result<(), EnvelopeError> {
    match bytes {
        [ENTRY, high, low, ..] => readable(u16::from_be_bytes([*high, *low])).map(|_| ()),
        [found, _, _, ..] => Err(EnvelopeError::WrongKind { found: char::from(*found), expected: char::from(ENTRY) }),
        _ => Err(EnvelopeError::TooShort { bytes: bytes.len() }),
    }
}

#[must_use]
pub fn encode_entry(entry: &Entry) -> Vec<u8> {
    seal(ENTRY, entry.command.reader_level(), entry)
}

pub fn decode_entry(bytes: &[u8]) -> Result<Entry, EnvelopeError> {
    let entry: Entry = open(ENTRY, bytes)?;
    match &entry.command {
        Command::Found(found) if found.member.feature_level_max < FEATURE_LEVEL_MIN => {
            Err(EnvelopeError::Older { level: found.member.feature_level_max })
        }
        _ => Ok(entry),
    }
}

#[must_use]
pub fn encode_command(command: &Command) -> Vec<u8> {
    seal(COMMAND, command.reader_level(), command)
}

pub fn decode_command(bytes: &[u8]) -> Result<Command, EnvelopeError> {
    open(COMMAND, bytes)
}

#[must_use]
pub fn encode_reply(reply: &Reply) -> Vec<u8> {
    // A reply needs no higher level than the command, which the proposer supports.
    seal(REPLY, VERSION_BASE, reply)
}

pub fn decode_reply(bytes: &[u8]) -> Result<Reply, EnvelopeError> {
    open(REPLY, bytes)
}

/// Encodes a snapshot row for readers that support `level`.
#[must_use]
pub fn encode_row<T: Serialize>(level: u32, row: &T) -> Vec<u8> {
    seal(ROW, level, row)
}

pub(crate) fn decode_row<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, EnvelopeError> {
    open(ROW, bytes)
}

impl Command {
    /// The envelope version of this command: the level that a reader must support. An entry that sets the cluster's
    /// level needs that level, because it governs all later entries.
    #[must_use]
    pub fn reader_level(&self) -> u32 {
        match self {
            Self::Found(found) => found.member.feature_level_max.min(FEATURE_LEVEL_MAX),
            Self::RaiseFeatureLevel { level } => (*level).min(FEATURE_LEVEL_MAX),
            _ if self.feature_level() > FEATURE_LEVEL_MIN => self.feature_level(),
            _ => VERSION_BASE,
        }
    }
}
