//! The health of each object. Disks are too many for a series each, so only their damaged volumes are counted.

use crate::present::health::domains;
use crate::present::health::hosts;
use crate::present::health::replicas;
use crate::present::health::vms;
use sdm_proto::runtime::unix_ms;
use sdm_proto::wire::v1;
use sdm_server::metrics::Scrape;
use sdm_state::State;
use sdm_state::unsound_volumes;
use std::collections::BTreeMap;

pub(super) fn collect(scrape: &mut Scrape, state: &State, members: &[v1::Member]) {
    let now_ms = unix_ms();
    let mut rows: Vec<[&str; 3]> = Vec::new();
    for member in members {
        rows.extend(member.health.iter().map(|health| ["member", &member.name, &health.state]));
    }
    for worker in state.workers.values() {
        rows.push(["host", worker.identity.name.as_str(), hosts::of_host(state, worker).word()]);
    }
    for domain in state.domains.values() {
        rows.push(["domain", domain.name.as_str(), domains::of_domain(state, domain, now_ms).word()]);
    }
    let defined = state.definitions.iter().map(|(id, row)| (*id, &row.definition.name));
    let all_vms: BTreeMap<_, _> = defined.chain(state.runs.values().map(|run| (run.id, &run.name))).collect();
    for (id, name) in all_vms {
        rows.push(["vm", name, vms::of_vm(state, id, now_ms).word()]);
    }
    for replica in state.replicas.values() {
        rows.push(["replica", replica.name.as_str(), replicas::of_replica(state, replica, now_ms).word()]);
    }
    let rows = rows.into_iter().map(|labels| (labels, 1_u64));
    scrape.gauges("sdm_object_health", "The current health of each object", ["kind", "name", "state"], rows);
    scrape.gauge("sdm_volumes_damaged", "Volumes that are damaged, missing or suspect", unsound_volumes(state).count());
}
