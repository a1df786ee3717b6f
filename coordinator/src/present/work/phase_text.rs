//! Describes a transaction's phase in one sentence: what it is doing or waiting for, on which worker, and what comes
//! next.

use super::live;
use super::transaction::current_job;
use super::transaction::current_work;
use crate::present::domain_label;
use crate::present::seconds_until;
use sdm_proto::human::bytes_text;
use sdm_proto::ids::WorkerId;
use sdm_proto::refusal::Refusal;
use sdm_state::State;
use sdm_state::handback::check_worker_release;
use sdm_state::immediate_operations;
use sdm_state::plan::shared_storage::leases;
use sdm_state::shared_storage::lockspaces;
use sdm_state::step_of_request;
use sdm_state::tables::cluster::workers::Worker;
use sdm_state::tables::jobs::Job;
use sdm_state::tables::locks::LockSet;
use sdm_state::tables::tasks::Task;
use sdm_state::tables::txn::Phase;
use sdm_state::tables::txn::Preparation;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::Txn;
use sdm_state::tables::txn::description::Creation;
use sdm_state::tables::txn::description::Transfer;
use sdm_state::tables::txn::domain_spec::DomainChange;
use sdm_state::tables::work::Attempt;
use sdm_state::tables::work::Owner;
use sdm_state::tables::work::QueuedJob;
use sdm_state::tables::work::Work;
use sdm_state::tasks::open_step;

/// The most lock holders that a sentence names.
const HOLDERS_MAX: usize = 3;

pub(in crate::present) fn of(state: &State, txn: &Txn) -> String {
    match &txn.phase {
        Phase::Waiting { deadline_ms } => waiting(state, txn, *deadline_ms),
        Phase::Running if txn.fencing.is_some() => fencing(state, txn),
        Phase::Running if let Some(task) = txn.task() => of_task(state, txn, task),
        Phase::Running if txn.awaits_replica() => match step_of_request(state, txn) {
            Some(step) => format!("{}: {}", step.summary, of(state, step)),
            None => "waiting for the leader to begin the next step".to_owned(),
        },
        Phase::Running => match current_work(state, txn) {
            Some(Work { attempt: Some(attempt), .. }) => attempted(state, txn, attempt),
            Some(Work { queued: Some(queued), .. }) => format!("queued until {}; no timeout", free_slot(state, queued)),
            Some(work) => match txn.live() {
                Some(live) if txn.needs_result() => live::idle_text(state, live, work),
                _ => unassigned(state, txn, work),
            },
            None => "in progress".to_owned(),
        },
        Phase::Committed(_) => {
            let seconds = txn.finished_ms.saturating_sub(txn.began_ms).div_ceil(1000);
            format!("done after {seconds} s")
        }
        Phase::Aborted(refusal) | Phase::Refused(refusal) => refusal.message.to_string(),
    }
}

fn of_task(state: &State, txn: &Txn, task: &Task) -> String {
    let Some(step) = open_step(state, txn) else {
        return format!("waiting for {}", super::task::wait_text(state, txn, task));
    };
    format!("{}, {}: {}", super::task::position(task), step.summary, of(state, step))
}

/// What a queued job waits for.
pub(super) fn free_slot(state: &State, queued: &QueuedJob) -> String {
    let worker = queued.worker.map_or_else(|| "a worker".to_owned(), |id| format!("worker {}", state.worker_label(id)));
    format!("{worker} has a free job slot (worker.max_jobs)")
}

fn fencing(state: &State, txn: &Txn) -> String {
    let Some(fencing) = &txn.fencing else { return String::new() };
    let worker = state.worker_label(fencing.worker);
    let seconds = state.meta.clock_ms.saturating_sub(fencing.since_ms) / 1000;
    let ending = if txn.pending_abort.is_some() && txn.live().is_none() {
        "; the transaction is then aborted as requested"
    } else {
        ""
    };
    let forecast = crate::present::leases::forecast_suffix(state, txn);
    format!(
        "worker {worker} was lost {seconds} s ago and may still be writing in place: waiting until it \
             returns, its host reboots, or it is confirmed down (sdm worker confirm-down {worker} --session {} \
             --reason TEXT){forecast}{ending}",
        fencing.session
    )
}

fn waiting(state: &State, txn: &Txn, deadline_ms: u64) -> String {
    let left = seconds_until(state, deadline_ms);
    let blockers =
        txn.lock.and_then(|id| state.locks.get(&id)).map(|lock| state.lock_blockers(lock)).unwrap_or_default();
    let named: Vec<&LockSet> = blockers.iter().take(HOLDERS_MAX).filter_map(|id| state.locks.get(id)).collect();
    let mut words: Vec<String> = named
        .iter()
        .map(|lock| {
            let state_name = if lock.granted.is_some() { "held" } else { "requested earlier" };
            format!("lock {} {state_name} by {}", lock.id, state.describe_lock_owner(lock))
        })
        .collect();
    if blockers.len() > named.len() {
        words.push(format!("{} more", blockers.len() - named.len()));
    }
    if words.is_empty() {
        return "its locks are about to be granted".to_owned();
    }
    format!("waiting for {}; times out in {left} s", words.join(", "))
}

