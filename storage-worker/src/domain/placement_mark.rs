//! The placement mark `.sdm`, which records the token that created a placement and the reports of its volumes.
//!
//! It is written just before the placement is published, so a published placement always has one. A repeated order
//! answers from it without reading the volumes.

use serde::Deserialize;
use serde::Serialize;
use uuid::Uuid;

use crate::order::VolumeReport;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlacementMark {
    pub pool: Uuid,
    /// The cluster whose log assigned the token.
    pub cluster: Uuid,
    pub epoch: u64,
    /// The domain in which it was made.
    pub domain: Uuid,
    /// The directory's published name.
    pub placement: Uuid,
    /// The token of the attempt or step that made it.
    pub token: String,
    pub transaction: String,
    /// The disk that the placement was created for. Older marks lack it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk: Option<Uuid>,
    /// The volumes, base first, as they were when it was published.
    pub volumes: Vec<VolumeReport>,
}
