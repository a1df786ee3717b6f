//! Explains locks, resources and sessions: the chain from a lock to the process that acts under it, what the lock
//! blocks, and which ways to release it are safe.

use super::parts::ExplanationExt;
use super::parts::NAMED_MAX;
use super::parts::events;
use super::parts::fact;
use super::parts::lease_facts;
use super::parts::link;
use super::parts::lock_link;
use super::parts::seconds;
use super::parts::suggestion;
use super::parts::txn_link;
use super::parts::worker_links;
use crate::present;
use sdm_proto::limits::lease_kept_ms;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::job_control::SpeedLimit;
use sdm_state::job_control::SpeedLimits;
use sdm_state::shared_storage::forecasts;
use sdm_state::shared_storage::forecasts::Forecast;
use sdm_state::tables::locks::LockSet;
use sdm_state::tables::locks::Owner;
use sdm_state::tables::locks::Resource;
use sdm_state::tables::sessions::Holder;
use sdm_state::tables::txn::Phase;
use sdm_state::tables::txn::Txn;

pub(super) fn of_lock(state: &State, id: u64, now_ms: u64) -> v1::Explanation {
    let Some(lock) = state.locks.get(&id) else { return v1::Explanation::default() };
    let held = lock.granted.is_some();
    let modes: Vec<String> =
        lock.resources.iter().map(|(resource, mode)| format!("{mode} on {}", state.resource_name(resource))).collect();
    let token = lock.granted.map(|granted| format!(", token {}", granted.token)).unwrap_or_default();
    let word = present::lock_state(state, lock);
    let since_ms = lock.granted.map_or(lock.requested_ms, |granted| granted.at_ms);
    let mut explanation = v1::Explanation {
        kind: "lock".to_owned(),
        id: id.to_string(),
        name: format!("lock/{id}"),
        title: format!("{}{token}", modes.join(", ")),
        state: word.to_owned(),
        facts: vec![fact(if held { "held for" } else { "waits since" }, format!("{} s", seconds(now_ms, since_ms)))],
        events: events(state, &[format!("lock/{id}")], owner_txn(lock)),
        ..Default::default()
    };
    explanation.blocks =
        state.waiters_behind(lock, NAMED_MAX).into_iter().map(|other| lock_link(state, "waits", other)).collect();
    if !held {
        let in_front = state.lock_blockers(lock);
        explanation.waits_for = in_front
            .iter()
            .filter_map(|id| state.locks.get(id))
            .map(|other| lock_link(state, "in front", other))
            .collect();
        let left = lock.deadline_ms.saturating_sub(now_ms).div_ceil(1000);
        explanation.add_fact("gives up in", format!("{left} s"));
        explanation.suggest("wait: the lock is granted as soon as the locks ahead of it are released", "");
        explanation.ways_out.extend(
            in_front.first().map(|id| suggestion("see what blocks the lock", format!("sdm lock explain {id}"))),
        );
    }
    match lock.owner {
        Owner::Txn(txn) => add_txn_owner(state, lock, state.txns.get(&txn), &mut explanation),
        Owner::Session(session) => add_session_owner(state, lock, session, &mut explanation),
    }
    if let Some(txn) = owner_txn(lock).and_then(|id| state.txns.get(&id)) {
        explanation.facts.extend(present::leases::lease_of(state, txn).iter().flat_map(lease_facts));
        match forecasts::forecast_of(state, txn) {
            Some(forecast @ (Forecast::Due(_) | Forecast::Unknown)) => {
                let wait = format!("wait: {}", forecast.describe(now_ms));
                explanation.ways_out.insert(0, suggestion(wait, format!("sdm txn watch {}", txn.id)));
            }
            Some(Forecast::Renews) => {
                explanation.not_safe.push("confirm-down now: the host still renews its lease, so it is up".to_owned());
            }
            Some(Forecast::NoWatchdog | Forecast::NoObserver) | None => {}
        }
    }
    explanation
}

fn owner_txn(lock: &LockSet) -> Option<sdm_proto::ids::TxnId> {
    match lock.owner {
        Owner::Txn(txn) => Some(txn),
        Owner::Session(_) => lock.txn,
    }
}