fn attempted(state: &State, txn: &Txn, attempt: &Attempt) -> String {
    let worker = state.worker_label(attempt.worker);
    let again = if attempt.number > 1 { format!(" (attempt {})", attempt.number) } else { String::new() };
    if !attempt.queued
        && let Some(live) = txn.live()
    {
        return format!("{}{again}", live::activity(state, txn, live, attempt));
    }
    let durable = current_job(state, txn).map(|job| durable(job, attempt)).unwrap_or_default();
    let what = match &txn.spec {
        _ if attempt.queued => format!("queued behind other work for worker {worker}"),
        _ if attempt.peer_deadline_ms > 0 => {
            let left = seconds_until(state, attempt.peer_deadline_ms);
            let other = match txn.spec.describe().transfer {
                Some(Transfer::Export) => "a client to read the data from",
                Some(Transfer::Import) | None => "a client to send the file to",
            };
            format!("waiting up to {left} s for {other} worker {worker}")
        }
        _ if txn.preparation() == Some(Preparation::RepairRefcounts) => {
            format!("rebuilding refcounts on worker {worker}")
        }
        _ if txn.preparation() == Some(Preparation::VerifyHash) => format!("verifying a hash on worker {worker}"),
        _ if txn.preparation() == Some(Preparation::CheckCommit) => format!("checking the volumes on worker {worker}"),
        _ if txn.preparation() == Some(Preparation::InitLeases) => {
            format!("initializing leases on worker {worker}")
        }
        Spec::Domain(DomainChange::EnableSanlock { .. }) => format!("worker {worker} has joined the lockspace"),
        Spec::Domain(DomainChange::Discard { .. }) => {
            let done = bytes_text(txn.discard().unwrap_or_default().discarded_bytes);
            format!("discarding free space on worker {worker}, {done} so far")
        }
        Spec::AcceptVolume { .. } => format!("hashing the volume on worker {worker}"),
        Spec::VerifyVolume { .. } => format!("verifying the volume on worker {worker}"),
        Spec::CreateDomain { .. } => format!("creating the domain on worker {worker}"),
        Spec::CreateDisk { .. } => format!("creating the disk on worker {worker}"),
        Spec::ImportDisk { .. } | Spec::ImportIncrement { .. } => {
            format!("receiving the file on worker {worker}{durable}")
        }
        Spec::ExportDisk { .. } | Spec::ExportChain { .. } => format!("sending the data from worker {worker}"),
        Spec::MoveDisk { .. } | Spec::RelocateDisk { .. } => match attempt.source_worker {
            Some(source) => {
                format!("copying on worker {worker}, which pulls from worker {}{durable}", state.worker_label(source))
            }
            None => format!("copying on worker {worker}{durable}"),
        },
        Spec::Noop { .. } => format!("waiting for a report from worker {worker}"),
        Spec::ResizeDisk { .. } => format!("resizing on worker {worker}"),
        Spec::SnapshotDisks { .. }
        | Spec::RenewAnchors { .. }
        | Spec::RevertVm { .. }
        | Spec::CreateSnapshot { .. }
        | Spec::RevertSnapshot { .. } => {
            format!("creating a new leaf volume on worker {worker}")
        }
        Spec::CloneLinked { .. } => format!("linking the chain on worker {worker}"),
        Spec::CopyDisk { .. } | Spec::AddPoint { .. } => format!("copying on worker {worker}{durable}"),
        Spec::ConvertDisk { .. } => format!("converting on worker {worker}{durable}"),
        Spec::FlattenDisk { .. } => format!("flattening on worker {worker}{durable}"),
        Spec::DeleteSnapshot { .. } if txn.stage() > 0 => {
            format!("linking the chain on worker {worker}")
        }
        Spec::DeleteSnapshot { .. } => format!("merging on worker {worker}{durable}"),
        Spec::SnapshotVm { .. } | Spec::Domain(_) | Spec::Vm(_) | immediate_operations!() => {
            format!("{} on worker {worker}{durable}", txn.summary)
        }
    };
    format!("{what}{again}")
}

fn durable(job: &Job, attempt: &Attempt) -> String {
    if job.total_bytes == 0 {
        return String::new();
    }
    let share = u128::from(attempt.checkpoint_bytes.min(job.total_bytes)) * 100 / u128::from(job.total_bytes);
    format!(", {share} % copied")
}

