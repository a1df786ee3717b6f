//! The log's metadata: the vote, the bounds, the committed hint and the batch count. It is one record, written with
//! every batch, so a database that rolls back also rolls back the count. The witness file holds a copy.
//!
//! ```text
//! body   := version u8 · batch u64 · present u8 · vote? · committed? · purged? · last?
//! vote   := term u64 · node u64 · committed u8
//! log id := term u64 · node u64 · index u64
//! ```

use super::record::RecordError;
use super::record::named;
use super::record::verified_body;
use super::record::with_checksum;
use crate::encoding::get_log_id;
use crate::encoding::get_u64;
use crate::encoding::put_log_id;
use crate::types::LeaderId;
use crate::types::LogId;
use crate::types::Vote;

const VERSION: u8 = 1;

const HAS_VOTE: u8 = 1;
const HAS_COMMITTED: u8 = 1 << 1;
const HAS_PURGED: u8 = 1 << 2;
const HAS_LAST: u8 = 1 << 3;

/// The log's metadata as of one batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LogMetadata {
    /// Batch number, starting at 1. A batch starts only after all earlier ones are durable.
    pub(crate) batch: u64,
    pub(crate) vote: Option<Vote>,
    /// The last known committed log id. It may lag.
    pub(crate) committed: Option<LogId>,
    /// Entries up to it are deleted, or about to be.
    pub(crate) purged: Option<LogId>,
    /// The last entry. Any later ones were never acknowledged, or were truncated.
    pub(crate) last: Option<LogId>,
}

impl LogMetadata {
    fn body(&self) -> Vec<u8> {
        let ids = [(HAS_COMMITTED, &self.committed), (HAS_PURGED, &self.purged), (HAS_LAST, &self.last)];
        let mut present = if self.vote.is_some() { HAS_VOTE } else { 0 };
        for (bit, id) in ids {
            present |= if id.is_some() { bit } else { 0 };
        }
        let mut body = vec![VERSION];
        body.extend_from_slice(&self.batch.to_le_bytes());
        body.push(present);
        if let Some(vote) = &self.vote {
            put_vote(&mut body, vote);
        }
        for (_, id) in ids {
            if let Some(id) = id {
                put_log_id(&mut body, id);
            }
        }
        body
    }

    /// Encodes the value for a database key or a witness slot.
    pub(crate) fn value(&self, key: &[u8]) -> Vec<u8> {
        with_checksum(key, &self.body())
    }

    /// Decodes the value of a key.
    pub(crate) fn read(key: &[u8], value: &[u8]) -> Result<Self, RecordError> {
        let malformed = || RecordError::Malformed(named(key));
        let (version, mut body) = verified_body(key, value)?.split_first().ok_or_else(malformed)?;
        if *version != VERSION {
            return Err(RecordError::Version { record: named(key), version: *version });
        }
        let batch = get_u64(&mut body).ok_or_else(malformed)?;
        let (present, mut body) = body.split_first().ok_or_else(malformed)?;
        let vote = match present & HAS_VOTE {
            0 => None,
            _ => Some(get_vote(&mut body).ok_or_else(malformed)?),
        };
        let mut id = |bit| match present & bit {
            0 => Ok(None),
            _ => get_log_id(&mut body).map(Some).ok_or_else(malformed),
        };
        let metadata =
            LogMetadata { batch, vote, committed: id(HAS_COMMITTED)?, purged: id(HAS_PURGED)?, last: id(HAS_LAST)? };
        if body.is_empty() { Ok(metadata) } else { Err(malformed()) }
    }
}

fn put_vote(to: &mut Vec<u8>, vote: &Vote) {
    to.extend_from_slice(&vote.leader_id.term.to_le_bytes());
    to.extend_from_slice(&vote.leader_id.node_id.to_le_bytes());
    to.push(u8::from(vote.committed));
}

fn get_vote(from: &mut &[u8]) -> Option<Vote> {
    let term = get_u64(from)?;
    let node_id = get_u64(from)?;
    let (committed, rest) = from.split_first()?;
    *from = rest;
    let committed = match committed {
        0 => false,
        1 => true,
        _ => return None,
    };
    Some(Vote { leader_id: LeaderId { term, node_id }, committed })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::keys;

    fn id(index: u64) -> LogId {
        LogId { leader_id: LeaderId { term: 3, node_id: 2 }, index }
    }

    fn vote() -> Vote {
        Vote { leader_id: LeaderId { term: 9, node_id: 4 }, committed: true }
    }

    #[test]
    fn marks_round_trip_with_any_field_missing() {
        for present in 0..16u8 {
            let some = |bit: u8, index| (present & bit != 0).then(|| id(index));
            let metadata = LogMetadata {
                batch: 77,
                vote: (present & HAS_VOTE != 0).then(vote),
                committed: some(HAS_COMMITTED, 1),
                purged: some(HAS_PURGED, 2),
                last: some(HAS_LAST, 3),
            };
            assert_eq!(LogMetadata::read(keys::METADATA, &metadata.value(keys::METADATA)), Ok(metadata));
        }
    }

    #[test]
    fn marks_encoding_is_stable() {
        let metadata = LogMetadata { batch: 258, vote: Some(vote()), last: Some(id(7)), ..LogMetadata::default() };
        let bytes = [
            [1, 2, 1, 0, 0, 0, 0, 0, 0, 0b1001].as_slice(),
            &[9, 0, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0, 0, 0, 0, 0, 1],
            &[3, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0],
        ];
        assert_eq!(metadata.body(), bytes.concat());
    }

    #[test]
    fn misplaced_newer_or_truncated_marks_are_refused() {
        let metadata = LogMetadata { batch: 5, vote: Some(vote()), ..LogMetadata::default() };
        let value = metadata.value(keys::METADATA);
        assert_eq!(LogMetadata::read(b"mx", &value), Err(RecordError::Checksum("mx".to_owned())));
        let mut newer = metadata.body();
        newer[0] = VERSION + 1;
        let newer = LogMetadata::read(keys::METADATA, &with_checksum(keys::METADATA, &newer));
        assert_eq!(newer, Err(RecordError::Version { record: "mm".to_owned(), version: VERSION + 1 }));
        for length in 0..metadata.body().len() {
            let short = with_checksum(keys::METADATA, &metadata.body()[..length]);
            assert!(LogMetadata::read(keys::METADATA, &short).is_err(), "{length}");
        }
    }
}
