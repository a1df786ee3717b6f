//! Garbage collection plans. A plan stores a hash of each row, so applying it deletes exactly what the operator
//! reviewed, or reports what changed.

use crate::tables::gc::garbage::Garbage;
use crate::tables::gc::garbage::Kind;
use crate::tables::work::Work;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::TxnId;
use sdm_proto::text::without_text;
use sdm_proto::token::Token;
use serde::Deserialize;
use serde::Serialize;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct GcPlan {
    /// Index of the entry that made it.
    pub id: u64,
    /// The transaction that made it.
    pub txn: TxnId,
    /// When, on the cluster's clock.
    pub made_ms: u64,
    /// When the plan can no longer be applied.
    pub expires_ms: u64,
    /// The domain filter.
    pub domain: Option<DomainId>,
    /// The kind filter.
    pub kind: Option<Kind>,
    /// Whether trash within its retention period is included.
    pub trash: bool,
    /// The rows to delete, by id.
    pub items: Vec<PlanItem>,
    /// Matching rows that did not fit into the plan.
    pub left_out: u64,
    /// The scan stopped early, so `left_out` is a lower bound.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub cut: bool,
    /// The transaction that applied the plan.
    pub applied: Option<TxnId>,
}

/// A row of garbage in a plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanItem {
    pub garbage: Token,
    /// The row's placement, which is live again if the disk was restored.
    pub placement: Option<PlacementId>,
    /// The row's hash when the plan was made.
    pub hash: [u8; 32],
}

impl Garbage {
    /// Hashes the row without the progress of its deletion. Plans at level 7 include the row's text.
    #[must_use]
    pub fn content_hash(&self, with_text: bool) -> [u8; 32] {
        let content = Self { work: Work::default(), deletion_start: None, emptied: false, ..self.clone() };
        let mut hasher = blake3::Hasher::new_derive_key("sdm 2026 garbage row");
        // Encoding into memory cannot fail for these types; see `Table`.
        let encode = || rmp_serde::to_vec_named(&content).unwrap_or_default();
        hasher.update(&if with_text { encode() } else { without_text(encode) });
        *hasher.finalize().as_bytes()
    }
}
