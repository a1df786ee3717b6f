//! Describes what must happen next for an open transaction: who must act, by when, what happens at that deadline, and
//! which commands an operator can run instead of waiting.

use super::live;
use super::transaction::current_work;
use crate::present::leases::forecast_suffix;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::job_control::SpeedLimit;
use sdm_state::job_control::SpeedLimits;
use sdm_state::plan::shared_storage::leases;
use sdm_state::shared_storage::forecasts;
use sdm_state::shared_storage::forecasts::Forecast;
use sdm_state::shared_storage::lockspaces;
use sdm_state::step_of_request;
use sdm_state::tables::cluster::workers::Worker;
use sdm_state::tables::tasks::Awaited;
use sdm_state::tables::tasks::Task;
use sdm_state::tables::txn::MergeMethod;
use sdm_state::tables::txn::Phase;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::Txn;
use sdm_state::tables::txn::live::Stage;
use sdm_state::tables::work::Attempt;
use sdm_state::tables::work::Owner;
use sdm_state::tables::work::Pin;
use sdm_state::tables::work::QueuedJob;
use sdm_state::tables::work::Work;
use sdm_state::tasks::open_step;

/// Returns `None` for a finished transaction.
pub(crate) fn next_action(state: &State, txn: &Txn) -> Option<v1::Standing> {
    let (status, commands) = describe(state, txn)?;
    Some(v1::Standing { next_commands: commands.into_iter().map(|next| next.command).collect(), ..status })
}

/// The commands of [`next_action`], each with its purpose. Returns `None` for a finished transaction.
pub(crate) fn next_commands(state: &State, txn: &Txn) -> Option<Vec<v1::WayOut>> {
    describe(state, txn).map(|(_, commands)| commands)
}

pub(in crate::present) fn suggest(purpose: &str, command: String) -> v1::WayOut {
    v1::WayOut { text: purpose.to_owned(), command }
}

pub(in crate::present) fn retry(txn: &Txn) -> v1::WayOut {
    suggest("retry now", format!("sdm txn retry {}", txn.id))
}

pub(in crate::present) fn confirm_down(worker: &str, session: u64) -> v1::WayOut {
    let command = format!("sdm worker confirm-down {worker} --session {session} --reason WHY");
    suggest("if the host is really down, confirm it", command)
}

pub(in crate::present) type NextAction = (v1::Standing, Vec<v1::WayOut>);

