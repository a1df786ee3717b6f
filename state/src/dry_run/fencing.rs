//! Previews what the confirmation that a host is down releases.

use crate::runs::runs_at;
use crate::state::State;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::WorkerId;
use std::collections::BTreeSet;

/// What ends or continues when a lost worker is fenced, for the dry run of its confirmation.
#[must_use]
pub fn released_by_fencing(state: &State, worker: WorkerId) -> Vec<String> {
    let in_place = state.in_place_at(worker).into_iter();
    let mut ids: BTreeSet<TxnId> = in_place.filter_map(|owner| state.txn_of(owner)).collect();
    ids.extend(state.txns_pinned_to(worker));
    let mut steps = Vec::new();
    for txn in ids.iter().filter_map(|id| state.txns.get(id)) {
        let next = if txn.pending_abort.is_some() { "is aborted" } else { "continues without this worker" };
        steps.push(format!("release transaction {} ({}), which then {next}", txn.id, txn.summary));
    }
    for (run, _) in runs_at(state, worker) {
        steps.push(format!("record that VM {} no longer runs on this host", run.name));
    }
    for attachment in state.attachments_at(worker).filter(|attachment| attachment.is_unfenced()) {
        let disk = state.disks.get(&attachment.disk).map(|disk| disk.name.to_string()).unwrap_or_default();
        steps.push(format!("end the attachment of disk {disk}"));
    }
    steps
}
