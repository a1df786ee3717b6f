//! Invariants of host ids and storage leases.

use crate::plan::shared_storage::leases;
use crate::shared_storage::lockspaces;
use crate::state::State;
use crate::tables::shared_storage::leases::HOST_ID_MAX;
use std::collections::BTreeSet;

pub(super) fn check(state: &State, violations: &mut Vec<String>) {
    let mut host_ids = BTreeSet::new();
    for worker in state.workers.values() {
        let name = &worker.identity.name;
        let id = worker.host_id;
        if id > HOST_ID_MAX || (id > 0 && !host_ids.insert(id)) {
            violations.push(format!("worker {name} has host id {id}, which is out of range or shared"));
        }
        if !worker.is_live() && !worker.lockspaces.is_unset() {
            violations.push(format!("worker {name} is lost, but its lockspace reports remain"));
        }
    }
    for (owner, _, lease) in leases::holders(state) {
        if lockspaces::lockspace(state, lease.domain).is_none() {
            violations.push(format!("{owner:?} has a lease in domain {}, which has no lockspace", lease.domain));
        }
    }
    for (owner, _, lease) in leases::lost_holders(state).filter(|(_, _, lease)| lease.host.watchdog) {
        if lockspaces::views(state, lease).any(|(_, view)| view.shows_end_of(lease.host)) {
            violations.push(format!("{owner:?} waits for host {}, which sanlock shows to be gone", lease.host.id));
        }
    }
}
