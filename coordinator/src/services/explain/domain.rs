//! Explains storage domains, including forgotten ones: which workers reach a domain, and what blocks new work in it.

use super::parts::ExplanationExt;
use super::parts::NAMED_MAX;
use super::parts::admin_request_link;
use super::parts::events;
use super::parts::fact;
use super::parts::link;
use super::parts::lock_link;
use super::parts::outline;
use super::parts::suggestion;
use super::parts::suggestion_from;
use super::parts::txn_link;
use crate::present;
use crate::present::health::block_domains::maps_warning;
use crate::present::health::block_domains::slots_warning;
use crate::services::cluster::status_checks::attribution;
use sdm_proto::human::age_text;
use sdm_proto::human::bytes_text;
use sdm_proto::ids::DomainId;
use sdm_proto::names::is_device_path;
use sdm_proto::ovirt::IMPORT_CHAIN_HINT;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::shared_storage::lockspaces;
use sdm_state::tables::catalog::Domain;
use sdm_state::tables::catalog::DomainState;
use sdm_state::tables::catalog::Leaving;
use sdm_state::tables::locks::Resource;

/// A link to the domain that contains an object. It shows the domain's state, which may block that object.
pub(super) fn domain_link(state: &State, role: &str, id: DomainId) -> v1::ExplainedLink {
    let place = link(role, "domain", id, state.resource_name(&Resource::Domain(id)));
    let Some(domain) = state.domains.get(&id) else { return place };
    v1::ExplainedLink {
        state: present::domain_state(state, domain).to_owned(),
        text: domain.location.to_string(),
        ..place
    }
}

pub(super) fn of_domain(state: &State, id: DomainId) -> v1::Explanation {
    let Some(domain) = state.domains.get(&id) else { return of_forgotten(state, id) };
    let reached: Vec<String> =
        state.workers_reaching(id).take(NAMED_MAX).map(|worker| worker.identity.name.to_string()).collect();
    let mut explanation = v1::Explanation {
        title: format!("a storage domain at {}", domain.location),
        state: present::domain_state(state, domain).to_owned(),
        facts: vec![fact("disks", state.disks_in(id).to_string())],
        ..outline(state, "domain", id, state.resource_name(&Resource::Domain(id)))
    };
    add_state_blocker(state, domain, &mut explanation);
    add_block_storage(state, domain, &mut explanation);
    explanation.chain.push(txn_link(state, "made by", domain.created_by));
    for lock in state.locks_at(&Resource::Domain(id)).into_iter().take(NAMED_MAX) {
        match lock.granted {
            Some(_) => explanation.chain.push(lock_link(state, "held as", lock)),
            None => explanation.blocks.push(lock_link(state, "waits", lock)),
        }
    }
    if reached.is_empty() {
        let why = present::domain_unreachable_reason(state, domain);
        explanation.add_fact("reached by", format!("no live worker ({why})"));
        explanation.suggest("list the workers, and see why they do not reach the domain", "sdm worker list");
    } else {
        explanation.add_fact("reached by", reached.join(", "));
    }
    if let Some(lockspace) = lockspaces::enabled(state, id) {
        explanation.add_fact("sanlock", present::leases::lockspace(state, lockspace).description);
        for host in present::leases::hosts_in(state, lockspace).into_iter().take(NAMED_MAX) {
            explanation.add_fact("sanlock host", format!("worker {}, {}", host.worker, host.description));
        }
    }
    explanation.suggest("show the domain's space and state", format!("sdm domain show {}", domain.name));
    explanation
}

/// Adds a block domain's LUNs and space, and what keeps that space from use.
fn add_block_storage(state: &State, domain: &Domain, explanation: &mut v1::Explanation) {
    let Some(storage) = present::block::storage(state, domain, state.meta.clock_ms) else { return };
    explanation.title = format!("a block domain on {}", present::plural(storage.luns.len(), "LUN"));
    for lun in &storage.luns {
        explanation.add_fact("LUN", format!("{}, {}, WWID {}", lun.path, bytes_text(lun.bytes), lun.wwid));
    }
    if storage.mapped {
        let space = present::space(state, domain.id, []);
        explanation.add_fact("free", format!("{} of {}", bytes_text(space.free_bytes), bytes_text(space.total_bytes)));
    }
    explanation.add_fact("volume slots", storage.slots_text());
    for space in storage.blocked_space.iter().take(NAMED_MAX) {
        let amount = space.amount_text();
        let age = age_text(space.age_ms);
        explanation.add_fact("blocked space", format!("{amount}, for {age}: {}", space.cause));
        explanation.ways_out.push(suggestion_from(&space.hint));
    }
    for (message, hint) in maps_warning(state, domain).into_iter().chain(slots_warning(&domain.name, &storage)) {
        explanation.add_fact("warning", message);
        explanation.ways_out.push(suggestion_from(&hint));
    }
}

