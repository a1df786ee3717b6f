//! Plans pausing and resuming jobs, and setting rate limits. These take no locks, because the job holds them.

use super::Plan;
use super::domain_word;
use super::plan;
use super::work_kind::WorkKind;
use crate::job_control::has_open_job;
use crate::job_control::old_worker_of;
use crate::state::State;
use crate::tables::throttle::ThrottleChange;
use crate::tables::txn::MergeStage;
use crate::tables::txn::Txn;
use sdm_proto::feature_level::LEVEL_8;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::WorkerId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::values::Rate;

pub(super) fn plan_throttle(state: &State, change: &ThrottleChange) -> Result<Plan, Refusal> {
    let of_job = |id: TxnId, slows: bool, words: &dyn Fn(&str) -> String| {
        let txn = open_job(state, id)?;
        if slows && let Some(worker) = old_worker_of(state, txn) {
            return Err(too_old(state, worker));
        }
        let job = txn.job_id().unwrap_or_default();
        Ok((format!("{} ({})", words(&format!("job {job}")), txn.summary), format!("job/{job}")))
    };
    let (summary, object) = match *change {
        ThrottleChange::PauseJob { txn } => of_job(txn, true, &|job| format!("pause {job}"))?,
        ThrottleChange::ResumeJob { txn } => of_job(txn, false, &|job| format!("resume {job}"))?,
        ThrottleChange::LimitJob { txn, limit } => {
            check_rate(limit)?;
            of_job(txn, limit.is_some(), &|job| limit_words(job, limit))?
        }
        ThrottleChange::LimitWorker { worker, limit } => {
            check_rate(limit)?;
            let row = state.known_worker(worker)?;
            if !row.supports(LEVEL_8) && limit.is_some() {
                return Err(too_old(state, worker));
            }
            let name = &row.identity.name;
            (limit_words(&format!("worker {name}"), limit), format!("worker/{name}"))
        }
        ThrottleChange::LimitDomain { domain, limit } => {
            check_rate(limit)?;
            let row = state.known_domain(domain)?;
            (limit_words(&format!("domain {}", row.name), limit), domain_word(row))
        }
    };
    Ok(plan(Vec::new(), summary, &[object]))
}

fn limit_words(object: &str, limit: Option<Rate>) -> String {
    limit.map_or_else(|| format!("remove the rate limit of {object}"), |rate| format!("limit {object} to {rate}"))
}

fn open_job(state: &State, id: TxnId) -> Result<&Txn, Refusal> {
    let txn = state.txns.get(&id).ok_or_else(|| {
        Refusal::new(Class::NotFound, Reason::TxnNotFound, format!("transaction {id} does not exist"))
            .hint("sdm job list")
    })?;
    if has_open_job(state, txn) {
        return Ok(txn);
    }
    let message = if txn.phase.is_final() {
        format!("the job has ended: its transaction is {} ({})", txn.phase.as_str(), txn.summary)
    } else {
        format!("transaction {id} has no data left to move ({})", txn.summary)
    };
    Err(Refusal::new(Class::Precondition, Reason::JobEnded, message).hint(format!("sdm txn show {id}")))
}

pub(super) fn check_rate(limit: Option<Rate>) -> Result<(), Refusal> {
    let Some(rate) = limit.filter(|rate| *rate < Rate::MIN) else { return Ok(()) };
    let message = format!("a limit of {rate} is below the minimum of {}", Rate::MIN);
    Err(Refusal::new(Class::Invalid, Reason::BadRate, message).hint("give the rate with a unit, such as 50M"))
}

fn too_old(state: &State, worker: WorkerId) -> Refusal {
    let name = state.worker_label(worker);
    let message = format!("worker {name} runs a release that cannot pause or limit jobs");
    Refusal::new(Class::Precondition, Reason::WorkerTooOld, message).hint("upgrade that worker, then try again")
}

/// Refuses to start a limited job if the limit is invalid, or if only old workers could run the job.
pub(crate) fn check_limit(state: &State, txn: &Txn) -> Result<(), Refusal> {
    if txn.limit.is_none() {
        return Ok(());
    }
    check_rate(txn.limit)?;
    let domain = match state.work_kind(txn) {
        WorkKind::Job(job) => job.target.or(job.source),
        WorkKind::InPlace { domain, .. } if txn.merge_stage() == Some(MergeStage::Write) => Some(domain),
        WorkKind::Instant
        | WorkKind::Anywhere
        | WorkKind::AtPath { .. }
        | WorkKind::Step { .. }
        | WorkKind::InPlace { .. } => None,
    };
    let workers = domain.into_iter().flat_map(|id| state.workers_reaching(id)).filter(|row| row.takes_work());
    // A worker that obeys limits sorts first.
    match workers.map(|row| (!row.supports(LEVEL_8), row.identity.id)).min() {
        Some((true, worker)) => Err(too_old(state, worker)),
        _ => Ok(()),
    }
}
