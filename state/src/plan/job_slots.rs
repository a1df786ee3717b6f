//! Decides which queued job gets a worker's slot (docs/adr/0037-job-slots.md). A job takes the slots of both workers of
//! a pull in one entry, and never waits while it holds one, so jobs cannot deadlock.

use crate::job_control::job_of;
use crate::job_control::limits_on;
use crate::plan::scheduler::Choice;
use crate::plan::work_kind::JobPlan;
use crate::state::State;
use crate::state::replicas::replicas_of;
use crate::tables::catalog::Volume;
use crate::tables::txn::PartialExport;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use crate::tables::txn::description::Transfer;
use crate::tables::work::JobGroup;
use crate::tables::work::Owner;
use crate::tables::work::QueuedJob;
use sdm_proto::ids::WorkerId;
use sdm_proto::principal::Principal;
use std::collections::BTreeMap;
use std::collections::BTreeSet;

/// How soon a job can be expected to free its slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Speed {
    Full,
    /// A rate limit or a client sets its speed.
    Reduced,
    /// It is paused, or its storage is unreachable.
    Stopped,
}

/// A job that holds a slot.
struct Holder {
    group: JobGroup,
    speed: Speed,
    is_export: bool,
}

/// The oldest job of a queue, with the workers that it would get now.
struct Candidate<'s> {
    owner: Owner,
    queued: &'s QueuedJob,
    choice: Choice,
}

/// Whether an attempt on these workers holds a slot. An NBD export does not: it is idle most of the time, and its client
/// may need the exports of all disks of a VM at once.
pub(crate) fn needs_slot(state: &State, owner: Owner, choice: Choice) -> bool {
    let serves_ranges =
        |txn: &Txn| matches!(txn.spec, Spec::ExportChain { form: Some(PartialExport::Ranges { .. }), .. });
    choice.workers().any(|worker| state.max_jobs(worker).is_some())
        && job_of(state, owner).is_some_and(|txn| !serves_ranges(txn))
}

/// Whether the job starts even without a free slot. It cancels or continues writes in place, which QEMU may still be
/// doing, or it deletes a replica's old anchor. A VM's next start waits for both.
pub(crate) fn is_urgent(state: &State, owner: Owner) -> bool {
    let Some((txn, work)) = state.owning_txn(owner).zip(state.work_of(owner)) else { return false };
    let continues_block_job = txn.needs_result() && work.attempts > 0;
    let has_run_ended = txn.live().is_some_and(|live| live.run_ended.is_some());
    work.is_unsettled()
        || txn.pending_abort.is_some()
        || continues_block_job
        || has_run_ended
        || deletes_anchor(state, txn)
}

/// A replica's task deletes one anchor after each copy, so the slots of the copies limit these merges too.
fn deletes_anchor(state: &State, txn: &Txn) -> bool {
    let Spec::DeleteSnapshot { disk, volume, .. } = txn.spec else { return false };
    let snapshot = state.volumes.get(&volume).and_then(Volume::snapshot_id).unwrap_or(volume);
    let mut replica_disks =
        replicas_of(state, disk).filter(|replica| replica.task.is_some()).flat_map(|row| &row.disks);
    replica_disks.any(|own| own.source == disk && own.snapshots.contains(&snapshot))
}

/// Whether the job could not use a slot now.
pub(crate) fn is_paused(state: &State, owner: Owner) -> bool {
    state.owning_txn(owner).is_some_and(|txn| txn.paused) && !is_urgent(state, owner)
}

/// Whether a new job would find all slots held on the workers of one of its domains.
pub(crate) fn may_wait(state: &State, job: &JobPlan) -> bool {
    let is_busy = |domain| {
        state.workers_reaching(domain).filter(|row| row.takes_work()).all(|row| state.is_full(row.identity.id))
    };
    job.source.into_iter().chain(job.target).any(is_busy)
}

/// The principal, or without TLS the user of `user@host:pid`.
fn user_of(initiator: &str) -> String {
    match Principal::of_actor(initiator) {
        Some(principal) => principal.to_string(),
        None => initiator.split(['@', ':']).next().unwrap_or_default().to_owned(),
    }
}

fn group_of(state: &State, owner: Owner, txn: &Txn) -> JobGroup {
    let (source, target) = state.domains_of(owner);
    JobGroup { user: user_of(&txn.initiator), source, target, has_limit: txn.limit.is_some() }
}

/// The place of a job that is queued now.
pub(crate) fn place_in_queue(state: &State, owner: Owner) -> Option<QueuedJob> {
    let txn = state.owning_txn(owner)?;
    let host = txn.live().map(|live| live.worker);
    let work = state.work_of(owner)?;
    Some(QueuedJob {
        group: group_of(state, owner, txn),
        worker: host.or(state.awaited_worker(work)),
        is_retry: !work.failed_at.is_empty(),
        job: txn.began_index,
        since_index: state.meta.applied_index,
    })
}

