//! What operators see as a job, and how fast each one may run. Rates are derived from the rows and never stored, so
//! every member computes the same ones, and they follow each job that starts, pauses or ends.
//! The assignment carries the speed limit, so a change never restarts an attempt.

use crate::index::shares::Shares;
use crate::state::State;
use crate::tables::txn::MergeStage;
use crate::tables::txn::Phase;
use crate::tables::txn::Txn;
use crate::tables::txn::live::Stage;
use crate::tables::work::Owner;
use crate::tables::work::Work;
use sdm_proto::feature_level::LEVEL_8;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::WorkerId;
use sdm_proto::order;
use sdm_proto::values::Rate;
use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::sync::Arc;

pub use crate::index::shares::Scope;
pub use crate::index::shares::Share;

/// How fast a job may run now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SpeedLimit {
    #[default]
    Full,
    Paused,
    Limited(Share),
    /// A pause or a limit applies, but the job runs on this worker, which is too old to obey.
    IgnoredBy(WorkerId),
}

impl From<SpeedLimit> for order::SpeedLimit {
    fn from(speed_limit: SpeedLimit) -> Self {
        let bytes_per_second = if let SpeedLimit::Limited(share) = speed_limit { share.rate.0 } else { 0 };
        Self { paused: speed_limit == SpeedLimit::Paused, bytes_per_second }
    }
}

impl Txn {
    /// The id of the job that the transaction has, will have or had.
    #[must_use]
    pub fn job_id(&self) -> Option<u64> {
        // A job takes the id of its transaction's lock set, which is the index of the same entry.
        self.job.or(self.spec.describe().moves_data.then_some(self.began_index))
    }
}

/// The work that moves the transaction's data now: its job, or the step that merges in place.
#[must_use]
pub fn job_work<'s>(state: &'s State, txn: &'s Txn) -> Option<&'s Work> {
    let merges =
        txn.merge_stage() == Some(MergeStage::Write) && txn.pending_abort.is_none() && txn.phase == Phase::Running;
    match txn.job {
        Some(id) => state.jobs.get(&id).map(|job| &job.work),
        None if merges => txn.step.as_ref(),
        None => None,
    }
}

/// Whether the transaction moves data now, or will when it has its locks and its new placement. A task counts as a job.
#[must_use]
pub fn has_open_job(state: &State, txn: &Txn) -> bool {
    if txn.task().is_some() {
        return !txn.phase.is_final();
    }
    let is_before_job = matches!(txn.phase, Phase::Waiting { .. }) || txn.live_stage() == Some(Stage::Build);
    job_work(state, txn).is_some() || (is_before_job && txn.job_id().is_some())
}

/// The transaction of the job with this id. It may have finished.
#[must_use]
pub fn txn_of_job(state: &State, id: u64) -> Option<&Txn> {
    let running = state.jobs.get(&id).and_then(|job| state.txns.get(&job.txn));
    running.or_else(|| state.txns_from(id).next().filter(|txn| txn.job_id() == Some(id)))
}

pub(crate) fn ignores_limits(state: &State, worker: WorkerId) -> bool {
    state.workers.get(&worker).is_some_and(|row| !row.supports(LEVEL_8))
}

/// The transaction, if this work moves its data.
pub(crate) fn job_of(state: &State, owner: Owner) -> Option<&Txn> {
    state.txns.get(&state.txn_of(owner)?).filter(|txn| job_work(state, txn).is_some())
}

/// The domains that the [`job_work`] reads and writes.
fn job_domains(state: &State, txn: &Txn) -> [Option<DomainId>; 2] {
    if let Some(job) = txn.job.and_then(|id| state.jobs.get(&id)) {
        return [job.source, job.target];
    }
    // A merge in place stays in the domain of its disk.
    let disk = txn.spec.describe().disk;
    [None, disk.and_then(|disk| state.domain_of_disk(disk))]
}

/// The limits on a job. Only its own applies until a worker has the attempt.
pub(crate) fn limits_on(state: &State, txn: &Txn) -> BTreeMap<Scope, Rate> {
    let mut limits: BTreeMap<_, _> = txn.limit.map(|rate| (Scope::Job(txn.id), rate)).into_iter().collect();
    let Some(attempt) = job_work(state, txn).and_then(Work::sent_attempt) else { return limits };
    for id in attempt.workers() {
        limits.extend(state.workers.get(&id).and_then(|row| row.limit).map(|rate| (Scope::Worker(id), rate)));
    }
    for id in job_domains(state, txn).into_iter().flatten() {
        limits.extend(state.domains.get(&id).and_then(|row| row.limit).map(|rate| (Scope::Domain(id), rate)));
    }
    limits
}

