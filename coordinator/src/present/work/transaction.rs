//! Converts a transaction to its API message: phase, current attempt, outcome, and the transfer endpoint of an import
//! or export.

use super::phase_text;
use crate::present::hex;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::job_control::SpeedLimits;
use sdm_state::job_control::job_work;
use sdm_state::tables::jobs::Job;
use sdm_state::tables::txn::Event;
use sdm_state::tables::txn::Outcome;
use sdm_state::tables::txn::Phase;
use sdm_state::tables::txn::Txn;
use sdm_state::tables::txn::description::Transfer;
use sdm_state::tables::txn::live::Live;
use sdm_state::tables::txn::live::Operation;
use sdm_state::tables::work::Attempt;
use sdm_state::tables::work::Work;

/// The transaction with its history.
pub(crate) fn transaction(state: &State, txn: &Txn) -> v1::Transaction {
    v1::Transaction { history: txn.history.iter().map(event).collect(), ..without_history(state, txn) }
}

/// The transaction without its history, for lists.
pub(crate) fn without_history(state: &State, txn: &Txn) -> v1::Transaction {
    let job = current_job(state, txn);
    let work = current_work(state, txn);
    let attempt = work.and_then(|work| work.attempt.as_ref());
    let refusal = match &txn.phase {
        Phase::Aborted(refusal) | Phase::Refused(refusal) => Some(v1::Refusal::from(refusal)),
        _ => None,
    };
    let outcome = match &txn.phase {
        Phase::Committed(outcome) => Some(present_outcome(txn, outcome)),
        _ => None,
    };
    let throttle = super::job::throttle(state, txn, SpeedLimits::new(state).of(txn));
    let phase_reason = match &throttle {
        Some(throttle) => format!("{}; {}", throttle.description, phase_text::of(state, txn)),
        None => phase_text::of(state, txn),
    };
    let has_job = job_work(state, txn).is_some() || (txn.task().is_some() && !txn.phase.is_final());
    let job_id = if has_job { txn.job_id() } else { None };
    v1::Transaction {
        warnings: Vec::new(),
        id: txn.id.to_string(),
        kind: txn.spec.kind().to_owned(),
        initiator: txn.initiator.clone(),
        reason: txn.reason.clone(),
        phase: txn.phase_name().to_owned(),
        phase_reason,
        began_ms: txn.began_ms,
        began_unix_ms: txn.began_unix_ms,
        began_index: txn.began_index,
        finished_ms: txn.finished_ms,
        deadline_ms: deadline_ms(state, txn, work),
        retry_at_ms: work.filter(|work| work.attempt.is_none()).map_or(0, |work| work.retry_at_ms),
        last_error: work.map_or(&txn.last_error, |work| &work.last_error).clone().unwrap_or_default().into(),
        objects: txn.objects.clone(),
        locks: locks(state, txn),
        attempt: attempt.map(|attempt| present_attempt(state, txn, attempt, job)),
        attempts: work.map_or(txn.attempts, |work| work.attempts),
        refusal,
        outcome,
        transfer: work.and_then(Work::sent_attempt).and_then(|attempt| transfer(state, txn, attempt)),
        history: Vec::new(),
        revision: txn.changed_index,
        summary: txn.summary.to_string(),
        job_id: job_id.map(|id| id.to_string()).unwrap_or_default(),
        standing: crate::present::next_action(state, txn),
        lease: crate::present::leases::lease_of(state, txn),
        under_token: txn.client_lock.map(|token| token.to_string()).unwrap_or_default(),
        throttle,
        task: super::task::task(state, txn),
        task_id: txn.task_id.map(|id| id.to_string()).unwrap_or_default(),
    }
}

/// The job of a running transaction that moves data.
pub(crate) fn current_job<'a>(state: &'a State, txn: &Txn) -> Option<&'a Job> {
    state.jobs.get(&txn.job?)
}

