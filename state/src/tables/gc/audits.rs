//! The result of a domain's last audit.

use sdm_proto::text::Text;
use serde::Deserialize;
use serde::Serialize;

/// What one audit found.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditCounts {
    /// The last entry in the state that the storage was compared with.
    pub revision: u64,
    pub orphans: u64,
    /// Placements and volumes that the catalog has and the storage lacks.
    pub lost: u64,
    /// Names that sdm never touches.
    pub unknown: u64,
    /// When it ended, on a member's wall clock. From level 12 on.
    #[serde(default, skip_serializing_if = "crate::tables::is_zero")]
    pub unix_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum AuditOutcome {
    Completed(AuditCounts),
    Failed(Text),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LastAudit {
    /// When it ended, on the cluster's clock.
    pub at_ms: u64,
    /// The findings of the last audit that completed.
    pub counts: AuditCounts,
    /// Why it failed, if it did.
    pub error: Option<Text>,
}