/// The limits on a job, if it takes part in the division of a worker's or a domain's limit.
pub(crate) fn shared_limits(state: &State, txn: &Txn) -> Option<BTreeMap<Scope, Rate>> {
    if txn.phase.is_final() || txn.paused || old_worker_of(state, txn).is_some() {
        return None;
    }
    let limits = limits_on(state, txn);
    let is_shared = limits.keys().any(|scope| *scope != Scope::Job(txn.id));
    is_shared.then_some(limits)
}

/// The share of each job that has [`shared_limits`]. Reads all open transactions, unless the last call had the same rows.
pub(crate) fn shares(state: &State) -> Arc<Shares> {
    let sums = [state.txns.sum(false), state.jobs.sum(false), state.workers.sum(false), state.domains.sum(false)];
    state.index.last_shares.get_or_compute(sums, || {
        divide(state.open_txns_from(0).filter_map(|txn| Some((txn.id, shared_limits(state, txn)?))).collect())
    })
}

/// The job's worker, if it is too old to obey a limit. The source of a pull may be old, because it cannot send faster
/// than the other worker receives.
pub(crate) fn old_worker_of(state: &State, txn: &Txn) -> Option<WorkerId> {
    let worker = job_work(state, txn)?.attempt.as_ref()?.worker;
    ignores_limits(state, worker).then_some(worker)
}

/// The speed limits of the jobs in one state. Limits are divided once, and only if a job shares one.
#[derive(Debug)]
pub struct SpeedLimits<'s> {
    state: &'s State,
    shares: OnceCell<Arc<Shares>>,
}

impl<'s> SpeedLimits<'s> {
    #[must_use]
    pub fn new(state: &'s State) -> Self {
        Self { state, shares: OnceCell::new() }
    }

    /// `shares` must be the [`shares`] of this state.
    pub(crate) fn with_shares(state: &'s State, shares: Arc<Shares>) -> Self {
        Self { state, shares: OnceCell::from(shares) }
    }

    #[must_use]
    pub fn of(&self, txn: &Txn) -> SpeedLimit {
        // A pause must not delay a cancellation, or the recovery that a VM's next start waits for.
        let is_settling = txn.is_cancelling() || txn.live().is_some_and(|live| live.run_ended.is_some());
        if !has_open_job(self.state, txn) || is_settling {
            return SpeedLimit::Full;
        }
        let limits = limits_on(self.state, txn);
        let own = Scope::Job(txn.id);
        match old_worker_of(self.state, txn) {
            _ if limits.is_empty() && !txn.paused => SpeedLimit::Full,
            Some(worker) => SpeedLimit::IgnoredBy(worker),
            None if txn.paused => SpeedLimit::Paused,
            None => match txn.limit {
                Some(rate) if limits.len() == 1 => SpeedLimit::Limited(Share { rate, scope: own }),
                _ => self.shares().get(&txn.id).copied().map_or(SpeedLimit::Full, SpeedLimit::Limited),
            },
        }
    }

    fn shares(&self) -> &Shares {
        self.shares.get_or_init(|| shares(self.state))
    }
}

/// Divides limits with max-min fairness: the jobs under a limit get equal parts, and what one of them cannot use
/// because of another limit goes to the rest.
fn divide(mut jobs: Vec<(TxnId, BTreeMap<Scope, Rate>)>) -> Shares {
    let mut shares = BTreeMap::new();
    let mut given: BTreeMap<Scope, u64> = BTreeMap::new();
    loop {
        let mut users: BTreeMap<Scope, u64> = BTreeMap::new();
        for scope in jobs.iter().flat_map(|(_, limits)| limits.keys()) {
            *users.entry(*scope).or_default() += 1;
        }
        let part = |(scope, limit): (&Scope, &Rate)| {
            let left = limit.0.saturating_sub(given.get(scope).copied().unwrap_or(0));
            // Never 0, which a worker would read as no limit.
            Share { rate: Rate((left / users.get(scope).copied().unwrap_or(1)).max(1)), scope: *scope }
        };
        let offers: Vec<_> = jobs.into_iter().filter_map(|job| Some((job.1.iter().map(part).min()?, job))).collect();
        let Some(lowest) = offers.iter().map(|(share, _)| share.rate).min() else { return shares };
        jobs = Vec::new();
        for (share, (id, limits)) in offers {
            if share.rate > lowest {
                jobs.push((id, limits));
                continue;
            }
            for scope in limits.into_keys() {
                *given.entry(scope).or_default() += lowest.0;
            }
            shares.insert(id, share);
        }
    }
}