fn describe(state: &State, txn: &Txn) -> Option<NextAction> {
    if txn.phase == Phase::Running
        && let Some(task) = txn.task()
    {
        return Some(of_task(state, txn, task));
    }
    if txn.awaits_replica() {
        return Some(of_replica_request(state, txn));
    }
    let settings = &state.meta.settings;
    let mut action = match &txn.phase {
        Phase::Waiting { deadline_ms } => waiting(state, txn, *deadline_ms),
        Phase::Running if txn.phase_name() == "fencing" => fencing(state, txn),
        Phase::Running => match current_work(state, txn) {
            Some(Work { queued: Some(place), .. }) => queued(state, txn, place),
            Some(work) => match &work.attempt {
                Some(attempt) => running(state, txn, attempt),
                None => match &work.pinned {
                    Some(pin) => pinned(state, txn, work, pin),
                    None => unassigned(state, txn, work),
                },
            },
            None if state.is_leaving_for(txn) => (
                v1::Standing {
                    state: "running".to_owned(),
                    awaits: "removal of the domain's remaining rows from the catalog".to_owned(),
                    ..Default::default()
                },
                Vec::new(),
            ),
            None => (v1::Standing { state: "running".to_owned(), ..Default::default() }, Vec::new()),
        },
        Phase::Committed(_) | Phase::Aborted(_) | Phase::Refused(_) => return None,
    };
    live::adjust(state, txn, &mut action);
    let (mut status, mut commands) = action;
    if txn.paused && SpeedLimits::new(state).of(txn) == SpeedLimit::Paused {
        commands.insert(0, suggest("continue the job", format!("sdm job resume {}", txn.job_id().unwrap_or_default())));
        // The other states need someone else to act as well.
        if matches!(status.state.as_str(), "running" | "queued" | "unassigned") {
            status = v1::Standing {
                state: "paused".to_owned(),
                owner_kind: "operator".to_owned(),
                awaits: "a request to resume the job, which keeps its locks until then".to_owned(),
                ..Default::default()
            };
        }
    }
    if let Some(forecast) = forecasts::forecast_of(state, txn) {
        status.awaits += &forecast_suffix(state, txn);
        if let Forecast::Due(at_ms) = forecast {
            status.deadline_ms = at_ms;
            "the host is fenced, and the work continues on another worker".clone_into(&mut status.at_deadline);
        }
        if matches!(forecast, Forecast::Due(_) | Forecast::Unknown) {
            status.owner_kind = "nobody".to_owned();
            status.owner = String::new();
            commands.insert(0, suggest("wait for sanlock to fence the host", format!("sdm txn watch {}", txn.id)));
        }
    }
    if let Some(work) = current_work(state, txn) {
        status.attempt = work.attempts;
        status.attempts_max = work.attempts_allowed(settings.attempts_max);
        status.last_error = work.last_error.clone().unwrap_or_default().into();
    }
    if let Some(ending) = &txn.pending_abort {
        // An abort is already recorded, so another one is not suggested.
        let end = if txn.gives_back() {
            "after ownership of the domain is released"
        } else if txn.needs_result() {
            "unless QEMU has finished the operation by then, in which case it is committed"
        } else if txn.merges_by(MergeMethod::CommitDown)
            && let Spec::DeleteSnapshot { disk, volume, .. } = txn.spec
        {
            commands.push(suggest("finish the deletion afterwards", format!("sdm snapshot delete {disk} {volume}")));
            "and the disk keeps its content, but the snapshot no longer exists"
        } else if txn.is_merge_in_place() {
            "and the disk keeps its content"
        } else {
            "unless the in-place change has finished by then, in which case it is committed"
        };
        status.awaits = format!("{}; then the transaction is aborted ({}), {end}", status.awaits, ending.message);
    } else if let Some(effect) = live::abort_effect(txn) {
        if txn.live_stage().is_some_and(Stage::can_cancel) {
            commands.push(suggest(&format!("abort the transaction: {effect}"), format!("sdm txn abort {}", txn.id)));
        }
    } else if txn.merges_by(MergeMethod::CommitDown) && txn.preparation().is_none() && state.may_be_aborted(txn) {
        let purpose = "abort the transaction: the disk keeps its content, but a snapshot that has lost its name does not \
                       return; the abort takes effect when the worker reports or is fenced";
        commands.push(suggest(purpose, format!("sdm txn abort {}", txn.id)));
    } else if !state.is_leaving_for(txn) && state.may_be_aborted(txn) {
        let purpose = "abort the transaction: the files that it created become garbage immediately, and existing data \
                       is unchanged; an in-place change ends when its worker reports or is fenced";
        commands.push(suggest(purpose, format!("sdm txn abort {}", txn.id)));
    }
    Some((status, commands))
}

/// A task waits for whatever its step waits for.
fn of_task(state: &State, txn: &Txn, task: &Task) -> NextAction {
    let step = open_step(state, txn).and_then(|step| describe(state, step));
    let (mut status, mut commands) = step.unwrap_or_else(|| between_steps(state, txn, task));
    commands.retain(|next| !next.command.starts_with("sdm txn watch") && !next.command.starts_with("sdm txn abort"));
    commands.push(suggest("wait for the task to finish", format!("sdm txn watch {}", txn.id)));
    if txn.pending_abort.is_some() {
        status.awaits += "; then the task is aborted, unless that was its last step";
    } else {
        let purpose = "abort the task: the disks of an incomplete VM are deleted, and other finished steps stay";
        commands.push(suggest(purpose, format!("sdm txn abort {}", txn.id)));
    }
    (status, commands)
}

