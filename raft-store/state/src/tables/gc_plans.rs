//! Garbage collection plans. A plan stores a hash of each row, so applying it deletes exactly what the operator
//! reviewed, or reports what changed.

use crate::tables::garbage::Garbage;
use crate::tables::garbage::Kind;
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
    /// From when on it is not carried out any more.
    pub expires_ms: u64,
    /// Only this domain was looked at.
    pub domain: Option<DomainId>,
    /// Only this kind was.
    pub kind: Option<Kind>,
    /// Trash within its retention was taken in.
    pub trash: bool,
    /// What it deletes, by rising id.
    pub items: Vec<PlanItem>,
    /// Matching rows that did not fit into the plan.
    pub left_out: u64,
    /// The scan stopped early, so `left_out` is a lower bound.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub cut: bool,
    /// The transaction that carried it out.
    pub applied: Option<TxnId>,
}

/// A row of garbage in a plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanItem {
    pub garbage: Token,
    /// What it names: live again if it was restored since.
    pub placement: Option<PlacementId>,
    /// Hash of what it said when the plan was made.
    pub hash: [u8; 32],
}

impl Garbage {
    /// Hashes the row without the progress of its deletion. Plans at level 7 include the row's text.
    #[must_use]
    pub fn content_hash(&self, with_text: bool) -> [u8; 32] {
        let content = Self { work: Work::default(), doomed: None, emptied: false, ..self.clone() };
        let mut hasher = blake3::Hasher::new_derive_key("sdm 2026 garbage row");
        // Encoding into memory; see Table for why a failure need not be told apart.
        let encode = || rmp_serde::to_vec_named(&content).unwrap_or_default();
        hasher.update(&if with_text { encode() } else { without_text(encode) });
        *hasher.finalize().as_bytes()
    }
}