/// Adds why the domain accepts no new work, and how to end that.
fn add_state_blocker(state: &State, domain: &Domain, explanation: &mut v1::Explanation) {
    match &domain.state {
        DomainState::Active => {}
        DomainState::Maintenance(at) => {
            explanation.chain.push(admin_request_link(
                "maintenance",
                at.txn,
                at.since_ms,
                attribution(&at.by, &at.reason),
            ));
            explanation.ways_out.extend(activate_suggestion(state, domain));
        }
        DomainState::Leaving(Leaving { txn, .. }) | DomainState::Arriving { txn } => {
            explanation.chain.push(txn_link(state, "changed by", *txn));
            explanation.suggest("wait for that transaction to finish", format!("sdm txn watch {txn}"));
        }
    }
}

/// The suggestion for a domain that is in maintenance.
pub(super) fn activate_suggestion(state: &State, domain: &Domain) -> Option<v1::WayOut> {
    let DomainState::Maintenance(_) = domain.state else { return None };
    let name = &domain.name;
    let what = match state.workers_reaching(domain.id).next() {
        Some(_) => format!("activate domain {name}: no new operation starts there during maintenance"),
        None => format!("when a worker reaches domain {name} again, activate the domain"),
    };
    Some(suggestion(what, format!("sdm domain activate {name}")))
}

/// Explains who forgot a domain, when and why, and what to do if its storage returns.
fn of_forgotten(state: &State, id: DomainId) -> v1::Explanation {
    let Some(row) = state.forgotten.get(&id) else { return v1::Explanation::default() };
    let ago = super::parts::seconds(state.meta.clock_ms, row.at_ms);
    // The row has only the path.
    let is_block = is_device_path(&row.path);
    let cleanup = if is_block {
        "save the disks that you need, then wipe its LUNs".to_owned()
    } else {
        format!("save the files that you need, then remove the directory {id} there by hand")
    };
    let mut remedies =
        vec![suggestion("show the transaction that forgot the domain", format!("sdm txn show {}", row.txn))];
    if !is_block {
        remedies.push(suggestion(format!("to import a disk from the domain, {IMPORT_CHAIN_HINT}"), ""));
    }
    v1::Explanation {
        kind: "domain".to_owned(),
        id: id.to_string(),
        name: format!("domain/{}", row.name),
        title: format!("a storage domain that was at {}, forgotten {ago} s ago", row.path),
        state: "forgotten".to_owned(),
        facts: vec![
            fact("forgotten by", row.by.clone()),
            fact("reason", row.reason.clone()),
            fact("should its storage come back", format!("this cluster never uses the domain again: {cleanup}")),
        ],
        chain: vec![txn_link(state, "forgotten by", row.txn)],
        ways_out: remedies,
        events: events(state, &[format!("txn/{}", row.txn)], Some(row.txn)),
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_state::Sample;
    use sdm_state::tables::txn::Spec;
    use sdm_state::tables::txn::domain_spec::DomainChange;

    #[test]
    fn domain_in_maintenance_shows_start_initiator_and_next_command() {
        let mut sample = Sample::with_disk();
        let domain = sample.domain("nfs1").id;
        assert_eq!(of_domain(&sample.state, domain).state, "reachable");
        let txn = sample.begin(Spec::Domain(DomainChange::Maintenance { domain }));
        let since_ms = sample.state.meta.clock_ms;
        sample.pass(5_000);
        let explanation = of_domain(&sample.state, domain);
        let first = &explanation.chain[0];
        assert_eq!((explanation.state.as_str(), first.role.as_str()), ("maintenance", "maintenance"));
        assert_eq!((&first.id, first.since_ms, first.text.as_str()), (&txn.to_string(), since_ms, "by op@example:1"));
        assert_eq!(explanation.ways_out[0].command, "sdm domain activate nfs1");
        // Maintenance also blocks the domain's disks.
        let disk = super::super::catalog::of_disk(&sample.state, sample.disk("web-01").id, since_ms);
        assert_eq!(disk.ways_out[0], explanation.ways_out[0]);
        assert!(disk.chain.iter().any(|link| link.kind == "domain" && link.state == "maintenance"), "{disk:?}");
        sample.see("a", "nfs1", Some("stale file handle"));
        let explanation = of_domain(&sample.state, domain);
        assert!(explanation.ways_out[0].text.contains("when a worker reaches"), "{explanation:?}");
        assert!(explanation.facts.iter().any(|fact| fact.value.contains("stale file handle")), "{explanation:?}");
    }

    #[test]
    fn blocked_space_is_explained_for_the_domain_the_garbage_and_the_worker() {
        let mut sample = Sample::with_block_domain();
        sample.leave_blocked_garbage();
        sample.lose("a");
        for explanation in [
            of_domain(&sample.state, sample.domain("san1").id),
            super::super::garbage::of_garbage(&sample.state, sample.only_garbage().id),
            super::super::cluster::of_worker(&sample.state, sample.worker("a").identity.id),
        ] {
            assert!(
                explanation.facts.iter().any(|fact| fact.value.contains("is lost and not fenced")),
                "{explanation:?}"
            );
            let frees = |way: &v1::WayOut| way.command.starts_with("sdm worker confirm-down a --session 2 ");
            assert!(explanation.ways_out.iter().any(frees), "{explanation:?}");
        }
    }
}
