//! Tells a rebooted host from a clone of a running one. Both have the worker's id, its machine id and a new boot id,
//! and admitting either releases the disks of the earlier boot. So a newcomer waits until the old session has ended, and
//! is refused if that session is still renewed. At a new address, even an ended session proves nothing: the original may
//! only be cut off from the members.

use crate::consensus::core::Core;
use crate::request::call::Call;
use sdm_proto::ids::WorkerId;
use sdm_proto::limits;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_state::Command;
use sdm_state::State;
use sdm_state::tables::cluster::workers::Worker;
use sdm_state::tables::cluster::workers::WorkerIdentity;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::PoisonError;
use std::time::Duration;

/// A session that lasts this long under one leader has been renewed.
const RENEWED_AFTER_MS: u64 = 2 * limits::lease_kept_ms(limits::SESSION_TTL.as_secs() * 1000);

/// Time for a leader that was stalled to expire its overdue sessions.
const EXPIRY_GRACE: Duration = Duration::from_secs(1);

/// How long `sdm status` shows a refused clone, which exits, and a waiting one, which calls every few seconds.
const REFUSED_SHOWN_MS: u64 = 600_000;
const WAITING_SHOWN_MS: u64 = 30_000;

const NEW_IDENTITY: &str = "if one host is a copy of the other, stop the copy, delete its worker's data directory, and \
                            give it its own machine id, worker name and certificate";

/// The newcomer that waits for each worker's session to end.
#[derive(Debug, Default)]
pub(super) struct Newcomers(Mutex<BTreeMap<WorkerId, Wait>>);

#[derive(Debug, PartialEq)]
struct Wait {
    session: u64,
    /// A new leader restarts all leases, so the wait restarts too.
    term: u64,
    since_ms: u64,
}

impl Newcomers {
    /// Refuses a process that may be a clone. While the class is `Unavailable`, the worker calls again.
    pub(super) async fn check(&self, core: &Core, state: &State, newcomer: &WorkerIdentity) -> Result<(), Refusal> {
        let Some(known) = state.workers.get(&newcomer.id) else { return Ok(()) };
        let old = &known.identity;
        let subject = newcomer.id.to_string();
        let report = |problem: Refusal, kept_ms| {
            core.inner.observations.record(&subject, &problem, core.clock().now_ms(), kept_ms);
            problem
        };
        let is_new_boot = old.boot_id != newcomer.boot_id;
        let has_moved = old.address != newcomer.address;
        if old.machine_id != newcomer.machine_id {
            // The state refuses another machine by itself.
            if known.is_live() {
                report(cloned(known, newcomer), REFUSED_SHOWN_MS);
            }
            return Ok(());
        }
        // A copy of a running machine's memory, or of a container, even has the same boot id.
        let may_be_clone = is_new_boot || has_moved;
        if may_be_clone && let Some(session) = known.session {
            if self.has_waited(core, newcomer.id, session) && is_still_open(core, session).await? {
                return Err(report(cloned(known, newcomer), REFUSED_SHOWN_MS));
            }
            let message = format!("waiting for session {session} of worker {} at {} to expire", old.name, old.address);
            return Err(Refusal::new(Class::Unavailable, Reason::WorkerLive, message));
        }
        let session = known.last_session().unwrap_or_default();
        let may_be_another_host = is_new_boot && has_moved;
        // The original may only be cut off from the members, and may still use its disks.
        if may_be_another_host && state.is_needed(known) && !state.fenced(old.id, session) {
            return Err(report(moved(state, known, newcomer), WAITING_SHOWN_MS));
        }
        if may_be_clone {
            core.inner.observations.clear(Reason::WorkerCloned, &subject);
        }
        Ok(())
    }

    /// Whether the session should have expired since a newcomer first called.
    fn has_waited(&self, core: &Core, worker: WorkerId, session: u64) -> bool {
        let term = core.inner.leadership.borrow().term;
        let now_ms = core.clock().now_ms();
        let mut waits = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        // An old entry belongs to an earlier newcomer. The host may really have rebooted since.
        waits.retain(|_, wait| now_ms.saturating_sub(wait.since_ms) < 3 * RENEWED_AFTER_MS);
        let known = waits.remove(&worker).filter(|wait| wait.session == session && wait.term == term);
        let wait = known.unwrap_or(Wait { session, term, since_ms: now_ms });
        let has_waited = now_ms.saturating_sub(wait.since_ms) >= RENEWED_AFTER_MS;
        if !has_waited {
            waits.insert(worker, wait);
        }
        has_waited
    }
}

/// Commits an entry first, because a leader that cannot commit cannot expire a session either.
async fn is_still_open(core: &Core, session: u64) -> Result<bool, Refusal> {
    let call = Call::begin(core);
    let term = core.inner.leadership.borrow().term;
    call.propose(Command::Tick).await?;
    tokio::time::sleep(EXPIRY_GRACE).await;
    Ok(call.read().await?.state.sessions.contains(&session) && core.inner.leadership.borrow().term == term)
}

fn cloned(known: &Worker, newcomer: &WorkerIdentity) -> Refusal {
    let old = &known.identity;
    let message = format!(
        "two hosts use the id of worker {} ({}): the one at {} is live, so the one at {} was refused",
        old.name, old.id, old.address, newcomer.address
    );
    Refusal::new(Class::Conflict, Reason::WorkerCloned, message).hint(NEW_IDENTITY)
}

fn moved(state: &State, known: &Worker, newcomer: &WorkerIdentity) -> Refusal {
    let old = &known.identity;
    let session = known.last_session().unwrap_or_default();
    let message = format!(
        "worker {} has booted at {} and must wait: it may be a clone of the host at {}, which may still use disks",
        old.name, newcomer.address, old.address
    );
    Refusal::new(Class::Unavailable, Reason::WorkerCloned, message).hint(format!(
        "if it is the same host, or the old one is down: sdm worker confirm-down {} --session {session} --reason TEXT; \
         {NEW_IDENTITY}",
        state.host_to_name(old.id)
    ))
}