/// The current or next unit of work. `None` while the transaction waits for locks and after it has finished.
pub(crate) fn current_work<'a>(state: &'a State, txn: &'a Txn) -> Option<&'a Work> {
    if txn.phase.is_final() {
        return None;
    }
    current_job(state, txn).map(|job| &job.work).or(txn.step.as_ref())
}

fn event(event: &Event) -> v1::Event {
    v1::Event { at_ms: event.at_ms, index: event.index, text: event.text.to_string() }
}

/// What a committed transaction on a running VM has left undone.
fn warning(live: &Live) -> Option<String> {
    if live.frozen_leaf.is_some() {
        let text = "the disk has got an additional qcow2 leaf, because its QEMU scans the former leaf too slowly for a short \
                    pause; sdm merges the two in the background, and `sdm disk tree` shows whether that is done";
        return Some(text.to_owned());
    }
    if live.operation != Operation::Snapshot {
        return None;
    }
    live.warning.clone().map(String::from)
}

fn present_outcome(txn: &Txn, outcome: &Outcome) -> v1::Outcome {
    let snapshot = txn.live().filter(|live| live.operation == Operation::Snapshot);
    v1::Outcome {
        frozen: snapshot.map(|live| live.frozen),
        warning: txn.live().and_then(warning).unwrap_or_default(),
        attachment: outcome.attachment.map(crate::present::attachment::token),
        worker_id: outcome.worker.map(|id| id.to_string()).unwrap_or_default(),
        domain_id: outcome.domain.map(|id| id.to_string()).unwrap_or_default(),
        disk_id: outcome.disk.map(|id| id.to_string()).unwrap_or_default(),
        placement_id: outcome.placement.map(|id| id.to_string()).unwrap_or_default(),
        volume_ids: outcome.volumes.iter().map(ToString::to_string).collect(),
        bytes: outcome.bytes,
        blake3: hex(outcome.blake3),
        digest: hex(outcome.digest),
        format: outcome.format.map(|format| format.as_str().to_owned()).unwrap_or_default(),
        trash_id: outcome.trash.map(|id| id.to_string()).unwrap_or_default(),
        kept_ms: outcome.kept_ms.unwrap_or_default(),
    }
}

fn present_attempt(state: &State, txn: &Txn, attempt: &Attempt, job: Option<&Job>) -> v1::Attempt {
    v1::Attempt {
        token: attempt.token.to_string(),
        number: attempt.number,
        worker_id: attempt.worker.to_string(),
        worker: state.worker_label(attempt.worker),
        source_worker: attempt.source_worker.map(|id| state.worker_label(id)).unwrap_or_default(),
        assigned_ms: attempt.assigned_ms,
        checkpoint_bytes: attempt.checkpoint_bytes.saturating_add(super::live::copied_bytes(txn)),
        total_bytes: job.map_or(0, |job| job.total_bytes),
    }
}

fn locks(state: &State, txn: &Txn) -> Vec<String> {
    let set = txn.lock.and_then(|id| state.locks.get(&id));
    let words = |(resource, mode)| format!("{mode} {}", state.resource_name(resource));
    set.map_or_else(Vec::new, |set| set.resources.iter().map(words).collect())
}

/// When the phase times out, or 0 if it never does.
fn deadline_ms(state: &State, txn: &Txn, work: Option<&Work>) -> u64 {
    match (&txn.phase, work) {
        (Phase::Waiting { deadline_ms }, _) => *deadline_ms,
        (Phase::Running, Some(Work { attempt: Some(attempt), .. })) => attempt.peer_deadline_ms,
        // Work that is queued, unsettled, paused or waiting for QEMU's result has no timeout.
        (Phase::Running, Some(Work { queued: Some(_), .. })) => 0,
        (Phase::Running, Some(work)) if work.is_unsettled() || txn.paused || txn.needs_result() => 0,
        (Phase::Running, Some(work)) => work.unassigned_since_ms.saturating_add(state.meta.settings.unassigned_max_ms),
        _ => 0,
    }
}

