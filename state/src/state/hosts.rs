//! Remembers what a host has lost, so that its health can tell a fault from a domain that the host never had.

use crate::state::State;
use crate::tables::cluster::workers::Worker;
use sdm_proto::feature_level::LEVEL_12;
use sdm_proto::ids::DomainId;
use std::collections::BTreeSet;

/// Completes the new row of a worker from its stored row.
pub(super) fn remember_losses(state: &State, new: &mut Worker) {
    if state.meta.feature_level < LEVEL_12 {
        // An older member would drop the field.
        for probe in new.domains.values_mut() {
            probe.lacks_inodes = false;
        }
        return;
    }
    let Some(old) = state.workers.get(&new.identity.id) else { return };
    new.former_domains = losses(state, &old.former_domains, [old, new], is_reached);
    // A restart of the worker ends this, because an operator may have mounted the domain read-only on purpose.
    if new.session == old.session {
        new.formerly_writable = losses(state, &old.formerly_writable, [old, new], is_writable);
    } else {
        new.formerly_writable.clear();
    }
}

fn losses(
    state: &State,
    earlier: &BTreeSet<DomainId>,
    [old, new]: [&Worker; 2],
    has: fn(&Worker, DomainId) -> bool,
) -> BTreeSet<DomainId> {
    let had = old.domains.keys().filter(|domain| has(old, **domain)).chain(earlier);
    had.copied().filter(|domain| !has(new, *domain) && state.domains.contains(domain)).collect()
}

fn is_reached(worker: &Worker, domain: DomainId) -> bool {
    worker.domains.get(&domain).is_some_and(|probe| probe.error.is_none())
}

fn is_writable(worker: &Worker, domain: DomainId) -> bool {
    is_reached(worker, domain) && !worker.is_read_only(domain)
}