/// Adds the chain and the suggestions for a lock that a transaction owns.
fn add_txn_owner(state: &State, lock: &LockSet, txn: Option<&Txn>, explanation: &mut v1::Explanation) {
    let Some(txn) = txn else { return };
    explanation.chain = chain_of_txn(state, txn, if lock.granted.is_some() { "held for" } else { "asked for by" });
    let id = txn.id;
    let abort = format!("sdm txn abort {}", txn.id);
    if matches!(txn.phase, Phase::Waiting { .. }) {
        return explanation.suggest("abort the waiting transaction; it has changed nothing yet", abort);
    }
    if txn.needs_result() {
        explanation.ways_out = present::next_commands(state, txn).unwrap_or_default();
        let refused = state.check_break(lock.id).err();
        return explanation.not_safe.extend(refused.map(|refusal| format!("lock break: {}", refusal.message)));
    }
    let end = state.may_be_aborted(txn).then(|| {
        suggestion(
            "abort the transaction: the files that it created become garbage, and existing data is unchanged",
            abort,
        )
    });
    match state.writer_of(txn) {
        Some((worker, session)) if explanation.state == "fencing" => {
            let name = state.worker_label(worker);
            explanation.ways_out = vec![
                suggestion(format!("wait for worker {name} to return: it resumes its work automatically"), ""),
                suggestion(
                    format!(
                        "if the host is really down, confirm it; the lock is then released safely (session {session})"
                    ),
                    format!("sdm worker confirm-down {name} --session {session} --reason WHY"),
                ),
            ];
            explanation.not_safe.push(format!(
                "lock break before that: worker {name} is lost but not fenced, and may still be writing in \
                     place (an abort is recorded, and takes effect when the worker reports)"
            ));
        }
        Some((worker, _)) => {
            let name = state.worker_label(worker);
            explanation.ways_out =
                vec![suggestion(format!("wait for worker {name} to finish"), format!("sdm txn watch {id}"))];
            explanation.ways_out.extend(end);
            explanation.not_safe.push(format!("lock break: refused while worker {name} is working under the lock"));
        }
        None => {
            explanation.ways_out = vec![
                suggestion(
                    "wait: the next attempt starts automatically after the backoff, when a suitable worker is \
                     available",
                    "",
                ),
                suggestion("retry now", format!("sdm txn retry {id}")),
            ];
            explanation.ways_out.extend(end);
        }
    }
    if txn.paused
        && let Some(job) = txn.job_id()
    {
        explanation.ways_out.insert(0, suggestion("continue the paused job", format!("sdm job resume {job}")));
    }
}

/// The chain from a transaction to the session of the worker that runs it.
pub(super) fn chain_of_txn(state: &State, txn: &Txn, role: &str) -> Vec<v1::ExplainedLink> {
    let mut chain = vec![txn_link(state, role, txn.id)];
    let Some(work) = present::current_work(state, txn) else { return chain };
    let job = txn.job.and_then(|id| state.jobs.get(&id));
    let number = work.attempts;
    let mut through = match job {
        Some(job) => link("through", "job", job.id, format!("job/{}", job.id)),
        None => link("through", "step", txn.id, format!("txn/{}", txn.id)),
    };
    (through.state, through.since_ms) = match &work.attempt {
        _ if SpeedLimits::new(state).of(txn) == SpeedLimit::Paused => ("paused".to_owned(), 0),
        Some(attempt) => (if attempt.queued { "queued" } else { "running" }.to_owned(), attempt.assigned_ms),
        None if work.queued.is_some() => ("queued".to_owned(), work.unassigned_since_ms),
        None => ("unassigned".to_owned(), work.unassigned_since_ms),
    };
    let durable = job.zip(work.attempt.as_ref()).filter(|(job, _)| job.total_bytes > 0).map(|(job, attempt)| {
        format!(", {} of {} bytes copied", attempt.checkpoint_bytes.min(job.total_bytes), job.total_bytes)
    });
    let error = work.last_error.as_ref().map(|error| format!("; last error: {error}"));
    let allowed = work.attempts_allowed(state.meta.settings.attempts_max);
    // A stage that needs a result is retried beyond the limit.
    let limit = if number <= allowed { format!(" of {allowed}") } else { String::new() };
    through.text = format!("attempt {number}{limit}{}{}", durable.unwrap_or_default(), error.unwrap_or_default());
    chain.push(through);
    if let Some(attempt) = &work.attempt {
        chain.extend(worker_links(state, attempt));
    }
    chain
}

