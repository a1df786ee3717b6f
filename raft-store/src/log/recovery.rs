//! Verifies the log at startup. The entries must form an unbroken chain from the purged index to the last index in the
//! metadata. Later entries belong to a torn batch and are removed. Missing entries were acknowledged, so the member
//! must not start without them. The metadata must not be older than the witness.

use super::keys;
use super::metadata::LogMetadata;
use super::record;
use super::record::Assembly;
use super::record::Frame;
use super::record::RecordError;
use super::tail::Tail;
use super::witness::Witness;
use super::writer::Start;
use crate::disk::Files;
use crate::disk::LogDatabase;
use crate::disk::WITNESS_FILE;
use crate::fatal::REPLACE_MEMBER;
use crate::types::LogId;
use std::io;
use std::ops::ControlFlow;

/// Why a member's log cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    /// A record is damaged, or of a newer version.
    #[error("{0}; {hint}", hint = record_hint(.0))]
    Record(#[from] RecordError),
    /// Acknowledged entries are missing.
    #[error("the log is damaged: it must hold entries {from} to {to}, but ends at {found}; {REPLACE_MEMBER}")]
    Lost {
        /// The first missing index.
        from: u64,
        to: u64,
        /// The last entry that was found.
        found: String,
    },
    /// The database lost batches that the witness records as durable.
    #[error(
        "the log is damaged: its database ends with batch {found} (entry {found_last}), but the file \
             {WITNESS_FILE} shows that batch {durable} (entry {durable_last}) was durable; the later entries, \
             and possibly a vote, are lost; {REPLACE_MEMBER}"
    )]
    RolledBack {
        /// The batch that the database ends with.
        found: u64,
        /// The last entry as of `found`.
        found_last: String,
        /// The batch that was durable.
        durable: u64,
        /// The last entry as of `durable`.
        durable_last: String,
    },
    #[error(
        "the file {WITNESS_FILE} is missing, so the log cannot be verified; if you moved the data \
             directory, complete the move; otherwise: {REPLACE_MEMBER}"
    )]
    WitnessMissing,
    #[error("the file {WITNESS_FILE} is damaged: {0}; {REPLACE_MEMBER}")]
    WitnessDamaged(String),
    #[error(
        "the log belongs to another member ({found}) than this data directory ({expected}); it may have been \
             copied; start each member on the directory that it created"
    )]
    Owner { found: String, expected: String },
    #[error("the log is damaged: {0}; {REPLACE_MEMBER}")]
    Database(io::Error),
    #[error("cannot read the log: {0}; check the disk of the data directory (dmesg, smartctl)")]
    Io(io::Error),
}

impl From<io::Error> for RecoveryError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::InvalidData => RecoveryError::Database(error),
            _ => RecoveryError::Io(error),
        }
    }
}

fn record_hint(error: &RecordError) -> &'static str {
    match error {
        error if error.is_older() => "nothing was changed",
        error if error.is_newer() => "start this member with the newer version of sdm",
        _ => REPLACE_MEMBER,
    }
}

/// End of the metadata keys, exclusive.
const METADATA_TO: &[u8] = b"n";

/// The result of recovery.
#[derive(Debug, Default)]
pub(crate) struct Recovered {
    pub(crate) metadata: LogMetadata,
    /// The log is new and has no metadata.
    new: bool,
    /// The first index found in the database, purged or not.
    lowest: Option<u64>,
    torn_from: Option<u64>,
    /// The owner to record if the log is new.
    owner: Option<String>,
    /// (index, bytes) of every entry, to know how far the log grew since a snapshot.
    pub(crate) sizes: Vec<(u64, usize)>,
}

impl Recovered {
    /// Whether the log is new and has no metadata.
    pub(crate) fn is_new(&self) -> bool {
        self.new
    }

    /// The tail of the log as found.
    pub(crate) fn tail(&self) -> Tail {
        let LogMetadata { vote, committed, purged, last, .. } = self.metadata;
        let after_purged = purged.map_or(0, |purged| purged.index + 1);
        let mut tail = Tail::recovered(after_purged, purged, last);
        tail.vote = vote;
        if let Some(committed) = committed {
            tail.hint(committed, 0);
        }
        tail
    }

    /// The writer's initial state.
    pub(crate) fn start(&self) -> Start {
        let purge_to = self.metadata.purged.map_or(0, |purged| purged.index + 1);
        let purge_from = self.lowest.unwrap_or(purge_to).min(purge_to);
        Start {
            metadata: self.metadata,
            purge: purge_from..purge_to,
            torn_from: self.torn_from,
            owner: self.owner.clone(),
        }
    }

