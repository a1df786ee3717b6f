//! Follows a state from entry to entry, and names the workers whose sets may have changed. An entry then costs what it
//! changes, however many workers and jobs the cluster has.

use super::dependents::workers_of_changed_rows;
use super::worker_set::LockspaceWork;
use super::worker_set::WorkerSet;
use crate::index::shares::Shares;
use crate::job_control::SpeedLimits;
use crate::job_control::job_work;
use crate::job_control::shared_limits;
use crate::job_control::shares;
use crate::state::Meta;
use crate::state::State;
use crate::tables::cluster::workers::Worker;
use crate::tables::shared_storage::leases::LockspaceReports;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::WorkerId;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The workers whose sets may have changed. The sets of all others are the same as before.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Affected {
    All,
    Only(BTreeSet<WorkerId>),
}

impl Affected {
    #[must_use]
    pub fn contains(&self, worker: WorkerId) -> bool {
        match self {
            Self::All => true,
            Self::Only(workers) => workers.contains(&worker),
        }
    }
}

/// A state, with the parts that the sets of all workers share.
#[derive(Clone, Debug)]
pub struct SetTracker {
    state: State,
    shares: Arc<Shares>,
    lockspaces: LockspaceWork,
}

impl SetTracker {
    #[must_use]
    pub fn new(state: &State) -> Self {
        Self { state: state.clone(), shares: shares(state), lockspaces: LockspaceWork::of(state) }
    }

    #[must_use]
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Equals [`WorkerSet::of`], but reads only the worker's own rows.
    #[must_use]
    pub fn set_of(&self, worker: WorkerId, runs_vms: bool) -> WorkerSet {
        let speed_limits = SpeedLimits::with_shares(&self.state, self.shares.clone());
        WorkerSet::with_shared_parts(&self.state, worker, runs_vms, &speed_limits, self.lockspaces.clone())
    }

    /// Moves on to another state, which may be any number of entries later.
    pub fn advance(&mut self, after: &State) -> Affected {
        if affects_all_workers(&self.state, after) {
            *self = Self::new(after);
            return Affected::All;
        }
        let before = std::mem::replace(&mut self.state, after.clone());
        let mut workers = workers_of_changed_rows(&before, after);
        workers.append(&mut workers_of_changed_rows(after, &before));
        if workers.is_empty() && before.txns.sum(false) == after.txns.sum(false) {
            return Affected::Only(workers);
        }
        if has_other_limits(&before, after) || has_other_limits(after, &before) {
            workers.append(&mut self.divide_limits());
        }
        let lockspaces = LockspaceWork::of(after);
        if lockspaces != self.lockspaces {
            self.lockspaces = lockspaces;
            return Affected::All;
        }
        Affected::Only(workers)
    }

    /// Returns the workers of the jobs whose share has changed.
    fn divide_limits(&mut self) -> BTreeSet<WorkerId> {
        let old = std::mem::replace(&mut self.shares, shares(&self.state));
        let changed = self.shares.iter().filter(|(id, share)| old.get(id) != Some(share));
        let attempt_of = |id: &TxnId| job_work(&self.state, self.state.txns.get(id)?)?.attempt.as_ref();
        changed.filter_map(|(id, _)| attempt_of(id)).flat_map(|attempt| attempt.workers()).collect()
    }
}

/// Whether a row has changed that every worker may depend on. Such changes are rare.
fn affects_all_workers(before: &State, after: &State) -> bool {
    !has_same_configuration(&before.meta, &after.meta)
        || before.domains.sum(false) != after.domains.sum(false)
        || before.workers.len() != after.workers.len()
        || after.workers.rows_not_in(&before.workers).any(|row| concerns_other_workers(before, row))
}

fn has_same_configuration(before: &Meta, after: &Meta) -> bool {
    let Meta {
        cluster_id,
        pool_id,
        epoch,
        feature_level,
        settings,
        restored,
        rolled_back,
        clock_ms: _,
        applied_index: _,
        prune_floor: _,
        forgotten_ms: _,
        announced_members: _,
        removed_members: _,
        unsettled: _,
        events_floor: _,
        last_host_id: _,
        has_own_vm_ids: _,
        deleted_vms: _,
        backups: _,
    } = before;
    *cluster_id == after.cluster_id
        && *pool_id == after.pool_id
        && *epoch == after.epoch
        && *feature_level == after.feature_level
        && *settings == after.settings
        && *restored == after.restored
        && *rolled_back == after.rolled_back
}

/// Whether more has changed in the worker's row than its frequent reports on domains and lockspaces.
fn concerns_other_workers(before: &State, new: &Worker) -> bool {
    let Some(old) = before.workers.get(&new.identity.id) else { return true };
    // In a restored cluster, the links of all hosts depend on whether any worker reaches a domain.
    let mut probed = old.domains.keys().chain(new.domains.keys());
    if before.meta.restored.is_some() && probed.any(|domain| old.reaches(*domain) != new.reaches(*domain)) {
        return true;
    }
    let without_reports = |row: &Worker| Worker {
        domains: BTreeMap::new(),
        former_domains: BTreeSet::new(),
        formerly_writable: BTreeSet::new(),
        lockspaces: LockspaceReports::default(),
        ..row.clone()
    };
    without_reports(old) != without_reports(new)
}

/// Whether a transaction or job that differs in `other` has other shared limits there.
fn has_other_limits(state: &State, other: &State) -> bool {
    let limits = |state: &State, id: TxnId| shared_limits(state, state.txns.get(&id)?);
    let txns = state.txns.rows_not_in(&other.txns).map(|txn| txn.id);
    let of_jobs = state.jobs.rows_not_in(&other.jobs).map(|job| job.txn);
    txns.chain(of_jobs).any(|id| limits(state, id) != limits(other, id))
}
