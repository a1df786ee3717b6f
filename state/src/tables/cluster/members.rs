//! Member rows: ids that are never reused, unique names and supported feature levels. Raft tracks the voters.

pub use sdm_proto::feature_level::FEATURE_LEVEL_MAX;

use sdm_proto::names::Name;
use serde::Deserialize;
use serde::Serialize;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Member {
    /// 1 for the first member, else the index of the entry that added it.
    pub id: u64,
    /// Unique.
    pub name: Name,
    /// The address at which other members reach it.
    pub address: String,
    /// A random value in the data directory. It distinguishes a repeated join from a new member with the same name.
    pub incarnation: String,
    /// Its program version, for display.
    pub version: String,
    /// Highest feature level it supports.
    pub feature_level_max: u32,
    /// The last reported start count; 0 before the first report. A data directory with a lower count is a stale copy.
    #[serde(default, skip_serializing_if = "crate::tables::is_zero")]
    pub starts: u64,
    /// Whether it was announced as a non-voting member.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub learner: bool,
}

/// A member that an operator added and that has not joined yet.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct AnnouncedMember {
    pub name: Name,
    /// The expected address; empty allows any.
    pub address: String,
    /// Whether it joins as a non-voting member.
    pub learner: bool,
}

/// A removed member, for display only. The missing `Member` row is authoritative.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RemovedMember {
    /// Never reused.
    pub id: u64,
    /// May be reused.
    pub name: Name,
    /// Index of the entry that removed it.
    pub index: u64,
}

/// How many removed members are remembered by name, so that repeating a removal is not an error.
pub const REMOVED_MEMBERS_KEPT: usize = 64;