    /// Opens the witness, or creates one for a new log. Fails if the log is older than its witness. Blocks.
    pub(crate) fn witness(&self, files: &dyn Files) -> Result<Witness, RecoveryError> {
        let Some(witness) = Witness::open(files)? else {
            // The witness is created before the first batch is written.
            return match self.metadata.batch {
                0 => Ok(Witness::create(files, &self.metadata)?),
                _ => Err(RecoveryError::WitnessMissing),
            };
        };
        let durable = witness.metadata();
        if durable.batch > self.metadata.batch {
            let entry = |id: Option<LogId>| id.map_or("none".to_owned(), |id| id.index.to_string());
            return Err(RecoveryError::RolledBack {
                found: self.metadata.batch,
                found_last: entry(self.metadata.last),
                durable: durable.batch,
                durable_last: entry(durable.last),
            });
        }
        Ok(witness)
    }
}

/// Reads and verifies the whole log, which must belong to `owner`. Blocks.
pub(crate) fn recover(database: &dyn LogDatabase, owner: &str) -> Result<Recovered, RecoveryError> {
    let mut found = Recovered::default();
    let mut metadata = None;
    let mut recorded_owner = None;
    each(database, keys::ENTRIES_TO, METADATA_TO, |key, value| {
        match key {
            keys::METADATA => metadata = Some(LogMetadata::read(key, value)?),
            keys::OWNER => {
                let owner = record::verified_body(key, value)?;
                recorded_owner = Some(String::from_utf8_lossy(owner).into_owned());
            }
            _ => {}
        }
        Ok(())
    })?;
    match recorded_owner {
        Some(found) if found != owner => {
            return Err(RecoveryError::Owner { found, expected: owner.to_owned() });
        }
        Some(_) => {}
        None => found.owner = Some(owner.to_owned()),
    }
    found.new = metadata.is_none();
    found.metadata = metadata.unwrap_or_default();
    let newest = read_entries(database, &mut found)?;
    if found.new {
        // The first batch writes the owner and the metadata, so no other record can exist without them.
        if found.lowest.is_some() || found.owner.is_none() {
            return Err(RecordError::Malformed("mm (it is missing)".to_owned()).into());
        }
    }
    check_end(&found, newest)?;
    Ok(found)
}

/// Verifies the chain of entries and returns the last one.
fn read_entries(database: &dyn LogDatabase, found: &mut Recovered) -> Result<Option<LogId>, RecoveryError> {
    let purged = found.metadata.purged;
    let from = purged.map_or(0, |purged| purged.index + 1);
    let end = found.metadata.last.map_or(0, |last| last.index + 1);
    let mut assembly = Assembly::default();
    let mut newest: Option<LogId> = None;
    let mut has_command = false;
    each(database, keys::ENTRIES_FROM, keys::ENTRIES_TO, |key, value| {
        let Some((index, _)) = keys::parse(key) else {
            return Err(RecordError::Malformed(String::from_utf8_lossy(key).into_owned()));
        };
        found.lowest.get_or_insert(index);
        if index < from {
            return Ok(());
        }
        if index >= end {
            found.torn_from.get_or_insert(index);
            return Ok(());
        }
        let Some((index, bytes)) = assembly.take(key, value)? else { return Ok(()) };
        let frame = Frame::read(index, &bytes)?;
        // Check the version before anything is modified.
        frame.check_version()?;
        has_command = has_command || frame.check_founding()?;
        match newest {
            None if index != from => return Err(RecordError::Missing(from)),
            None => frame.follows(purged.as_ref())?,
            Some(newest) if newest.index + 1 != index => {
                return Err(RecordError::Missing(newest.index + 1));
            }
            Some(newest) if newest.leader_id > frame.id.leader_id => {
                return Err(RecordError::Malformed(index.to_string()));
            }
            Some(newest) => frame.follows(Some(&newest))?,
        }
        found.sizes.push((index, bytes.len()));
        newest = Some(frame.id);
        Ok(())
    })?;
    assembly.finish()?;
    Ok(newest)
}

/// Verifies that the entries end at the last index in the metadata.
fn check_end(found: &Recovered, newest: Option<LogId>) -> Result<(), RecoveryError> {
    let LogMetadata { purged, last, .. } = found.metadata;
    let Some(last) = last else { return Ok(()) };
    let from = purged.map_or(0, |purged| purged.index + 1);
    if last.index < from {
        return Ok(());
    }
    if newest == Some(last) {
        return Ok(());
    }
    let found = newest.map_or("nothing".to_owned(), |newest| newest.to_string());
    Err(RecoveryError::Lost { from, to: last.index, found })
}

/// Runs a fallible check on every pair in a range.
fn each(
    database: &dyn LogDatabase,
    from: &[u8],
    to: &[u8],
    mut check: impl FnMut(&[u8], &[u8]) -> Result<(), RecordError>,
) -> Result<(), RecoveryError> {
    let mut refused = Ok(());
    database.scan(from, to, &mut |key, value| match check(key, value) {
        Ok(()) => ControlFlow::Continue(()),
        Err(error) => {
            refused = Err(error);
            ControlFlow::Break(())
        }
    })?;
    Ok(refused?)
}
