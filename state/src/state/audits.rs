//! Decides when the next scheduled audit of a domain is due.

use crate::state::State;
use crate::tables::catalog::Domain;

/// A failed audit is repeated after this time, unless the interval is shorter.
const RETRY_MS: u64 = 3_600_000;

/// When the domain's next scheduled audit is due, on the cluster's clock. `None` if there is none.
#[must_use]
pub fn audit_due_ms(state: &State, domain: &Domain) -> Option<u64> {
    let interval = state.meta.settings.audit_interval_ms;
    let is_available = state.meta.feature_level >= sdm_proto::feature_level::LEVEL_8 && !state.is_suspended();
    if interval == 0 || !is_available || !domain.state.is_active() {
        return None;
    }
    Some(match &domain.last_audit {
        None => domain.created_ms.saturating_add(interval),
        Some(last) if last.error.is_some() => last.at_ms.saturating_add(interval.min(RETRY_MS)),
        Some(last) => last.at_ms.saturating_add(interval),
    })
}
