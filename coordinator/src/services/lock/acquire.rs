//! Acquires and releases lock sets. `apply` decides the grant, and the proposal's reply reports it, so no read is
//! needed. A request that must wait is followed in the applied state until it is granted or removed.

use super::catalog;
use super::request;
use super::session::unexpected;
use crate::consensus::core::Core;
use crate::request::call::Call;
use crate::request::ownership::check_sessions;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::tls::CertificateInfo;
use sdm_proto::token::Token;
use sdm_proto::wire::v1;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::State;
use sdm_state::Touched;
use sdm_state::command::AcquireLocks;
use sdm_state::command::SessionRef;
use sdm_state::tables::locks::LockSet;
use sdm_state::tables::locks::Owner;
use sdm_state::tables::locks::joined;
use std::time::Duration;

/// How often a waiting request does a linearizable read to prove that this member still has a majority. If the read
/// fails, the client tries another member, which may know of the grant.
const QUORUM_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// A waiting request. It is kept here because the state drops it when the wait ends.
struct Waiting {
    id: u64,
    session: SessionRef,
    requested: AcquireLocks,
}

/// The status of a waiting request in the applied state.
enum WaitStatus {
    Waits,
    Granted(Token),
    Over(Refusal),
}

pub(super) async fn acquire(
    core: &Core,
    caller: Option<&CertificateInfo>,
    message: v1::AcquireRequest,
) -> Result<v1::AcquireResponse, Refusal> {
    let session = request::session(message.session)?;
    check_sessions(core, caller, &[session]).await?;
    let sequence = request::sequence(message.sequence)?;
    let command = AcquireLocks {
        session,
        sequence,
        resources: catalog::lock_set(core, session, sequence, &message.resources).await?,
        wait_ms: request::wait_ms(message.wait_ms)?,
        why: request::why(message.why)?,
    };
    if let Some(id) = known(&core.view().state, &command) {
        // A retry of a waiting request needs no log entry. The read proves that this member's view is current.
        let follow = async {
            Call::begin(core).read().await?;
            follow(core, &Waiting { id, session, requested: command }).await
        };
        return Ok(granted(id, Box::pin(follow).await?));
    }
    let kept = (command.wait_ms > 0).then(|| command.clone());
    let call = Call::begin(core);
    let answered = call.propose_answer(Command::AcquireLocks(command)).await?;
    match (answered.reply, kept) {
        (Reply::Lock { id, token: Some(token) }, _) => Ok(granted(id, token)),
        (Reply::Lock { id, token: None }, Some(command)) => {
            tracing::debug!(session = session.id, lock = id, "waiting for a lock");
            // Boxed, so that the common case of an immediate grant has a small future.
            let follow = async {
                call.applied_here(answered.index).await?;
                follow(core, &Waiting { id, session, requested: command }).await
            };
            Ok(granted(id, Box::pin(follow).await?))
        }
        (reply, _) => Err(unexpected(&reply)),
    }
}

/// The lock set of this request, if this member has already applied it and it may have to wait.
fn known(state: &State, command: &AcquireLocks) -> Option<u64> {
    let session = state.sessions.get(&command.session.id).filter(|row| row.epoch == command.session.epoch)?;
    match session.last_reply {
        Some(Reply::Lock { id, .. }) if command.wait_ms > 0 && session.last_sequence == command.sequence => Some(id),
        _ => None,
    }
}

fn granted(id: u64, token: Token) -> v1::AcquireResponse {
    v1::AcquireResponse { lock_id: id.to_string(), token: token.to_string() }
}

async fn follow(core: &Core, waiting: &Waiting) -> Result<Token, Refusal> {
    let mut changes = core.watch_row(Touched::Lock(waiting.id));
    loop {
        // The watch started before this read, so no change is missed.
        match waiting.status(&core.view().state) {
            WaitStatus::Waits => {}
            WaitStatus::Granted(token) => return Ok(token),
            WaitStatus::Over(refusal) => return Err(refusal),
        }
        tokio::select! {
            biased;
            () = core.closing().cancelled() => return Err(closing(core)),
            () = changes.changed() => {}
            () = tokio::time::sleep(QUORUM_CHECK_INTERVAL) => {
                Call::begin(core).read().await?;
            }
        }
    }
}

