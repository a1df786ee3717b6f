//! Converts a job, and its pause or rate limit, to API messages.

use super::live;
use super::task;
use crate::present::domain_label;
use sdm_proto::values::Rate;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::job_control::Scope;
use sdm_state::job_control::Share;
use sdm_state::job_control::SpeedLimit;
use sdm_state::job_control::job_work;
use sdm_state::tables::txn::Phase;
use sdm_state::tables::txn::Txn;
use sdm_state::tables::txn::description::Transfer;
use sdm_state::tasks::open_step;

/// The job of a transaction in any phase. `progress` is the live progress that the worker reported, if any.
pub(crate) fn job(state: &State, txn: &Txn, speed_limit: SpeedLimit, progress: Option<v1::JobProgress>) -> v1::Job {
    let mut progress = progress.map(task::whole_progress(state, txn));
    let row = txn.job.and_then(|id| state.jobs.get(&id));
    let work = job_work(state, task::acting(state, txn));
    let attempt = work.and_then(|work| work.attempt.as_ref());
    if let (Some(progress), SpeedLimit::Paused) = (&mut progress, speed_limit) {
        // The worker's average changes only with progress.
        progress.bytes_per_second = 0;
    }
    let inherited_bytes = work.and_then(|work| work.checkpoint.as_ref()).map_or(0, |earlier| earlier.durable_bytes);
    let (total_bytes, checkpoint_bytes) = match &txn.phase {
        Phase::Committed(outcome) => (outcome.bytes, outcome.bytes),
        _ if let Some(task) = txn.task() => (task.done.bytes.saturating_add(task.remaining.bytes), task.done.bytes),
        _ => (
            row.map(|row| row.total_bytes).or(progress.as_ref().map(|live| live.total_bytes)).unwrap_or(0),
            attempt
                .map_or(0, |attempt| attempt.checkpoint_bytes)
                .max(inherited_bytes)
                .saturating_add(live::copied_bytes(txn)),
        ),
    };
    v1::Job {
        id: txn.job_id().unwrap_or_default().to_string(),
        transaction_id: txn.id.to_string(),
        kind: txn.spec.kind().to_owned(),
        state: state_name(state, txn, speed_limit).to_owned(),
        worker: attempt.map(|attempt| state.worker_label(attempt.worker)).unwrap_or_default(),
        source_worker: attempt
            .and_then(|attempt| attempt.source_worker)
            .map(|id| state.worker_label(id))
            .unwrap_or_default(),
        attempt: work.map_or(txn.attempts, |work| work.attempts),
        token: attempt.map(|attempt| attempt.token.to_string()).unwrap_or_default(),
        total_bytes,
        checkpoint_bytes,
        reserved_bytes: row.map_or(0, |row| row.reserved_bytes),
        retry_at_ms: if attempt.is_none() { work.map_or(0, |work| work.retry_at_ms) } else { 0 },
        last_error: work.map_or(&txn.last_error, |work| &work.last_error).clone().unwrap_or_default().into(),
        progress,
        summary: txn.summary.to_string(),
        throttle: throttle(state, txn, speed_limit),
    }
}

pub(crate) fn state_name(state: &State, txn: &Txn, speed_limit: SpeedLimit) -> &'static str {
    if speed_limit != SpeedLimit::Paused
        && let Some(step) = open_step(state, txn)
    {
        return state_name(state, step, speed_limit);
    }
    let exports = txn.spec.describe().transfer == Some(Transfer::Export);
    let work = job_work(state, txn);
    match work.map(|work| work.attempt.as_ref()) {
        _ if speed_limit == SpeedLimit::Paused => "paused",
        None if matches!(txn.phase, Phase::Waiting { .. }) => "waiting for locks",
        None => txn.phase.as_str(),
        Some(None) if work.is_some_and(|work| work.queued.is_some()) => "queued",
        Some(None) => "unassigned",
        Some(Some(attempt)) if attempt.queued => "queued",
        Some(Some(attempt)) if attempt.peer_deadline_ms > 0 && exports => "waiting for reader",
        Some(Some(attempt)) if attempt.peer_deadline_ms > 0 => "waiting for sender",
        Some(Some(_)) => "running",
    }
}