/// A sync, a prune or a deletion waits for whatever its step waits for.
fn of_replica_request(state: &State, txn: &Txn) -> NextAction {
    let (status, mut commands) =
        step_of_request(state, txn).and_then(|step| describe(state, step)).unwrap_or_else(|| {
            let awaits = "the leader to begin the next step".to_owned();
            (
                v1::Standing {
                    state: "running".to_owned(),
                    owner_kind: "nobody".to_owned(),
                    awaits,
                    ..Default::default()
                },
                Vec::new(),
            )
        });
    commands.retain(|next| !next.command.starts_with("sdm txn watch"));
    commands.push(suggest("wait for the transaction to finish", format!("sdm txn watch {}", txn.id)));
    (status, commands)
}

fn between_steps(state: &State, txn: &Txn, task: &Task) -> NextAction {
    let mut commands = Vec::new();
    let (word, owner_kind, at_deadline) = match super::task::awaited(task) {
        Some(Awaited::Client) => ("waiting_for_peer", "command", "the task is aborted, and its new disks are deleted"),
        _ if txn.paused => {
            commands.push(suggest("continue the job", format!("sdm job resume {}", txn.job_id().unwrap_or_default())));
            ("paused", "operator", "")
        }
        Some(Awaited::Worker) => {
            commands.push(suggest("list the workers", "sdm worker list".to_owned()));
            ("unassigned", "nobody", "the next step is tried without that worker")
        }
        Some(Awaited::Garbage(_) | Awaited::Metadata) | None => ("running", "nobody", ""),
    };
    let until_ms = task.wait.as_ref().and_then(|wait| wait.until_ms).unwrap_or(0);
    let status = v1::Standing {
        state: word.to_owned(),
        owner_kind: owner_kind.to_owned(),
        owner: if owner_kind == "command" { txn.initiator.clone() } else { String::new() },
        deadline_ms: if at_deadline.is_empty() { 0 } else { until_ms },
        at_deadline: at_deadline.to_owned(),
        awaits: super::task::wait_text(state, txn, task),
        ..Default::default()
    };
    (status, commands)
}

/// Explains why an abort would be deferred, and until when. Returns `None` if it would take effect immediately.
pub(crate) fn abort_deferral(state: &State, txn: &Txn) -> Option<String> {
    if txn.awaits_replica() {
        return Some("the sync first deletes what it has made, and commits if it already has its point".to_owned());
    }
    if let Some(step) = open_step(state, txn) {
        let is_final_stage = !state.may_be_aborted(step);
        return abort_deferral(state, step).or_else(|| is_final_stage.then(|| "its step must finish first".to_owned()));
    }
    if let Some(effect) = live::abort_effect(txn) {
        return Some(effect.to_owned());
    }
    if txn.is_measuring() && !txn.phase.is_final() {
        return Some(
            "an abort is already recorded, and takes effect when a worker has read the disk's size".to_owned(),
        );
    }
    if state.must_measure_before_abort(txn) && state.abort_awaits(txn).is_none() {
        return Some(
            "the result of the last attempt is unknown; the abort would be recorded, and take effect when a \
                 worker has read the disk's size: if the disk has grown, the resize is committed"
                .to_owned(),
        );
    }
    if state.abort_awaits(txn).is_none() && current_work(state, txn).is_some_and(|work| work.must_take_lease) {
        return Some(
            "an earlier attempt may still hold the sanlock lease; the abort would be recorded, and take effect when a \
             worker has held the lease"
                .to_owned(),
        );
    }
    if state.abort_awaits(txn).is_none() && state.abort_awaits_size(txn) {
        return Some(
            "a fenced attempt may have grown the volume; the abort would be recorded, and take effect when a worker \
             has read the volume's size"
                .to_owned(),
        );
    }
    let worker = state.abort_awaits(txn)?;
    let name = state.worker_label(worker);
    let session = state.workers.get(&worker).and_then(Worker::last_session).unwrap_or_default();
    let done = if txn.is_merge_in_place() { "" } else { " if the change has finished by then, it is committed;" };
    Some(format!(
        "worker {name} is changing the disk or domain in place; the abort would be recorded, and take effect \
             when the attempt ends or the worker is fenced (sdm worker confirm-down {name} --session {session} \
             --reason WHY);{done} the transaction keeps its locks until then{}",
        forecast_suffix(state, txn)
    ))
}