fn add_session_owner(state: &State, lock: &LockSet, id: u64, explanation: &mut v1::Explanation) {
    let lock_id = lock.id;
    let role = if lock.granted.is_some() { "held by" } else { "asked for by" };
    explanation.chain.push(session_link(state, role, id));
    explanation.add_fact("why", lock.why.clone());
    if let Some(txn) = lock.txn.and_then(|txn| state.txns.get(&txn)) {
        explanation.chain.extend(chain_of_txn(state, txn, "runs under it"));
    }
    if lock.granted.is_none() {
        return;
    }
    let ttl = state.sessions.get(&id).map_or(0, |session| lease_kept_ms(session.ttl_ms).div_ceil(1000));
    explanation.suggest("wait: the lock is released when the holder's command exits", "");
    if let Some(txn) = lock.txn {
        explanation.suggest("first abort the transaction that runs under the lock", format!("sdm txn abort {txn}"));
    }
    let release = format!("sdm lock release {lock_id} --session {id}");
    explanation.suggest(
        "if the session is yours and its command no longer needs the lock, release it; the command keeps running",
        release,
    );
    if lock.resources.keys().all(|resource| matches!(resource, Resource::User(_))) {
        explanation.suggest(
            "break the lock; the holder finds out at its next lease renewal, and its command is terminated",
            format!("sdm lock break {lock_id} --reason WHY"),
        );
        explanation.not_safe.push(
            "the next holder may run at the same time as the old command until that exits: make the resource \
                 that they write to compare SDM_LOCK_TOKEN"
                .to_owned(),
        );
    } else {
        explanation
            .suggest(format!("if the holder's host is unreachable or down, the lease expires within {ttl} s"), "");
        explanation
            .not_safe
            .push("lock break: refused, because the session's command may still be running and writing".to_owned());
    }
}

pub(super) fn session_link(state: &State, role: &str, id: u64) -> v1::ExplainedLink {
    let row = state.sessions.get(&id);
    v1::ExplainedLink {
        state: if row.is_some() { "live" } else { "ended" }.to_owned(),
        since_ms: row.map_or(0, |session| session.opened_ms),
        text: row.map(|session| holder_label(state, &session.holder)).unwrap_or_default(),
        ..link(role, "session", id, format!("session/{id}"))
    }
}

fn holder_label(state: &State, holder: &Holder) -> String {
    match holder {
        Holder::Client(label) if label.is_empty() => "a client".to_owned(),
        Holder::Client(label) => label.clone(),
        Holder::Worker(worker) => format!("worker {}", state.worker_label(*worker)),
    }
}

pub(super) fn of_session(state: &State, id: u64) -> v1::Explanation {
    let Some(session) = state.sessions.get(&id) else { return v1::Explanation::default() };
    let locks = state.locks_of_session(id);
    let mut explanation = v1::Explanation {
        kind: "session".to_owned(),
        id: id.to_string(),
        name: format!("session/{id}"),
        title: format!("lease of {}, {} s", holder_label(state, &session.holder), session.ttl_ms / 1000),
        state: "live".to_owned(),
        facts: vec![fact("epoch", session.epoch.to_string()), fact("requests done", session.last_sequence.to_string())],
        events: events(state, &[format!("session/{id}")], None),
        ..Default::default()
    };
    for lock in locks.iter().take(NAMED_MAX) {
        explanation.chain.push(lock_link(state, if lock.granted.is_some() { "holds" } else { "waits for" }, lock));
    }
    if let Holder::Worker(worker) = session.holder {
        explanation.chain.push(link("of", "worker", worker, format!("worker/{}", state.worker_label(worker))));
        explanation.suggest("explain the worker", format!("sdm explain worker/{}", state.worker_label(worker)));
    }
    explanation.facts.extend(
        session
            .broken
            .iter()
            .map(|broken| fact("broken", format!("lock {} by {}: {}", broken.lock, broken.by, broken.reason))),
    );
    if let Some(lock) = locks.first() {
        explanation.suggest("explain the session's lock", format!("sdm lock explain {}", lock.id));
    }
    explanation
}