fn unassigned(state: &State, txn: &Txn, work: &Work) -> String {
    if let Some(pin) = &work.pinned {
        let worker = state.worker_label(pin.worker);
        let next = if work.retry_at_ms > state.meta.clock_ms {
            format!("next attempt there in {} s", seconds_until(state, work.retry_at_ms))
        } else if let Some(error) = join_error(state, txn, pin.worker) {
            format!("that worker cannot join the sanlock lockspace: {}", error.message)
        } else {
            format!("waiting for that worker{}", crate::present::leases::forecast_suffix(state, txn))
        };
        return format!(
            "attempt {} was interrupted during an in-place write: pinned to worker {worker}; {next}",
            work.attempts
        );
    }
    let next = if work.retry_at_ms > state.meta.clock_ms {
        format!("next attempt in {} s", seconds_until(state, work.retry_at_ms))
    } else if let Some((worker, checkpoint)) = state.awaited_worker(work).zip(work.checkpoint.as_ref()) {
        let seconds = seconds_until(state, checkpoint.awaited_until_ms);
        format!("waiting up to {seconds} s for worker {}, which can resume the copy", state.worker_label(worker))
    } else if work.must_take_lease {
        "no timeout, because an earlier attempt may still hold the sanlock lease".to_owned()
    } else if txn.paused {
        "no timeout while paused".to_owned()
    } else {
        let until = work.unassigned_since_ms.saturating_add(state.meta.settings.unassigned_max_ms);
        format!("times out in {} s", seconds_until(state, until))
    };
    let lockspace = leases::needed_lockspace(state, Owner::Step(txn.id));
    if let Some(lockspace) = lockspace.filter(|needed| !lockspaces::has_joined_worker(state, needed.domain)) {
        return match lockspaces::check_joinable(state, lockspace) {
            Ok(()) => {
                format!("waiting for a worker to join the sanlock lockspace of domain {}; {next}", lockspace.name)
            }
            Err(refusal) => format!("{}; {next}", refusal.message),
        };
    }
    if let Err(refusal) = check_worker_release(state, txn) {
        return format!("{}; {next}", refusal.message);
    }
    if let Some(host) = txn.live().and_then(|live| state.workers.get(&live.worker)).filter(|host| !host.is_live()) {
        return format!("waiting for the lost worker of the VM's host {}; {next}", host.identity.name);
    }
    match missing(state, txn) {
        Some(missing) => format!("no live worker reaches {missing}; {next}"),
        None if work.attempts > 0 => format!("attempt {} failed; {next}", work.attempts),
        None => format!("waiting for a worker; {next}"),
    }
}

fn join_error(state: &State, txn: &Txn, worker: WorkerId) -> Option<Refusal> {
    state.workers.get(&worker)?.join_error(leases::needed_lockspace(state, Owner::Step(txn.id))?.domain)
}

/// The domain or path that the transaction needs and that no live worker reaches.
fn missing(state: &State, txn: &Txn) -> Option<String> {
    let reached = |suits: &dyn Fn(&Worker) -> bool| state.workers.values().any(suits);
    let domain = |id| (!reached(&|worker| worker.reaches(id))).then(|| format!("domain {}", domain_label(state, id)));
    match txn.spec.describe().creates {
        Some(Creation::DomainAt(path)) => {
            (!reached(&|worker| worker.is_live() && worker.owns_path(path))).then(|| format!("the path {path}"))
        }
        Some(Creation::DiskIn(id)) => domain(id),
        None => {
            let job = current_job(state, txn)?;
            job.target.and_then(domain).or_else(|| job.source.and_then(domain))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_state::Sample;
    use sdm_proto::ids::TxnId;

    fn reason(sample: &Sample, id: TxnId) -> String {
        of(&sample.state, sample.state.txns.get(&id).unwrap())
    }

    #[test]
    fn copy_shows_worker_and_durable_bytes() {
        let mut sample = Sample::with_disk();
        let id = sample.begin_move("web-01", "nfs2");
        sample.checkpoint(430_000);
        assert_eq!(reason(&sample, id), "copying on worker a, 41 % copied");
    }

    #[test]
    fn wait_shows_holder_and_deadline() {
        let mut sample = Sample::with_disk();
        let mover = sample.begin_move("web-01", "nfs2");
        let id = sample.begin_delete("web-01");
        let words = reason(&sample, id);
        assert!(words.starts_with("waiting for lock "), "{words}");
        assert!(words.contains(&format!("held by transaction {mover}, move disk web-01")), "{words}");
        assert!(words.ends_with("times out in 300 s"), "{words}");
    }

    #[test]
    fn lost_worker_shows_name_and_retry_time() {
        let mut sample = Sample::with_disk();
        let id = sample.begin_move("web-01", "nfs2");
        sample.lose("a");
        assert_eq!(reason(&sample, id), "no live worker reaches domain nfs2; next attempt in 1 s");
    }

    #[test]
    fn import_without_sender_shows_deadline() {
        let mut sample = Sample::with_disk();
        let id = sample.begin_import("db-01", "nfs1");
        assert_eq!(reason(&sample, id), "waiting up to 60 s for a client to send the file to worker a");
        sample.connect_peer();
        assert_eq!(reason(&sample, id), "receiving the file on worker a, 0 % copied");
    }

    #[test]
    fn finished_transaction_shows_outcome() {
        let sample = Sample::with_disk();
        assert!(reason(&sample, sample.disk("web-01").created_by).starts_with("done after "));
    }
}