/// The last attempt was interrupted during an in-place write.
fn pinned(state: &State, txn: &Txn, work: &Work, pin: &Pin) -> NextAction {
    let name = state.worker_label(pin.worker);
    let row = state.workers.get(&pin.worker);
    let session = row.and_then(Worker::last_session).unwrap_or(pin.session);
    let commands = if row.is_some_and(Worker::is_live) {
        vec![retry(txn), suggest("show the worker", format!("sdm worker show {name}"))]
    } else {
        vec![confirm_down(&name, session)]
    };
    let status = v1::Standing {
        state: "pinned".to_owned(),
        owner_kind: "worker".to_owned(),
        owner: name.clone(),
        next_retry_ms: work.retry_at_ms,
        awaits: format!(
            "pinned to worker {name} until the next attempt there ends, the host reboots, or the worker is \
                 confirmed down: the last attempt's in-place writes may not have reached the storage yet"
        ),
        waits_for: vec![v1::Blocker {
            kind: "worker".to_owned(),
            id: name,
            description: "its attempt was interrupted during an in-place write".to_owned(),
        }],
        ..Default::default()
    };
    (status, commands)
}

fn waiting(state: &State, txn: &Txn, deadline_ms: u64) -> NextAction {
    let lock = txn.lock.and_then(|id| state.locks.get(&id));
    let blockers: Vec<u64> = lock.map(|lock| state.lock_blockers(lock)).unwrap_or_default();
    let named = blockers.iter().filter_map(|id| state.locks.get(id));
    let waits_for: Vec<v1::Blocker> = named
        .map(|other| v1::Blocker {
            kind: "lock".to_owned(),
            id: other.id.to_string(),
            description: format!(
                "{} on {}",
                crate::present::holder(state, other),
                state.describe_lock_resources(other)
            ),
        })
        .collect();
    let explain = |id| suggest("see what blocks the transaction", format!("sdm lock explain {id}"));
    let commands = blockers.first().map(explain).into_iter().collect();
    let status = v1::Standing {
        state: "waiting_for_locks".to_owned(),
        owner_kind: "lock".to_owned(),
        owner: blockers.first().map(ToString::to_string).unwrap_or_default(),
        deadline_ms,
        at_deadline: "the transaction is refused (LOCK_WAIT_OVER) and nothing is changed".to_owned(),
        awaits: "release of the locks ahead of it in the queue".to_owned(),
        waits_for,
        ..Default::default()
    };
    (status, commands)
}

fn running(state: &State, txn: &Txn, attempt: &Attempt) -> NextAction {
    let owner = txn.job.map_or(Owner::Step(txn.id), Owner::Job);
    let worker = state.worker_label(attempt.worker);
    let commands = vec![suggest("wait for the transaction to finish", format!("sdm txn watch {}", txn.id))];
    if attempt.peer_deadline_ms > 0 {
        let status = v1::Standing {
            state: "waiting_for_peer".to_owned(),
            owner_kind: "command".to_owned(),
            owner: txn.initiator.clone(),
            deadline_ms: attempt.peer_deadline_ms,
            at_deadline: "the transaction is aborted because no client is connected to its data stream".to_owned(),
            awaits: format!("a connection from the client to worker {worker}"),
            ..Default::default()
        };
        return (status, commands);
    }
    let hang = state.hang_deadline_ms(owner, attempt);
    let (word, awaits) = if attempt.queued {
        ("queued", format!("the end of earlier work, because worker {worker} or its source has no room"))
    } else {
        ("running", format!("a report from worker {worker} that attempt {} is complete", attempt.number))
    };
    let status = v1::Standing {
        state: word.to_owned(),
        owner_kind: "worker".to_owned(),
        owner: worker.clone(),
        deadline_ms: hang.unwrap_or(0),
        at_deadline: if hang.is_some() { "the attempt is abandoned and a new one starts" } else { "" }.to_owned(),
        awaits,
        ..Default::default()
    };
    (status, commands)
}