impl Waiting {
    fn status(&self, state: &State) -> WaitStatus {
        if let Some(lock) = state.locks.get(&self.id) {
            return lock.granted.map_or(WaitStatus::Waits, |granted| WaitStatus::Granted(granted.token));
        }
        let session = state.sessions.get(&self.session.id).filter(|row| row.epoch == self.session.epoch);
        WaitStatus::Over(match session {
            None => Refusal::new(
                Class::Precondition,
                Reason::SessionExpired,
                format!("session {} ended while it waited for {}", self.session.id, self.words()),
            )
            .hint("open a new session, keep it alive, and retry"),
            Some(row) if row.last_sequence > self.requested.sequence => Refusal::new(
                Class::Aborted,
                Reason::LockGivenUp,
                format!("session {} cancelled its wait for {} with a later request", self.session.id, self.words()),
            )
            .hint("retry with a new sequence number"),
            Some(row) => match &row.last_reply {
                Some(Reply::Refused(refusal)) if row.last_sequence == self.requested.sequence => refusal.clone(),
                _ => match row.broken.iter().find(|broken| broken.lock == self.id) {
                    Some(broken) => Refusal::new(
                        Class::Aborted,
                        Reason::LockBroken,
                        format!("the wait for {} was cancelled by {}: {}", self.words(), broken.by, broken.reason),
                    )
                    .hint("see sdm events --kind lock, then retry"),
                    None => self.timeout(state),
                },
            },
        })
    }

    /// Builds the timeout refusal. The blockers are looked up now: the entry that ended the wait changed nothing else.
    fn timeout(&self, state: &State) -> Refusal {
        let requested = LockSet {
            id: self.id,
            owner: Owner::Session(self.session.id),
            resources: joined(self.requested.resources.iter().cloned()),
            why: self.requested.why.clone().into(),
            requested_ms: 0,
            deadline_ms: 0,
            granted: None,
            txn: None,
        };
        let blockers = state.lock_blockers(&requested);
        let mut refusal = state.locked_refusal(&format!("lock {}", self.words()), &blockers);
        refusal.class = Class::Timeout;
        refusal.reason = Reason::LockWaitTimeout.into();
        let waited = format!("waited {} s", self.requested.wait_ms.div_ceil(1000));
        refusal.message = if blockers.is_empty() {
            format!("{waited} for {}, which is no longer held", self.words()).into()
        } else {
            format!("{waited}: {}", refusal.message).into()
        };
        let first = blockers.first().map_or_else(|| "sdm lock list".to_owned(), |id| format!("sdm lock explain {id}"));
        refusal.hint(format!("retry, wait longer, or see who holds the lock: {first}"))
    }

    /// Names the first few resources.
    fn words(&self) -> String {
        let resources = &self.requested.resources;
        let mut words: Vec<String> = resources.iter().take(3).map(|(resource, _)| resource.to_string()).collect();
        if resources.len() > words.len() {
            words.push(format!("{} more", resources.len() - words.len()));
        }
        words.join(", ")
    }
}

fn closing(core: &Core) -> Refusal {
    let message = format!("member {} is shutting down; the request keeps its place in the queue", core.member_name());
    Refusal::new(Class::Unavailable, Reason::MemberStops, message)
        .hint("retry on another member with the same sequence number")
}

pub(super) async fn release(
    core: &Core,
    caller: Option<&CertificateInfo>,
    message: v1::ReleaseRequest,
) -> Result<v1::ReleaseResponse, Refusal> {
    let session = request::session(message.session)?;
    check_sessions(core, caller, &[session]).await?;
    let sequence = request::sequence(message.sequence)?;
    // Lock id 0 means the lock of the session's previous request.
    let lock = if message.lock_id.is_empty() { 0 } else { request::lock_id(&message.lock_id)? };
    match Call::begin(core).propose_answer(Command::ReleaseLocks { session, sequence, lock }).await {
        Ok(_) => Ok(v1::ReleaseResponse {}),
        // The cancelled request never arrived. If it arrives later, it is refused.
        Err(refusal) if lock == 0 && refusal.reason == Reason::LockNotFound => Ok(v1::ReleaseResponse {}),
        Err(refusal) => Err(refusal),
    }
}
