//! The result of a domain's last audit, which also decides when the next scheduled audit is due.

use crate::state::State;
use crate::tables::catalog::Domain;
use sdm_proto::text::Text;
use serde::Deserialize;
use serde::Serialize;

/// A failed audit is repeated after this time, unless the interval is shorter.
const RETRY_MS: u64 = 3_600_000;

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

/// When the domain's next scheduled audit is due, on the cluster's clock. `None` if there is none.
#[must_use]
pub fn audit_due_ms(state: &State, domain: &Domain) -> Option<u64> {
    let interval = state.meta.settings.audit_interval_ms;
    let is_available = state.meta.feature_level >= crate::feature_level::LEVEL_8 && !state.is_suspended();
    (interval > 0 && is_available && domain.state.is_active()).then(|| match &domain.last_audit {
        None => domain.created_ms.saturating_add(interval),
        Some(last) if last.error.is_some() => last.at_ms.saturating_add(interval.min(RETRY_MS)),
        Some(last) => last.at_ms.saturating_add(interval),
    })
}