fn queued(state: &State, txn: &Txn, place: &QueuedJob) -> NextAction {
    let commands = vec![
        suggest("wait for the transaction to finish", format!("sdm txn watch {}", txn.id)),
        suggest("see the jobs that hold the slots", "sdm job list".to_owned()),
    ];
    let status = v1::Standing {
        state: "queued".to_owned(),
        owner_kind: "nobody".to_owned(),
        awaits: format!("the end of other jobs, so that {}", super::phase_text::free_slot(state, place)),
        ..Default::default()
    };
    (status, commands)
}

fn unassigned(state: &State, txn: &Txn, work: &Work) -> NextAction {
    let retries = work.retry_at_ms > state.meta.clock_ms;
    let deadline_ms = work.unassigned_since_ms.saturating_add(state.meta.settings.unassigned_max_ms);
    let mut commands = vec![retry(txn), suggest("list the workers", "sdm worker list".to_owned())];
    let mut status = v1::Standing {
        state: if retries { "retrying" } else { "unassigned" }.to_owned(),
        owner_kind: "nobody".to_owned(),
        deadline_ms,
        at_deadline: if state.may_be_aborted(txn) {
            "the transaction is aborted (NO_WORKER), and the files that it created become garbage"
        } else {
            "the transaction keeps waiting because it cannot be rolled back; waiting loses no data"
        }
        .to_owned(),
        next_retry_ms: work.retry_at_ms,
        awaits: if retries {
            "the next attempt, after a backoff that grows with each failure".to_owned()
        } else {
            "a live worker that reaches the storage".to_owned()
        },
        ..Default::default()
    };
    let lockspace = leases::needed_lockspace(state, Owner::Step(txn.id));
    if let Some(lockspace) = lockspace.filter(|needed| !lockspaces::has_joined_worker(state, needed.domain)) {
        status.awaits = format!("a worker that has joined the sanlock lockspace of domain {}", lockspace.name);
        commands = vec![suggest("see the workers' state in the lockspace", "sdm status".to_owned())];
    }
    if work.must_take_lease {
        status.deadline_ms = 0;
        status.at_deadline = String::new();
        "an attempt that gets the sanlock lease, which an earlier one may still hold".clone_into(&mut status.awaits);
    }
    (status, commands)
}

