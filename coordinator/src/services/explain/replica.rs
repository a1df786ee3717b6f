//! Explains a replica.

use sdm_proto::names::Name;
use sdm_proto::wire::v1;
use sdm_state::State;

use super::parts::NAMED_MAX;
use super::parts::link;
use super::parts::outline;
use super::parts::suggestion;
use super::parts::txn_link;
use crate::present;

pub(super) fn of_replica(state: &State, name: &Name) -> v1::Explanation {
    let Some(row) = state.replicas.get(name) else { return v1::Explanation::default() };
    let replica = present::replica(state, row);
    let disks = row.disks.iter().flat_map(|disk| [("copies", Some(disk.source)), ("stored in", disk.target)]);
    let disks = disks.filter_map(|(role, id)| Some(link(role, "disk", id?, state.disk_label(id?))));
    let step = row.task.as_ref().and_then(|task| task.step).map(|step| txn_link(state, "waits for", step));
    v1::Explanation {
        title: format!(
            "the replica {name}, with {} in {}",
            present::plural(replica.points.len(), "point"),
            replica.domain
        ),
        state: replica.state,
        chain: step.into_iter().chain(disks.take(NAMED_MAX)).collect(),
        ways_out: vec![suggestion("show its points and its last error", format!("sdm replica show {name}"))],
        ..outline(state, "replica", name, format!("replica/{name}"))
    }
}
