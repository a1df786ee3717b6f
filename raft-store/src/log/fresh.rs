//! Creates an empty log that continues after a given entry, for a data directory that is seeded with a snapshot.

use super::keys;
use super::metadata::LogMetadata;
use super::record;
use crate::disk::Batch;
use crate::types::LogId;
use crate::types::Vote;

/// The metadata of `owner`'s empty log after `last`.
pub(crate) fn empty_log_after(owner: &str, last: &LogId, vote: &Vote) -> Batch {
    let mut batch = Batch::default();
    batch.put(keys::OWNER, record::with_checksum(keys::OWNER, owner.as_bytes()));
    // Batch 0 has no witness yet. The member creates it at its first start.
    let metadata = LogMetadata { vote: Some(*vote), purged: Some(*last), last: Some(*last), ..LogMetadata::default() };
    batch.put(keys::METADATA, metadata.value(keys::METADATA));
    batch
}
