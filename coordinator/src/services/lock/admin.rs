//! Shows, releases and breaks locks for an operator. A dry run performs the same checks as `apply` on a linearizable
//! view, and proposes nothing.

use super::request;
use crate::consensus::core::Core;
use crate::present;
use crate::request::call::Call;
use crate::request::ownership::check_sessions;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::tls;
use sdm_proto::tls::attributed;
use sdm_proto::wire::v1;
use sdm_state::Command;
use sdm_state::State;
use sdm_state::command::BreakLock;
use sdm_state::tables::locks::LockSet;
use sdm_state::tables::locks::Owner;

/// Limits the initiator, which is stored in the event.
const BY_BYTES_MAX: usize = 256;

fn shown(core: &Core, state: &State, lock: &LockSet) -> v1::Lock {
    present::lock(state, lock, core.display_clock_ms(state))
}

/// Describes what releasing or breaking the lock would do.
fn dry_run_effects(state: &State, lock: &LockSet, verb: &str) -> Vec<String> {
    let mut lines = vec![format!(
        "lock {} on {} would be {verb} ({})",
        lock.id,
        state.describe_lock_resources(lock),
        state.describe_lock_owner(lock)
    )];
    if let (Owner::Session(_), Some(txn)) = (lock.owner, lock.txn) {
        lines.push(format!(
            "the lock would pass to transaction {txn}, which runs under it, until that transaction ends"
        ));
    }
    if let Owner::Txn(txn) = lock.owner {
        lines.push(format!("transaction {txn} would be aborted"));
    }
    lines.extend(state.waiters_behind(lock, 8).into_iter().map(|waiter| {
        format!("lock {} would have one fewer lock to wait for ({})", waiter.id, state.describe_lock_owner(waiter))
    }));
    lines
}

pub(crate) async fn get_lock(core: &Core, request: v1::GetLockRequest) -> Result<v1::GetLockResponse, Refusal> {
    let id = request::lock_id(&request.id)?;
    let view = Call::begin(core).read().await?;
    let state = &view.state;
    Ok(v1::GetLockResponse { lock: Some(shown(core, state, state.known_lock(id)?)), revision: state.applied_index() })
}

/// Treats a missing lock as success. It existed when the call started, so either its holder released it, or this call's
/// proposal was applied and the reply was lost in a leader change.
fn ignore_not_found(answer: Result<(), Refusal>) -> Result<(), Refusal> {
    match answer {
        Err(refusal) if refusal.reason == Reason::LockNotFound => Ok(()),
        answer => answer,
    }
}

pub(crate) async fn release_lock_of(
    core: &Core,
    request: v1::ReleaseLockOfRequest,
) -> Result<v1::ReleaseLockOfResponse, Refusal> {
    let id = request::lock_id(&request.id)?;
    let session = request.session.map(|key| request::session(Some(key))).transpose()?;
    if let Some(session) = session {
        check_sessions(core, tls::caller().as_deref(), &[session]).await?;
    }
    let call = Call::begin(core);
    let view = call.read().await?;
    let state = &view.state;
    state.check_release(id, session)?;
    let row = state.known_lock(id)?;
    let lock = Some(shown(core, state, row));
    if request.dry_run {
        return Ok(v1::ReleaseLockOfResponse { lock, would: dry_run_effects(state, row, "released") });
    }
    // `check_release` has already refused a request without a session.
    let session = request::session(request.session)?;
    tracing::info!(lock = id, session = session.id, "releasing a lock at an operator's request");
    ignore_not_found(call.propose_answer(Command::ReleaseLockOf { session, lock: id }).await.map(drop))?;
    Ok(v1::ReleaseLockOfResponse { lock, would: Vec::new() })
}

pub(crate) async fn break_lock(core: &Core, request: v1::BreakLockRequest) -> Result<v1::BreakLockResponse, Refusal> {
    let id = request::lock_id(&request.id)?;
    let reason = request::why(request.reason)?;
    if reason.trim().is_empty() {
        return Err(Refusal::new(Class::Invalid, Reason::ReasonMissing, "a reason is required to break a lock")
            .hint("pass --reason TEXT; the reason is recorded in the events"));
    }
    let by = attributed(request.initiator.chars().filter(|c| !c.is_control()).take(BY_BYTES_MAX / 4).collect());
    let call = Call::begin(core);
    let view = call.read().await?;
    let state = &view.state;
    state.check_break(id)?;
    let row = state.known_lock(id)?;
    let lock = Some(shown(core, state, row));
    if request.dry_run {
        return Ok(v1::BreakLockResponse { lock, would: dry_run_effects(state, row, "broken") });
    }
    tracing::warn!(lock = id, by, reason, "breaking a lock at an operator's request");
    ignore_not_found(call.propose_answer(Command::BreakLock(BreakLock { lock: id, reason, by })).await.map(drop))?;
    Ok(v1::BreakLockResponse { lock, would: Vec::new() })
}
