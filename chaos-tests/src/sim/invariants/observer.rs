//! The observer: looks at every member's applied state between two steps, notes who leads, and compares the hashes that
//! members have at one index. It sends nothing: each question would make the leader speak to its followers, and hide what
//! a quiet cluster does. What members answer when they are asked is for the operator.

use crate::history::Promise;
use crate::sim::shared::Phase;
use crate::sim::shared::Shared;
use sdm_raft_store::LeaderId;
use sdm_raft_store::StateView;
use serde_json::json;

/// Looks at the states that are new since the last step.
pub fn look(shared: &Shared) {
    // Whoever comes after them is another cluster.
    if *shared.phase.borrow() >= Phase::Lost {
        return;
    }
    for (member, view) in shared.applied.take_new() {
        let Some(applied) = view.applied else { continue };
        note_leader(shared, applied.leader_id, &view);
        note_hash(shared, &member, applied.index, &blake3::Hash::from_bytes(view.state.hash()).to_hex());
        let mut seen = shared.seen();
        seen.feature_level = seen.feature_level.max(view.state.meta.feature_level);
    }
}

/// Whoever made the newest entry leads: a new leader begins with an entry of its own.
fn note_leader(shared: &Shared, leader: LeaderId, view: &StateView) {
    let Some(node) = view.membership.membership().get_node(&leader.node_id) else { return };
    if shared.seen().leader.as_ref().is_some_and(|(known, _)| *known >= leader) {
        return;
    }
    shared.seen().leader = Some((leader, node.name.clone()));
    shared.coverage().count("leaders");
    shared.history.event("info", "observer", "leader", &node.name, json!({ "term": leader.term }));
}

/// A member has this hash, in hex, of its state at this index.
pub fn note_hash(shared: &Shared, member: &str, index: u64, hash: &str) {
    let (first, who) =
        shared.seen().hashes.entry(index).or_insert_with(|| (hash.to_owned(), member.to_owned())).clone();
    shared.coverage().add("states-compared", u64::from(who != member));
    if first != hash {
        let what = format!("at index {index} {member} has the state {hash}, and {who} had {first}");
        shared.violated(Promise::EqualStates, what);
    }
}