/// Explains the holders and waiters of a resource. With exactly one holder, explains that lock instead.
pub(super) fn of_resource(state: &State, resource: &Resource, now_ms: u64) -> v1::Explanation {
    let locks = state.locks_at(resource);
    let holders: Vec<&&LockSet> = locks.iter().filter(|lock| lock.granted.is_some()).collect();
    if let [only] = holders.as_slice() {
        return of_lock(state, only.id, now_ms);
    }
    let word = state.resource_name(resource);
    let mut explanation = v1::Explanation {
        kind: "resource".to_owned(),
        id: resource.to_string(),
        name: word.clone(),
        title: if locks.is_empty() { "no holders or waiters".to_owned() } else { "held by several locks".to_owned() },
        state: if holders.is_empty() { "free" } else { "held" }.to_owned(),
        ..Default::default()
    };
    if let Resource::User(name) = resource
        && let Some(disk) = name.parse().ok().and_then(|name| state.disk_named(&name))
    {
        let what = format!("this is a user-defined name, not the lock of disk {}", disk.name);
        explanation.suggest(what, format!("sdm lock explain disk/{}", disk.name));
    }
    if let Resource::Disk(id) = resource
        && holders.is_empty()
        && let Some(attachment) = state.attachments_of(*id).next()
    {
        // An attachment blocks operations on the disk without holding a lock.
        let what = format!("the disk is {}", state.describe_attachment(attachment));
        explanation.suggest(what, format!("sdm explain {word}"));
    }
    for lock in locks.iter().take(NAMED_MAX) {
        match lock.granted {
            Some(_) => explanation.chain.push(lock_link(state, "held as", lock)),
            None => explanation.blocks.push(lock_link(state, "waits", lock)),
        }
    }
    explanation.ways_out.extend(
        holders
            .iter()
            .take(3)
            .map(|lock| suggestion(format!("explain lock {}", lock.id), format!("sdm lock explain {}", lock.id))),
    );
    explanation
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_state::Sample;
    use sdm_state::tables::txn::Spec;

    #[test]
    fn lock_shows_transaction_session_and_waiters() {
        let mut sample = Sample::with_disk();
        let mover = sample.begin_move("web-01", "nfs2");
        let waiting = sample.begin_delete("web-01");
        sample.pass(9_000);
        let lock = sample.state.txns.get(&mover).unwrap().lock.unwrap();
        let explanation = of_lock(&sample.state, lock, sample.state.meta.clock_ms);
        assert_eq!(explanation.state, "held");
        assert!(
            explanation.title.contains("X on disk/web-01") && explanation.title.contains("token 1-"),
            "{}",
            explanation.title
        );
        let chain: Vec<(&str, &str)> =
            explanation.chain.iter().map(|link| (link.role.as_str(), link.kind.as_str())).collect();
        assert_eq!(chain, [("held for", "transaction"), ("through", "job"), ("at", "worker"), ("lease", "session")]);
        assert_eq!(explanation.chain[3].state, "live");
        let [blocked] = explanation.blocks.as_slice() else { panic!("{:?}", explanation.blocks) };
        assert_eq!((blocked.position, blocked.state.as_str()), (1, "waiting"));
        assert!(blocked.text.contains(&waiting.to_string()), "{}", blocked.text);
        let commands: Vec<&str> = explanation.ways_out.iter().map(|suggestion| suggestion.command.as_str()).collect();
        assert_eq!(commands, [format!("sdm txn watch {mover}"), format!("sdm txn abort {mover}")]);
        assert!(explanation.not_safe[0].contains("worker a"), "{:?}", explanation.not_safe);
        sample.lose("a");
        let explanation = of_lock(&sample.state, lock, sample.state.meta.clock_ms);
        assert_eq!(explanation.state, "stale");
        assert!(explanation.ways_out.iter().any(|suggestion| suggestion.command == format!("sdm txn retry {mover}")));
        assert!(explanation.not_safe.is_empty(), "there is no writer: {:?}", explanation.not_safe);
    }

    #[test]
    fn lost_writers_lock_names_proof_required_to_break_it() {
        let mut sample = Sample::with_disk();
        let disk = sample.disk("web-01").id;
        let growing = sample.begin(Spec::ResizeDisk { disk, size: 1 << 40 });
        let lock = sample.state.txns.get(&growing).unwrap().lock.unwrap();
        let session = sample.worker("a").session.unwrap();
        sample.lose("a");
        let explanation = of_lock(&sample.state, lock, sample.state.meta.clock_ms);
        assert_eq!(explanation.state, "fencing");
        let confirm = format!("sdm worker confirm-down a --session {session} --reason WHY");
        assert!(
            explanation.ways_out.iter().any(|suggestion| suggestion.command == confirm),
            "{:?}",
            explanation.ways_out
        );
        assert!(
            explanation.not_safe[0].contains("lock break") && explanation.not_safe[0].contains("not fenced"),
            "{:?}",
            explanation.not_safe
        );
        let refused = sample.state.check_break(lock).unwrap_err();
        assert_eq!(refused.reason, "FENCE_REQUIRED");
        assert!(refused.hint.as_str().contains(&confirm), "{refused}");
    }

    #[test]
    fn waiting_lock_shows_blocker_and_deadline() {
        let mut sample = Sample::with_disk();
        sample.begin_move("web-01", "nfs2");
        let waiting = sample.begin_delete("web-01");
        let lock = sample.state.txns.get(&waiting).unwrap().lock.unwrap();
        let explanation = of_lock(&sample.state, lock, sample.state.meta.clock_ms);
        assert_eq!((explanation.state.as_str(), explanation.waits_for.len()), ("waiting", 1));
        assert!(
            explanation.facts.iter().any(|fact| fact.name == "gives up in" && fact.value == "300 s"),
            "{:?}",
            explanation.facts
        );
        assert!(explanation.ways_out.iter().any(|suggestion| suggestion.command == format!("sdm txn abort {waiting}")));
    }

    #[test]
    fn free_resource_is_reported_as_free() {
        let sample = Sample::with_disk();
        let explanation = of_resource(&sample.state, &Resource::User("x".into()), 0);
        assert_eq!((explanation.state.as_str(), explanation.name.as_str()), ("free", "user/x"));
    }
}