fn fencing(state: &State, txn: &Txn) -> NextAction {
    let (worker, session) = state.writer_of(txn).unwrap_or_default();
    let name = state.worker_label(worker);
    let commands = vec![confirm_down(&name, session)];
    let status = v1::Standing {
        state: "fencing".to_owned(),
        owner_kind: "operator".to_owned(),
        owner: name.clone(),
        awaits: format!(
            "proof that worker {name} (session {session}) has stopped writing: the worker reports, its host \
                 returns after a reboot, or an operator confirms that it is down"
        ),
        waits_for: vec![v1::Blocker {
            kind: "worker".to_owned(),
            id: name.clone(),
            description: "lost during an in-place write, not fenced".to_owned(),
        }],
        ..Default::default()
    };
    (status, commands)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_state::Sample;
    use sdm_proto::ids::TxnId;
    use sdm_state::Command;
    use sdm_state::tables::work::Report;

    fn of(sample: &Sample, id: TxnId) -> v1::Standing {
        next_action(&sample.state, sample.state.txns.get(&id).unwrap()).unwrap()
    }

    #[test]
    fn wait_shows_blocking_lock_deadline_and_next_command() {
        let mut sample = Sample::with_disk();
        let mover = sample.begin_move("web-01", "nfs2");
        let waiting = sample.begin_delete("web-01");
        let lock = sample.state.txns.get(&mover).unwrap().lock.unwrap();
        let action = of(&sample, waiting);
        assert_eq!((action.state.as_str(), action.owner_kind.as_str()), ("waiting_for_locks", "lock"));
        assert_eq!(action.owner, lock.to_string());
        assert!(action.deadline_ms > sample.state.meta.clock_ms && !action.at_deadline.is_empty());
        assert_eq!(action.next_commands[0], format!("sdm lock explain {lock}"));
        assert!(action.waits_for[0].description.contains("disk/web-01"), "{action:?}");
    }

    #[test]
    fn import_without_sender_is_owned_by_its_command() {
        let mut sample = Sample::with_disk();
        let id = sample.begin_import("db-01", "nfs1");
        let action = of(&sample, id);
        assert_eq!((action.state.as_str(), action.owner_kind.as_str()), ("waiting_for_peer", "command"));
        assert!(action.deadline_ms > 0 && action.attempt == 1 && action.attempts_max == 6);
    }

    #[test]
    fn lost_worker_shows_no_owner_a_retry_and_a_deadline() {
        let mut sample = Sample::with_disk();
        let id = sample.begin_move("web-01", "nfs2");
        assert_eq!(of(&sample, id).state, "running");
        sample.lose("a");
        let action = of(&sample, id);
        assert_eq!((action.state.as_str(), action.owner_kind.as_str()), ("retrying", "nobody"));
        assert!(action.next_retry_ms > 0 && action.deadline_ms > action.next_retry_ms);
        assert!(action.last_error.contains("worker a is lost"), "{}", action.last_error);
        assert!(action.next_commands.contains(&format!("sdm txn retry {id}")));
        sample.pass(5_000);
        assert_eq!(of(&sample, id).state, "unassigned");
    }

    #[test]
    fn interrupted_in_place_work_shows_pinned_host_and_abort_blocker() {
        let mut sample = Sample::with_disk();
        let disk = sample.disk("web-01").id;
        let id = sample.begin(Spec::ResizeDisk { disk, size: 1 << 30 });
        let died = Report::Failed { reason: "PROCESS_DIED".into(), message: "signal 9".into(), hint: String::new() };
        sample.report(died);
        let action = of(&sample, id);
        assert_eq!((action.state.as_str(), action.owner.as_str(), action.deadline_ms), ("pinned", "a", 0));
        assert!(action.awaits.starts_with("pinned to worker a until"), "{action:?}");
        assert_eq!(action.next_commands[0], format!("sdm txn retry {id}"));
        let row = |sample: &Sample| sample.state.txns.get(&id).unwrap().clone();
        let later = abort_deferral(&sample.state, &row(&sample)).unwrap();
        assert!(later.contains("keeps its locks until then"), "{later}");
        sample.lose("a");
        let action = of(&sample, id);
        assert!(action.next_commands[0].starts_with("sdm worker confirm-down a --session "), "{action:?}");
        assert!(action.next_commands.contains(&format!("sdm txn abort {id}")));
        sample.apply(Command::Abort { txn: id, reason: "no more".into() });
        let action = of(&sample, id);
        assert!(
            action.awaits.contains("then the transaction is aborted") && action.awaits.contains("no more"),
            "{action:?}"
        );
        assert!(!action.next_commands.iter().any(|command| command.starts_with("sdm txn abort")), "{action:?}");
        assert!(abort_deferral(&sample.state, &row(&sample)).is_some(), "it is not over yet");
    }

    #[test]
    fn finished_transaction_has_no_next_action() {
        let sample = Sample::with_disk();
        let txn = sample.state.txns.get(&sample.disk("web-01").created_by).unwrap();
        assert!(next_action(&sample.state, txn).is_none());
    }
}
