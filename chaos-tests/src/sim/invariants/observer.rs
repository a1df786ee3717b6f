//! Reads every member's applied state between steps, tracks the leader, and compares state hashes at equal indexes. It
//! sends no requests, because each would make the leader contact its followers and hide how an idle cluster behaves.

use super::extents;
use crate::history::Guarantee;
use crate::sim::shared::Phase;
use crate::sim::shared::Shared;
use sdm_raft_store::LeaderId;
use sdm_raft_store::StateView;
use sdm_state::State;
use serde_json::json;

/// Looks at the states that are new since the last step.
pub fn look(shared: &Shared) {
    // From here on the members have another history.
    if *shared.phase.borrow() >= Phase::RolledBack {
        return;
    }
    for (member, view) in shared.applied.take_new() {
        let Some(applied) = view.applied else { continue };
        if shared.plan.has_luns() && !shared.seen().hashes.contains_key(&applied.index) {
            extents::check_state(shared, &view.state);
        }
        check_worker_sets(shared, applied.index, &view.state);
        note_leader(shared, applied.leader_id, &view);
        note_hash(shared, &member, applied.index, &blake3::Hash::from_bytes(view.state.hash()).to_hex());
    }
}

/// The sets that a member derives only for affected workers must equal those that are derived from scratch.
fn check_worker_sets(shared: &Shared, index: u64, state: &State) {
    if shared.seen().hashes.last_key_value().is_some_and(|(newest, _)| *newest >= index) {
        return;
    }
    let checked = shared.seen().worker_sets.advance(state);
    if let Err(outdated) = checked {
        shared.violated(Guarantee::Serves, format!("at index {index}, {outdated}"));
    }
}

/// The author of the newest entry is the leader, because a new leader starts with an entry of its own.
fn note_leader(shared: &Shared, leader: LeaderId, view: &StateView) {
    let Some(node) = view.membership.membership().get_node(&leader.node_id) else { return };
    if shared.seen().leader.as_ref().is_some_and(|(known, _)| *known >= leader) {
        return;
    }
    shared.seen().leader = Some((leader, node.name.clone()));
    shared.coverage().count("leaders");
    shared.history.event("info", "observer", "leader", &node.name, json!({ "term": leader.term }));
}

/// Records a member's state hash at an index, and compares it with the first one seen there.
pub fn note_hash(shared: &Shared, member: &str, index: u64, hash: &str) {
    let (first, who) =
        shared.seen().hashes.entry(index).or_insert_with(|| (hash.to_owned(), member.to_owned())).clone();
    shared.coverage().add("states-compared", u64::from(who != member));
    if first != hash {
        let what = format!("at index {index}, {member} has state hash {hash}, but {who} had {first}");
        shared.violated(Guarantee::EqualStates, what);
    }
}