fn holder(state: &State, owner: Owner) -> Option<Holder> {
    let txn = state.owning_txn(owner)?;
    let attempt = state.work_of(owner)?.attempt.as_ref()?;
    let speed = if txn.paused || attempt.unreachable_since_ms > 0 {
        Speed::Stopped
    } else if txn.spec.describe().transfer.is_some() || !limits_on(state, txn).is_empty() {
        Speed::Reduced
    } else {
        Speed::Full
    };
    let is_export = txn.spec.describe().transfer == Some(Transfer::Export);
    Some(Holder { group: group_of(state, owner, txn), speed, is_export })
}

fn holders(state: &State, worker: WorkerId) -> Vec<Holder> {
    state.index.job_slots.holders(worker).filter_map(|owner| holder(state, owner)).collect()
}

/// Whether the worker has a slot for a job of this group, if `reserved` slots are kept for other jobs.
///
/// Slow jobs can hold their slots for days, so a group that has no running job then gets an extra slot. Stopped jobs
/// count only against the extra slots of their own group. Exports do not count against an import, which may have to
/// read one of them through a pipe.
fn has_slot(state: &State, worker: WorkerId, group: &JobGroup, reserved: usize) -> bool {
    let Some(max_jobs) = state.max_jobs(worker) else { return true };
    if state.started_jobs(worker) + reserved < max_jobs {
        return true;
    }
    let holders = holders(state, worker);
    let is_group_running = holders.iter().any(|holder| holder.group == *group && holder.speed != Speed::Stopped);
    let at_full_speed = holders.iter().filter(|holder| holder.speed == Speed::Full).count();
    let may_feed = |holder: &Holder| holder.is_export && group.source.is_none();
    let counts = |holder: &&Holder| holder.group == *group || (holder.speed != Speed::Stopped && !may_feed(holder));
    let counted = holders.iter().filter(counts).count();
    !is_group_running && at_full_speed + reserved < max_jobs && counted + reserved < 2 * max_jobs
}

fn candidate(state: &State, owner: Owner) -> Option<Candidate<'_>> {
    let queued = state.work_of(owner)?.queued.as_deref()?;
    Some(Candidate { owner, queued, choice: state.choose_worker(owner)? })
}

/// Sorts by the running jobs of the user, then by those of the group, then by the time since the queue's last turn. The
/// jobs are counted over the workers of all candidates, so that both workers of a pull see the same order.
fn sort_fairly(state: &State, candidates: &mut [Candidate<'_>]) {
    let workers: BTreeSet<WorkerId> = candidates.iter().flat_map(|candidate| candidate.choice.workers()).collect();
    let owners: BTreeSet<Owner> = workers.iter().flat_map(|worker| state.index.job_slots.holders(*worker)).collect();
    let mut of_user: BTreeMap<String, usize> = BTreeMap::new();
    let mut of_group: BTreeMap<JobGroup, usize> = BTreeMap::new();
    for Holder { group, speed, .. } in owners.into_iter().filter_map(|owner| holder(state, owner)) {
        if speed != Speed::Stopped {
            *of_user.entry(group.user.clone()).or_default() += 1;
            *of_group.entry(group).or_default() += 1;
        }
    }
    candidates.sort_by_key(|candidate| {
        let QueuedJob { group, since_index, job, .. } = candidate.queued;
        (of_user.get(&group.user).copied(), of_group.get(group).copied(), *since_index, *job)
    });
}

/// The queued job that starts next, if one can start.
pub(crate) fn next_to_start(state: &State) -> Option<Owner> {
    let mut candidates: Vec<_> = state.index.job_slots.heads().filter_map(|owner| candidate(state, owner)).collect();
    let can_start = |candidate: &Candidate<'_>| {
        candidate.choice.workers().all(|worker| has_slot(state, worker, &candidate.queued.group, 0))
    };
    // Sorting reads all running jobs, and most calls find no free slot.
    if !candidates.iter().any(can_start) {
        return None;
    }
    if candidates.len() > 1 {
        sort_fairly(state, &mut candidates);
    }
    let mut reserving: BTreeSet<WorkerId> = BTreeSet::new();
    for Candidate { owner, queued, choice } in candidates {
        let is_ready = |worker| has_slot(state, worker, &queued.group, usize::from(reserving.contains(&worker)));
        if choice.workers().all(is_ready) {
            return Some(owner);
        }
        if choice.source_worker.is_some() {
            // Otherwise later jobs would take each slot of one worker while the pull waits for the other.
            let ready: Vec<WorkerId> = choice.workers().filter(|worker| is_ready(*worker)).collect();
            reserving.extend(ready);
        }
    }
    None
}
