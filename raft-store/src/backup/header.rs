//! The header of a backup, which identifies it without reading the whole file.

use super::FORMAT;
use super::HEADER_BYTES_MAX;
use super::MAGIC;
use super::check::BackupError;
use super::survivor::Unconfirmed;
use sdm_proto::ids::ClusterId;
use sdm_proto::ids::PoolId;
use serde::Deserialize;
use serde::Serialize;
use std::io;

/// Magic, length and checksum in front of the header's JSON.
pub(super) const FRONT_BYTES: usize = 16;

/// Identifies the cluster and the state in a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupHeader {
    /// Version of the file's layout.
    pub format: u32,
    /// The cluster that created the backup.
    pub cluster_id: ClusterId,
    pub pool_id: PoolId,
    /// The cluster's epoch at the time of the backup.
    pub epoch: u64,
    /// Index of the last entry in the backup.
    pub index: u64,
    pub feature_level: u32,
    /// Hash of the state, as hex digits.
    pub state_hash: String,
    /// Creation time in Unix milliseconds. For display only.
    pub created_unix_ms: u64,
    /// The member that created the backup.
    pub member: String,
    /// The sdm version of that member.
    pub sdm_version: String,
    /// Set if no quorum confirmed the state. The first release ignores this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unconfirmed: Option<Unconfirmed>,
}

/// The header fields that every later version must keep.
#[derive(Deserialize)]
struct AnyHeader {
    format: u32,
}

pub(super) fn encode(header: &BackupHeader) -> io::Result<Vec<u8>> {
    let json = serde_json::to_vec(header)?;
    let length = u32::try_from(json.len()).map_err(io::Error::other)?;
    let sum = crc32c::crc32c(&json);
    Ok([MAGIC.as_slice(), &length.to_le_bytes(), &sum.to_le_bytes(), &json].concat())
}

/// Length and checksum of the header's JSON.
pub(super) fn decode_front(front: &[u8; FRONT_BYTES]) -> Result<(usize, u32), BackupError> {
    let [m0, m1, m2, m3, m4, m5, m6, m7, a, b, c, d, e, f, g, h] = *front;
    if [m0, m1, m2, m3, m4, m5, m6, m7] != *MAGIC {
        return Err(BackupError::Foreign);
    }
    let length = u32::from_le_bytes([a, b, c, d]) as usize;
    if length > HEADER_BYTES_MAX {
        return Err(BackupError::Damaged("its header has an invalid length".to_owned()));
    }
    Ok((length, u32::from_le_bytes([e, f, g, h])))
}

pub(super) fn decode(json: &[u8], sum: u32) -> Result<BackupHeader, BackupError> {
    if crc32c::crc32c(json) != sum {
        return Err(BackupError::Damaged("the checksum of its header is wrong".to_owned()));
    }
    let malformed = |error: serde_json::Error| BackupError::Damaged(format!("its header is malformed: {error}"));
    let AnyHeader { format } = serde_json::from_slice(json).map_err(malformed)?;
    if format > FORMAT {
        return Err(BackupError::Newer(format!("format {format}; this version reads up to {FORMAT}")));
    }
    serde_json::from_slice(json).map_err(malformed)
}