pub(in crate::present) fn throttle(state: &State, txn: &Txn, speed_limit: SpeedLimit) -> Option<v1::Throttle> {
    let own = v1::Throttle { limit_bytes_per_second: Rate::to_wire(txn.limit), ..Default::default() };
    Some(match speed_limit {
        SpeedLimit::Full => return None,
        SpeedLimit::Paused => v1::Throttle { paused: true, description: "paused".to_owned(), ..own },
        SpeedLimit::Limited(Share { rate, scope }) => {
            let shared = |noun: &str, name: String| (format!("{noun}/{name}"), format!(" by {noun} {name}"));
            let (limited_by, by) = match scope {
                Scope::Job(_) => ("job".to_owned(), String::new()),
                Scope::Worker(id) => shared("worker", state.worker_label(id)),
                Scope::Domain(id) => shared("domain", domain_label(state, id)),
            };
            let description = format!("limited to {rate}{by}");
            v1::Throttle { allowed_bytes_per_second: rate.0, limited_by, description, ..own }
        }
        SpeedLimit::IgnoredBy(worker) => {
            let ignored_by = state.worker_label(worker);
            let what = if txn.paused { "paused" } else { "limited" };
            let description = format!("not {what}, because worker {ignored_by} needs an upgrade");
            v1::Throttle { ignored_by, description, ..own }
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_state::Sample;
    use sdm_state::Command;
    use sdm_state::command::SessionRef;
    use sdm_state::job_control::SpeedLimits;
    use sdm_state::tables::throttle::ThrottleChange;
    use sdm_state::tables::txn::Spec;

    fn only(sample: &Sample) -> v1::Job {
        let txn = sample.state.txns.get(&sample.only_job().txn).unwrap();
        job(&sample.state, txn, SpeedLimits::new(&sample.state).of(txn), None)
    }

    #[test]
    fn a_job_runs_fails_and_waits_for_its_next_worker() {
        let mut sample = Sample::with_disk();
        sample.begin_move("web-01", "nfs2");
        let shown = only(&sample);
        assert_eq!((shown.state.as_str(), shown.kind.as_str(), shown.attempt), ("running", "disk-move", 1));
        assert_eq!(shown.summary, "move disk web-01 from nfs1 to nfs2");
        sample.lose("a");
        let shown = only(&sample);
        assert_eq!((shown.state.as_str(), shown.worker.as_str(), shown.attempt), ("unassigned", "", 1));
        assert!(shown.last_error.contains("worker a is lost"), "{}", shown.last_error);
        assert!(shown.retry_at_ms > sample.state.meta.clock_ms);
    }

    #[test]
    fn a_job_without_a_slot_is_queued_and_has_no_deadline() {
        let mut sample = Sample::with_disk();
        sample.make_disk("web-02");
        sample.apply(Command::ReportJobSlots { session: sample.session("a"), max_jobs: 1 });
        sample.begin_move("web-01", "nfs2");
        let id = sample.begin_move("web-02", "nfs2");
        let state = &sample.state;
        let txn = state.txns.get(&id).unwrap();
        let shown = job(state, txn, SpeedLimit::Full, None);
        assert_eq!((shown.state.as_str(), shown.worker.as_str(), shown.attempt), ("queued", "", 0));
        let action = crate::present::next_action(state, txn).unwrap();
        assert_eq!((action.state.as_str(), action.deadline_ms), ("queued", 0));
        assert!(super::super::phase_text::of(state, txn).starts_with("queued until a worker has a free job slot"));
    }

    #[test]
    fn an_import_waits_for_its_sender() {
        let mut sample = Sample::with_disk();
        sample.begin_import("db-01", "nfs1");
        assert_eq!(only(&sample).state, "waiting for sender");
        sample.connect_peer();
        assert_eq!(only(&sample).state, "running");
    }

    #[test]
    fn a_job_on_an_old_worker_is_not_shown_as_paused() {
        let mut sample = Sample::with_disk();
        let txn = sample.begin_move("web-01", "nfs2");
        sample.begin(Spec::Throttle(ThrottleChange::PauseJob { txn }));
        assert_eq!(only(&sample).state, "paused");
        let id = sample.worker("a").session.unwrap();
        sample.apply(Command::ReportOldWorker { session: SessionRef { id, epoch: id } });
        let shown = only(&sample);
        let throttle = shown.throttle.unwrap();
        assert_eq!((shown.state.as_str(), throttle.paused, throttle.ignored_by.as_str()), ("running", false, "a"));
    }
}
