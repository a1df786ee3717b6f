//! What a restore of the cluster or of its storage has left for the operator.

use crate::present::check;
use crate::present::plural;
use sdm_proto::human::bytes_text;
use sdm_proto::reason::Reason;
use sdm_proto::wire::v1;
use sdm_state::State;

pub(super) fn restore_notices(state: &State) -> Vec<v1::HealthCheck> {
    // Until the release, the suspension is the finding.
    if state.is_suspended() {
        return Vec::new();
    }
    waiting_space(state).into_iter().collect()
}

fn waiting_space(state: &State) -> Option<v1::HealthCheck> {
    let first = state.garbage_in_doubt().next()?;
    let count = plural(state.garbage_in_doubt().count(), "garbage item");
    let bytes = bytes_text(state.garbage_in_doubt().map(|row| row.bytes).fold(0, u64::saturating_add));
    let message = format!("{bytes} in {count} are held since a restore, because nothing proves that they are unneeded");
    let hint =
        format!("`sdm gc list` shows them, and `sdm gc show ID` each reason; to free one: sdm gc unhold {}", first.id);
    Some(check(Reason::GarbageHeld, "info", message, hint))
}
