//! Opens, renews and closes client sessions. A nonce makes opening idempotent, and the leader handles renewals.

use super::request;
use crate::consensus::core::Core;
use crate::request::call::Call;
use crate::request::ownership::check_session;
use crate::request::ownership::check_sessions;
use sdm_proto::limits::SESSION_TTL;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::tls;
use sdm_proto::tls::attributed;
use sdm_proto::wire::v1;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::command::OpenSession;
use sdm_state::command::SessionOwner;
use sdm_state::command::SessionRef;
use sdm_state::tables::sessions::Holder;

fn key(session: SessionRef) -> v1::SessionKey {
    v1::SessionKey { id: session.id, epoch: session.epoch }
}

/// A worker renews and closes its own session. The local view is enough: a session id comes from an entry that is
/// applied here already, or will be soon.
fn refuse_worker_session(core: &Core, session: SessionRef, verb: &str) -> Result<(), Refusal> {
    let view = core.view();
    let Some(Holder::Worker(worker)) = view.state.sessions.get(&session.id).map(|row| &row.holder) else {
        return Ok(());
    };
    let message = format!("cannot {verb} session {}: it belongs to worker {worker}, not to a client", session.id);
    Err(Refusal::new(Class::Denied, Reason::NotAClient, message).hint("a worker's session lasts while the worker runs"))
}

pub(crate) async fn open_session(
    core: &Core,
    request: v1::OpenSessionRequest,
) -> Result<v1::OpenSessionResponse, Refusal> {
    let nonce = request::nonce(&request.nonce)?;
    let owner = SessionOwner::Client(attributed(request::label(request.label)?));
    let ttl_default = u64::try_from(SESSION_TTL.as_millis()).unwrap_or(u64::MAX);
    let ttl_ms = if request.ttl_ms == 0 { ttl_default } else { request.ttl_ms };
    let call = Call::begin(core);
    let answered = call.propose(Command::OpenSession(OpenSession { owner, ttl_ms, nonce })).await?;
    let Reply::Session { session, ttl_ms } = answered.reply else { return Err(unexpected(&answered.reply)) };
    // The nonce may be that of another principal.
    check_session(&answered.view.state, tls::caller().as_deref(), session.id)?;
    // A session that an earlier request opened has used part of its lease. Renew it, because the client counts from
    // now.
    if session.epoch != answered.index && !call.keep_alive(session).await? {
        let message = format!("session {} has ended or is about to expire", session.id);
        return Err(Refusal::new(Class::Precondition, Reason::SessionExpired, message).hint("open a new session"));
    }
    tracing::debug!(session = session.id, ttl_ms, "opened a client session");
    let cluster_id = answered.view.state.cluster_id().to_string();
    Ok(v1::OpenSessionResponse { session: Some(key(session)), ttl_ms, cluster_id })
}

pub(crate) async fn keep_alive(core: &Core, request: v1::KeepAliveRequest) -> Result<v1::KeepAliveResponse, Refusal> {
    let sessions = request::sessions(request.sessions)?;
    check_sessions(core, tls::caller().as_deref(), &sessions).await?;
    sessions.iter().try_for_each(|session| refuse_worker_session(core, *session, "renew"))?;
    let renewed = Call::begin(core).keep_all_alive(sessions).await?;
    let view = core.view();
    let rows = renewed.iter().filter_map(|session| view.state.sessions.get(&session.id));
    let broken = rows.flat_map(|row| &row.broken).map(|broken| v1::BrokenLock {
        lock_id: broken.lock.to_string(),
        by: broken.by.clone(),
        reason: broken.reason.clone(),
    });
    let broken = broken.collect();
    Ok(v1::KeepAliveResponse { acknowledged: renewed.into_iter().map(key).collect(), broken })
}

pub(crate) async fn close_session(
    core: &Core,
    request: v1::CloseSessionRequest,
) -> Result<v1::CloseSessionResponse, Refusal> {
    let session = request::session(request.session)?;
    check_sessions(core, tls::caller().as_deref(), &[session]).await?;
    refuse_worker_session(core, session, "close")?;
    Call::begin(core).propose_answer(Command::CloseSession(session)).await?;
    Ok(v1::CloseSessionResponse {})
}

/// The refusal for a reply that the command should never get.
pub(super) fn unexpected(reply: &Reply) -> Refusal {
    Refusal::new(Class::Internal, Reason::UnexpectedReply, format!("unexpected reply from the cluster: {reply}"))
        .hint("upgrade this member to the release of the others")
}
