//! Explains members and workers.

use super::domain::domain_link;
use super::parts::ExplanationExt;
use super::parts::NAMED_MAX;
use super::parts::fact;
use super::parts::lease_facts;
use super::parts::link;
use super::parts::outline;
use super::parts::seconds;
use super::parts::suggestion;
use super::parts::txn_link;
use crate::present;
use crate::present::health::hosts::confirmed_down;
use crate::present::leases;
use crate::present::plural;
use sdm_proto::ids::WorkerId;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::tables::work::Owner;

pub(super) fn of_member(state: &State, id: u64) -> v1::Explanation {
    let Some(member) = state.members.get(&id) else { return v1::Explanation::default() };
    v1::Explanation {
        title: format!("a coordinator at {}", member.address),
        state: if member.learner { "learner" } else { "member" }.to_owned(),
        facts: vec![
            fact("version", member.version.clone()),
            fact("supports feature level", member.feature_level_max.to_string()),
            fact("started", plural(member.starts, "time")),
        ],
        ways_out: vec![suggestion("list the members with their roles and lag", "sdm member list")],
        ..outline(state, "member", id, format!("member/{}", member.name))
    }
}

pub(super) fn of_worker(state: &State, id: WorkerId) -> v1::Explanation {
    let Some(worker) = state.workers.get(&id) else { return v1::Explanation::default() };
    let draining = worker.draining.as_ref();
    let mut explanation = v1::Explanation {
        title: format!("the worker at {}", worker.identity.address),
        state: present::worker_state(worker).to_owned(),
        facts: vec![
            fact("machine", worker.identity.machine_id.clone()),
            fact("boot", worker.identity.boot_id.clone()),
            fact("version", worker.identity.version.clone()),
        ],
        ..outline(state, "worker", id, format!("worker/{}", worker.identity.name))
    };
    if let Some(session) = worker.last_session() {
        explanation.chain.push(v1::ExplainedLink {
            state: if worker.is_live() { "live" } else { "ended" }.to_owned(),
            since_ms: worker.since_ms,
            ..link("lease", "session", session, format!("session/{session}"))
        });
    }
    if let Some(draining) = draining {
        let long = seconds(state.meta.clock_ms, draining.since_ms);
        explanation.add_fact("draining", format!("for {long} s, by {}: {}", draining.by, draining.reason));
        explanation.suggest("let the worker accept new work", format!("sdm worker undrain {}", worker.identity.name));
    }
    if let Some(down) = &worker.confirmed_down {
        explanation.add_fact("confirmed down", format!("by {}: {} (session {})", down.by, down.reason, down.session));
    }
    for (token, owner) in state.attempts_of(id).take(NAMED_MAX) {
        let mut work = match owner {
            Owner::Step(txn) => txn_link(state, "works for", txn),
            Owner::Job(job) => link("works for", "job", job, format!("job/{job}")),
            Owner::Deletion(garbage) => link("deletes", "garbage", garbage, format!("garbage/{garbage}")),
            Owner::Projection(placement) => {
                link("writes the words of", "placement", placement, format!("placement/{placement}"))
            }
            Owner::Describe(domain) => domain_link(state, "writes the name of", domain),
        };
        work.text = format!("{} (token {token})", work.text);
        explanation.chain.push(work);
    }
    for (domain, probe) in &worker.domains {
        let word = state.domains.get(domain).map_or_else(|| domain.to_string(), |row| row.name.to_string());
        explanation.add_fact(
            "reaches",
            match &probe.error {
                None => word,
                Some(error) => format!("not {word}: {error}"),
            },
        );
    }
    for host in leases::hosts_of(state, worker).into_iter().take(NAMED_MAX) {
        explanation.add_fact("lockspace", format!("{}, {}", host.domain, host.description));
    }
    explanation.facts.extend(leases::leases(state, Some(id)).iter().take(NAMED_MAX).flat_map(lease_facts));
    let blocked = present::block::blocked_by(state, id);
    for space in blocked.iter().take(NAMED_MAX) {
        explanation
            .add_fact("blocked space", format!("{} of domain {}: {}", space.amount_text(), space.domain, space.cause));
    }
    if worker.is_live() {
        explanation.ways_out.extend(blocked.first().map(|space| suggestion(&space.hint, "")));
        explanation.suggest("list the running jobs", "sdm job list");
    } else if state.fenced(worker.identity.id, worker.last_session().unwrap_or_default()) {
        let hint = confirmed_down(state, worker).hint;
        explanation.ways_out.extend(hint.split_once(": ").map(|(when, command)| suggestion(when, command)));
    } else {
        explanation.suggest("restart the worker with its data directory: it resumes automatically", "");
        explanation.suggest(
            if blocked.is_empty() {
                "if the host is really down and an operation is waiting for fencing, confirm it"
            } else {
                "if the host is really down, confirm it, which frees the blocked space"
            },
            format!(
                "sdm worker confirm-down {} --session {} --reason WHY",
                worker.identity.name,
                worker.last_session().unwrap_or_default()
            ),
        );
    }
    explanation
}
