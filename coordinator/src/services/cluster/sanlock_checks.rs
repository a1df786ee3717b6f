//! Status warnings about SANLock: workers that cannot join a lockspace or have no watchdog, and leases that outlast a
//! fence.

use super::status_checks::push_findings;
use super::status_checks::push_warnings;
use crate::present::health::lockspaces::findings;
use sdm_proto::reason::Reason;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::shared_storage::lockspaces;

pub(super) fn sanlock_checks(state: &State, checks: &mut Vec<v1::HealthCheck>) {
    if lockspaces::lockspaces(state).is_empty() {
        return;
    }
    push_findings(checks, state.workers.values().flat_map(|worker| findings(state, worker)));
    let contested = state
        .open_txns_from(0)
        .filter(|txn| txn.step.as_ref().is_some_and(|step| step.must_take_lease && step.advances > 0));
    let contested = contested.map(|txn| {
        let message = format!(
            "transaction {} ({}) found its sanlock lease held, so a fenced host may still be writing",
            txn.id, txn.summary
        );
        (message, format!("it continues when the holder has stopped; see: sdm txn show {}", txn.id))
    });
    push_warnings(checks, Reason::LeaseHeld, contested.collect());
}
