//! Member rows: ids that are never reused, unique names and supported feature levels. Raft tracks the voters.

use sdm_proto::names::Name;
use serde::Deserialize;
use serde::Serialize;

/// Highest feature level that this build supports.
pub const FEATURE_LEVEL_MAX: u32 = 8;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Member {
    /// 1 for the first member, else the index of the entry that added it.
    pub id: u64,
    /// Unique.
    pub name: Name,
    /// Where the others reach it.
    pub address: String,
    /// A random value in the data directory. It distinguishes a repeated join from a new member with the same name.
    pub incarnation: String,
    /// Its program version, for display.
    pub version: String,
    /// Highest feature level it supports.
    pub feature_level_max: u32,
    /// The last reported start count; 0 before the first report. A data directory with a lower count is a stale copy.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub starts: u64,
    /// It was announced as one that does not vote.
    #[serde(default, skip_serializing_if = "is_false")]
    pub learner: bool,
}

/// A member that an operator added and that has not joined yet.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct AnnouncedMember {
    pub name: Name,
    /// Where it will be reached; empty: anywhere.
    pub address: String,
    /// It shall not vote when it has joined.
    pub learner: bool,
}

/// A removed member, for display only. The missing `Member` row is authoritative.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RemovedMember {
    /// Its id, never given again.
    pub id: u64,
    /// Its name, free again.
    pub name: Name,
    /// Index of the entry that removed it.
    pub index: u64,
}

/// Removed members that are remembered by name: a repeated removal within so many is no error.
pub const REMOVED_MEMBERS_KEPT: usize = 64;

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde asks for a reference")]
fn is_zero(value: &u64) -> bool {
    *value == 0
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde asks for a reference")]
fn is_false(value: &bool) -> bool {
    !*value
}
