//! Everything that one worker is told to do and to keep.

use crate::job_control::SpeedLimits;
use crate::plan::shared_storage::block_guests::host_volumes;
use crate::plan::shared_storage::leases;
use crate::runs::HostRun;
use crate::runs::Link;
use crate::runs::host_runs;
use crate::runs::keeps_links;
use crate::runs::links;
use crate::shared_storage::lockspaces;
use crate::shared_storage::reservations::expected_keys;
use crate::state::State;
use crate::tables::table::Sum;
use sdm_proto::guests::HostVolumes;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::WorkerId;
use sdm_proto::limits;
use sdm_proto::order::Assignment;
use sdm_proto::order::ExpectedKeys;
use std::collections::BTreeMap;
use std::collections::BTreeSet;

/// A worker is sent its set whenever the set changes. If a set starts to depend on another row, `dependents` must
/// follow that row.
#[derive(Clone, Debug, PartialEq)]
pub struct WorkerSet {
    /// In token order.
    pub assignments: Vec<Assignment>,
    /// The checksum of the domain table. Domains are scanned only when a set is sent.
    domains: Sum,
    pub expected_keys: BTreeMap<DomainId, ExpectedKeys>,
    /// The worker's id in all lockspaces, or 0.
    pub host_id: u32,
    pub lockspaces: LockspaceWork,
    pub links: Vec<Link>,
    pub keep_links: bool,
    pub runs: Vec<HostRun>,
    pub block_volumes: Vec<HostVolumes>,
}

/// What the lockspaces of all workers depend on, besides the domain table.
#[derive(Clone, Debug, PartialEq)]
pub struct LockspaceWork {
    /// Each new lockspace with its I/O timeout.
    being_enabled: Vec<(DomainId, u32)>,
    /// The host ids that workers report on.
    pub watched: BTreeSet<(DomainId, u32)>,
}

impl LockspaceWork {
    pub(super) fn of(state: &State) -> Self {
        let being_enabled = lockspaces::new_lockspaces(state).map(|new| (new.domain, new.sanlock.io_timeout_s));
        Self { being_enabled: being_enabled.collect(), watched: leases::watched_hosts(state) }
    }
}

impl WorkerSet {
    /// Derives the set from the state alone. `runs_vms` is the worker's own claim. The state learns of it later, and the
    /// first set must already have the links that running guests depend on.
    #[must_use]
    pub fn of(state: &State, worker: WorkerId, runs_vms: bool) -> Self {
        Self::with_shared_parts(state, worker, runs_vms, &SpeedLimits::new(state), LockspaceWork::of(state))
    }

    pub(super) fn with_shared_parts(
        state: &State,
        worker: WorkerId,
        runs_vms: bool,
        speed_limits: &SpeedLimits<'_>,
        lockspaces: LockspaceWork,
    ) -> Self {
        let mut assignments = state.limited_assignments(worker, limits::ASSIGNMENTS_MAX, speed_limits);
        assignments.sort_by_key(|assignment| assignment.token);
        Self {
            assignments,
            domains: state.domains.sum(false),
            expected_keys: expected_keys(state, worker),
            host_id: state.workers.get(&worker).map_or(0, |row| row.host_id),
            lockspaces,
            links: if runs_vms { links(state, worker) } else { Vec::new() },
            keep_links: runs_vms && keeps_links(state, worker),
            runs: if runs_vms { host_runs(state, worker) } else { Vec::new() },
            block_volumes: if runs_vms { host_volumes(state, worker) } else { Vec::new() },
        }
    }
}
