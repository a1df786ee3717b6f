//! Storage domains: who reaches one, what keeps new work away from it, and those that were given up for good.

use super::parts::NAMED_MAX;
use super::parts::events;
use super::parts::fact;
use super::parts::link;
use super::parts::lock_link;
use super::parts::order_link;
use super::parts::txn_link;
use super::parts::way;
use crate::present;
use crate::services::cluster::status_checks::quoted;
use sdm_proto::ids::DomainId;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::tables::catalog::Domain;
use sdm_state::tables::catalog::DomainState;
use sdm_state::tables::catalog::Leaving;
use sdm_state::tables::locks::Resource;

/// A domain as the place of something else: its state may be what stands in that one's way.
pub(super) fn domain_link(state: &State, role: &str, id: DomainId) -> v1::ExplainedLink {
    let place = link(role, "domain", id, state.resource_word(&Resource::Domain(id)));
    let Some(domain) = state.domains.get(&id) else { return place };
    v1::ExplainedLink { state: present::domain_state(state, domain).to_owned(), text: domain.path.clone(), ..place }
}

pub(super) fn of_domain(state: &State, id: DomainId) -> v1::Explanation {
    let Some(domain) = state.domains.get(&id) else { return of_forgotten(state, id) };
    let name = state.resource_word(&Resource::Domain(id));
    let reached: Vec<String> =
        state.workers_reaching(id).take(NAMED_MAX).map(|worker| worker.identity.name.to_string()).collect();
    let mut told = v1::Explanation {
        kind: "domain".to_owned(),
        id: id.to_string(),
        title: format!("a storage domain at {}", domain.path),
        state: present::domain_state(state, domain).to_owned(),
        facts: vec![fact("disks", state.disks_in(id).to_string())],
        events: events(state, std::slice::from_ref(&name), None),
        ..Default::default()
    };
    closed_to_work(state, domain, &mut told);
    told.chain.push(txn_link(state, "made by", domain.created_by));
    for lock in state.locks_at(&Resource::Domain(id)).into_iter().take(NAMED_MAX) {
        match lock.granted {
            Some(_) => told.chain.push(lock_link(state, "held as", lock)),
            None => told.blocks.push(lock_link(state, "waits", lock)),
        }
    }
    if reached.is_empty() {
        let why = present::domain_obstacle(state, domain);
        told.facts.push(fact("reached by", format!("no live worker ({why})")));
        told.ways_out.push(way("see which workers there are, and why they do not reach it", "sdm worker list"));
    } else {
        told.facts.push(fact("reached by", reached.join(", ")));
    }
    told.ways_out.push(way("its space and state", format!("sdm domain show {}", domain.name)));
    told.name = name;
    told
}

/// Why nothing new begins in a domain, and how that ends.
fn closed_to_work(state: &State, domain: &Domain, told: &mut v1::Explanation) {
    match &domain.state {
        DomainState::Active => {}
        DomainState::Maintenance(at) => {
            told.chain.push(order_link("maintenance", at.txn, at.since_ms, quoted(&at.by, &at.reason)));
            told.ways_out.extend(way_to_activate(state, domain));
        }
        DomainState::Leaving(Leaving { txn, .. }) | DomainState::Arriving { txn } => {
            told.chain.push(txn_link(state, "changed by", *txn));
            told.ways_out.push(way("wait for the end of that", format!("sdm txn watch {txn}")));
        }
    }
}

/// The next command where a domain is in maintenance.
pub(super) fn way_to_activate(state: &State, domain: &Domain) -> Option<v1::WayOut> {
    let DomainState::Maintenance(_) = domain.state else { return None };
    let name = &domain.name;
    let what = match state.workers_reaching(domain.id).next() {
        Some(_) => format!("end the maintenance of domain {name}: nothing new begins there before that"),
        None => format!("when a worker reaches domain {name} again, end its maintenance"),
    };
    Some(way(what, format!("sdm domain activate {name}")))
}

/// A domain that was given up for good: who did it, when, why, and what to do should its storage come back.
fn of_forgotten(state: &State, id: DomainId) -> v1::Explanation {
    let Some(row) = state.forgotten.get(&id) else { return v1::Explanation::default() };
    let ago = super::parts::seconds(state.meta.clock_ms, row.at_ms);
    v1::Explanation {
        kind: "domain".to_owned(),
        id: id.to_string(),
        name: format!("domain/{}", row.name),
        title: format!("a storage domain that was at {}, forgotten {ago} s ago", row.path),
        state: "forgotten".to_owned(),
        facts: vec![
            fact("forgotten by", row.by.clone()),
            fact("reason", row.reason.clone()),
            fact(
                "should its storage come back",
                format!(
                    "nothing of it is taken for this cluster's again: save what is needed, then remove the folder {id} there \
                     by hand"
                ),
            ),
        ],
        chain: vec![txn_link(state, "forgotten by", row.txn)],
        ways_out: vec![
            way("how that went", format!("sdm txn show {}", row.txn)),
            way("save a file of it", "sdm disk import FILE --name NAME --domain ANOTHER --format FORMAT"),
        ],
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
    fn a_domain_in_maintenance_says_since_when_by_whom_and_how_that_ends() {
        let mut sample = Sample::with_disk();
        sample.raise_feature_level(2);
        let domain = sample.domain("nfs1").id;
        assert_eq!(of_domain(&sample.state, domain).state, "reachable");
        let txn = sample.begin(Spec::Domain(DomainChange::Maintenance { domain }));
        let since_ms = sample.state.meta.clock_ms;
        sample.pass(5_000);
        let told = of_domain(&sample.state, domain);
        let first = &told.chain[0];
        assert_eq!((told.state.as_str(), first.role.as_str()), ("maintenance", "maintenance"));
        assert_eq!((&first.id, first.since_ms, first.text.as_str()), (&txn.to_string(), since_ms, "by op@example:1"));
        assert_eq!(told.ways_out[0].command, "sdm domain activate nfs1");
        // It stands in the way of its disks as well.
        let disk = super::super::catalog::of_disk(&sample.state, sample.disk("web-01").id, since_ms);
        assert_eq!(disk.ways_out[0], told.ways_out[0]);
        assert!(disk.chain.iter().any(|link| link.kind == "domain" && link.state == "maintenance"), "{disk:?}");
        sample.see("a", "nfs1", Some("stale file handle"));
        let told = of_domain(&sample.state, domain);
        assert!(told.ways_out[0].text.contains("when a worker reaches"), "{told:?}");
        assert!(told.facts.iter().any(|fact| fact.value.contains("stale file handle")), "{told:?}");
    }
}
