//! Explains transactions, jobs, attempts, and the events of one log entry.

use super::lock::chain_of_txn;
use super::parts::ExplanationExt;
use super::parts::NAMED_MAX;
use super::parts::events;
use super::parts::fact;
use super::parts::lease_facts;
use super::parts::link;
use super::parts::lock_link;
use super::parts::suggestion;
use super::parts::txn_link;
use super::parts::worker_links;
use crate::present;
use sdm_proto::ids::TxnId;
use sdm_proto::token::Token;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::job_control::SpeedLimits;
use sdm_state::job_control::txn_of_job;
use sdm_state::tables::work::Owner;

pub(super) fn of_txn(state: &State, id: TxnId) -> v1::Explanation {
    let Some(txn) = state.txns.get(&id) else { return v1::Explanation::default() };
    let shown = present::transaction(state, txn);
    let mut explanation = v1::Explanation {
        kind: "transaction".to_owned(),
        id: id.to_string(),
        name: format!("txn/{id}"),
        title: format!("{} ({})", txn.summary, txn.spec.kind()),
        state: txn.phase_name().to_owned(),
        facts: vec![fact("phase", shown.phase_reason)],
        events: events(state, &[format!("txn/{id}")], Some(id)),
        ..Default::default()
    };
    let mut put = |name: &str, value: String| {
        if !value.is_empty() {
            explanation.add_fact(name, value);
        }
    };
    put("asked by", txn.initiator.clone());
    put("reason", txn.reason.clone());
    put("objects", txn.objects.join(", "));
    if let Some(live) = txn.live() {
        put("running VM", format!("{} on host {}", live.label(), state.worker_label(live.worker)));
    }
    if let Some(status) = &shown.standing {
        put("awaits", status.awaits.clone());
        put("then", status.at_deadline.clone());
        put("last error", status.last_error.clone());
    }
    if let Some(refusal) = &shown.refusal {
        put("refusal", format!("{} [{}]", refusal.message, refusal.reason));
        put("hint", refusal.hint.clone());
    }
    explanation.facts.extend(shown.lease.iter().flat_map(lease_facts));
    if let Some(lock) = txn.lock.and_then(|id| state.locks.get(&id)) {
        explanation.chain.push(lock_link(state, "holds", lock));
        let in_front = state.lock_blockers(lock);
        if lock.granted.is_none() {
            if let Some(first) = explanation.chain.first_mut() {
                first.role = "waits for".to_owned();
            }
            let named = in_front.iter().filter_map(|id| state.locks.get(id));
            explanation.waits_for = named.map(|other| lock_link(state, "in front", other)).collect();
        }
        explanation.blocks =
            state.waiters_behind(lock, NAMED_MAX).into_iter().map(|other| lock_link(state, "waits", other)).collect();
    }
    // The chain's first link is the transaction itself.
    explanation.chain.extend(chain_of_txn(state, txn, "").into_iter().skip(1));
    match present::next_commands(state, txn) {
        Some(commands) => explanation.ways_out = commands,
        None => explanation.suggest("show the transaction's details and history", format!("sdm txn show {id}")),
    }
    explanation
}

pub(super) fn of_job(state: &State, id: u64) -> v1::Explanation {
    let Some(txn) = txn_of_job(state, id) else { return v1::Explanation::default() };
    let explanation = of_txn(state, txn.id);
    v1::Explanation {
        kind: "job".to_owned(),
        id: id.to_string(),
        name: format!("job/{id}"),
        title: format!("a job that moves data for: {}", explanation.title),
        state: present::job_state(state, txn, SpeedLimits::new(state).of(txn)).to_owned(),
        chain: std::iter::once(txn_link(state, "of", txn.id)).chain(explanation.chain).collect(),
        ..explanation
    }
}

pub(super) fn of_attempt(state: &State, token: Token) -> v1::Explanation {
    let Some((owner, attempt)) = state.attempt(token) else { return v1::Explanation::default() };
    let cluster = state.cluster_id();
    let mut explanation = v1::Explanation {
        kind: "token".to_owned(),
        id: token.to_string(),
        name: format!("token/{token}"),
        title: format!("attempt {} of a worker", attempt.number),
        state: "running".to_owned(),
        facts: vec![fact("placement it would make", token.placement(cluster).to_string())],
        ..Default::default()
    };
    match owner {
        Owner::Step(id) => explanation.chain.push(txn_link(state, "of", id)),
        Owner::Job(id) => {
            explanation.chain.push(link("of", "job", id, format!("job/{id}")));
            explanation.chain.extend(state.jobs.get(&id).map(|job| txn_link(state, "for", job.txn)));
        }
        Owner::Deletion(id) => explanation.chain.push(link("deletes", "garbage", id, format!("garbage/{id}"))),
        Owner::Projection(id) => explanation.chain.push(link("describes", "placement", id, format!("placement/{id}"))),
        Owner::Describe(id) => explanation.chain.push(link("describes", "domain", id, format!("domain/{id}"))),
    }
    explanation.chain.extend(worker_links(state, attempt));
    explanation
}

pub(super) fn of_events(state: &State, index: u64) -> v1::Explanation {
    let of_entry = state.events.from_key(&(index, 0)).map(|(_, event)| event).take_while(|event| event.index == index);
    let events: Vec<v1::ClusterEvent> = of_entry.map(present::event).collect();
    v1::Explanation {
        kind: "event".to_owned(),
        id: index.to_string(),
        name: format!("event/{index}"),
        title: format!("the events of log entry {index}"),
        state: "past".to_owned(),
        ways_out: vec![suggestion("list later events", format!("sdm events --since {index}"))],
        chain: events
            .iter()
            .filter(|event| !event.transaction_id.is_empty())
            .filter_map(|event| event.transaction_id.parse().ok())
            .take(1)
            .map(|id| txn_link(state, "by", id))
            .collect(),
        events,
        ..Default::default()
    }
}
