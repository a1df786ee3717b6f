//! Placements whose `.meta` files are out of date. A row exists until a worker confirms the rewrite. Only a repair waits
//! for these files, and no operation depends on their contents.

use crate::tables::work::Work;
use sdm_proto::ids::PlacementId;
use serde::Deserialize;
use serde::Serialize;

/// A placement whose `.meta` files must be rewritten.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Projection {
    pub placement: PlacementId,
    /// The last entry that changed the metadata. Only an attempt assigned in that entry or later completes the rewrite.
    pub wanted_index: u64,
    /// Since when, on the cluster's clock.
    pub since_ms: u64,
    pub work: Work,
    /// The metadata is current, and the placement only needs its stamp.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_only_stamp: bool,
}