/// The endpoint to which a client connects to send or read the data. `request::ownership` adds the ticket.
fn transfer(state: &State, txn: &Txn, attempt: &Attempt) -> Option<v1::Transfer> {
    let volumes = &txn.marker.as_ref()?.volumes;
    let volume = match txn.spec.describe().transfer? {
        // An increment is followed by a new leaf.
        Transfer::Import => volumes.iter().nth_back(1).or(volumes.first())?,
        Transfer::Export => volumes.last()?,
    };
    Some(v1::Transfer {
        address: state.workers.get(&attempt.worker)?.identity.address.clone(),
        ticket: Default::default(),
        token: attempt.token.to_string(),
        volume_id: volume.to_string(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_state::Sample;
    use sdm_proto::ids::TxnId;

    fn shown(sample: &Sample, id: TxnId) -> v1::Transaction {
        transaction(&sample.state, sample.state.txns.get(&id).unwrap())
    }

    #[test]
    fn running_move_shows_attempt_locks_and_history() {
        let mut sample = Sample::with_disk();
        let id = sample.begin_move("web-01", "nfs2");
        sample.checkpoint(1 << 19);
        let txn = shown(&sample, id);
        assert_eq!((txn.kind.as_str(), txn.phase.as_str()), ("disk-move", "running"));
        assert_eq!(txn.objects, ["disk/web-01", "domain/nfs1", "domain/nfs2"]);
        assert_eq!((txn.locks.len(), txn.attempts, txn.deadline_ms), (3, 1, 0));
        let attempt = txn.attempt.unwrap();
        assert_eq!((attempt.worker.as_str(), attempt.number), ("a", 1));
        assert_eq!((attempt.checkpoint_bytes, attempt.total_bytes), (1 << 19, 1 << 20));
        assert!(txn.transfer.is_none(), "a move's ticket is for workers only");
        assert!(!txn.job_id.is_empty() && !txn.history.is_empty());
        assert!(without_history(&sample.state, sample.state.txns.get(&id).unwrap()).history.is_empty());
    }

    #[test]
    fn running_import_shows_upload_target() {
        let mut sample = Sample::with_disk();
        let id = sample.begin_import("db-01", "nfs1");
        let txn = shown(&sample, id);
        let transfer = txn.transfer.unwrap();
        assert_eq!(transfer.address, sample.worker("a").identity.address);
        assert_eq!(transfer.token, txn.attempt.unwrap().token);
        assert!(transfer.ticket.is_empty() && !transfer.volume_id.is_empty());
        assert!(txn.deadline_ms > sample.state.meta.clock_ms, "there is no sender yet");
        sample.lose("a");
        let txn = shown(&sample, id);
        assert!(txn.transfer.is_none() && txn.attempt.is_none());
        assert!(txn.retry_at_ms > 0 && txn.deadline_ms > 0);
        assert!(txn.last_error.contains("worker a is lost"), "{}", txn.last_error);
    }

    #[test]
    fn outcome_names_created_objects() {
        let sample = Sample::with_disk();
        let disk = sample.disk("web-01");
        let txn = shown(&sample, disk.created_by);
        let outcome = txn.outcome.unwrap();
        assert_eq!((txn.phase.as_str(), outcome.disk_id), ("committed", disk.id.to_string()));
        assert_eq!(outcome.blake3, "07".repeat(32));
        assert!(txn.refusal.is_none() && txn.attempt.is_none() && txn.job_id.is_empty());
        assert_eq!(txn.attempts, 1);
    }

    #[test]
    fn a_refused_transaction_carries_its_refusal() {
        let mut sample = Sample::with_disk();
        let id = sample.begin_import("web-01", "nfs1");
        let txn = shown(&sample, id);
        assert_eq!((txn.phase.as_str(), txn.refusal.unwrap().reason.as_str()), ("refused", "DISK_EXISTS"));
    }
}
