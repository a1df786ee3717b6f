//! Everything that a worker is told to do and to keep. The set is derived after each change and sent if it differs.

use super::lockspaces::LockspaceInputs;
use super::orders;
use super::runs;
use sdm_proto::ids::WorkerId;
use sdm_proto::limits;
use sdm_proto::wire::internal::v1;
use sdm_proto::wire::internal::v1::Assignments;
use sdm_state::State;
use sdm_state::assignments::Assignment;
use sdm_state::feature_level::LEVEL_8;
use sdm_state::runs::HostRun;
use sdm_state::runs::Link;
use sdm_state::runs::host_runs;
use sdm_state::runs::keeps_links;
use sdm_state::runs::links;

#[derive(Clone, Debug, PartialEq)]
pub(super) struct FullSet {
    assignments: Vec<Assignment>,
    /// The checksum of the domain table. Domains are scanned only when it changes, not after every entry.
    domains: [u64; 4],
    lockspaces: LockspaceInputs,
    links: Vec<Link>,
    keep_links: bool,
    runs: Vec<HostRun>,
}

impl FullSet {
    /// `runs_vms` is the worker's own claim. The state learns of it later, and the first set must already have the links
    /// that running guests depend on.
    pub(super) fn of(state: &State, worker: WorkerId, runs_vms: bool) -> Self {
        Self {
            assignments: state.assignments(worker, limits::ASSIGNMENTS_MAX),
            domains: state.domains.sum(false),
            lockspaces: LockspaceInputs::of(state, worker),
            links: if runs_vms { links(state, worker) } else { Vec::new() },
            keep_links: runs_vms && keeps_links(state, worker),
            runs: if runs_vms { host_runs(state, worker) } else { Vec::new() },
        }
    }

    /// `previous` is the last set that the same stream has carried.
    pub(super) fn message(
        &self,
        state: &State,
        worker: WorkerId,
        order_version: u32,
        previous: Option<&Self>,
    ) -> Assignments {
        let level = state.meta.feature_level;
        // Below that level, the state does not know which workers are old.
        let ovirt_checksum = level >= LEVEL_8 && state.workers.values().all(|row| !row.ignores_limits);
        let previous = previous.filter(|_| order_version >= 1);
        let item = |item: &Assignment| {
            let same_order = previous.is_some_and(|previous| previous.has_order_of(item));
            let order = (!same_order).then(|| orders::order(state, item, order_version));
            v1::Assignment { order, same_order, ..orders::assignment(state, item, ovirt_checksum) }
        };
        Assignments {
            epoch: state.meta.epoch,
            applied_index: state.applied_index(),
            items: self.assignments.iter().map(item).collect(),
            domains: state.domains_to_probe(worker).iter().map(orders::domain).collect(),
            lockspaces: self.lockspaces.lockspaces(state, worker),
            links: self.links.iter().map(runs::link).collect(),
            keep_links: self.keep_links,
            runs: self.runs.iter().map(runs::host_run).collect(),
        }
    }

    fn has_order_of(&self, item: &Assignment) -> bool {
        let found = self.assignments.binary_search_by_key(&item.token, |own| own.token);
        found.is_ok_and(|at| self.assignments[at].order == item.order)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_state::Sample;

    #[test]
    fn an_order_is_sent_once_per_stream_unless_the_worker_is_old() {
        let mut sample = Sample::new();
        sample.begin_disk("web-02");
        let worker = sample.worker("a").identity.id;
        let set = FullSet::of(&sample.state, worker, false);
        let sent = |order_version, previous| {
            let item = set.message(&sample.state, worker, order_version, previous).items.remove(0);
            (item.order.is_some(), item.same_order)
        };
        assert_eq!(
            [sent(1, None), sent(1, Some(&set)), sent(0, Some(&set))],
            [(true, false), (false, true), (true, false)]
        );
    }
}
