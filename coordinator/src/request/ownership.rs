//! Reserves sessions, request ids and transfer tickets for the principal that created them, and for admins. Ids and
//! fencing tokens are not secret, so knowing one proves nothing. The name of a member or worker is only its own.

use crate::consensus::core::Core;
use crate::present;
use crate::request::call::Call;
use sdm_proto::ids::TxnId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::tls;
use sdm_proto::tls::CertificateInfo;
use sdm_proto::tls::Role;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::command::SessionRef;
use sdm_state::tables::sessions::Holder;
use sdm_state::tables::txn::Txn;

/// Refuses a caller that acts as another member or worker than its certificate names.
pub(crate) fn check_name(role: Role, name: &str) -> Result<(), Refusal> {
    let Some(caller) = tls::caller().filter(|caller| caller.principal.name != name) else { return Ok(()) };
    let message = format!("{} may not act as {role} {name:.128}", caller.principal);
    Err(Refusal::new(Class::Denied, Reason::WrongPrincipal, message)
        .hint(format!("use the --name, --data-dir and --tls-dir of one and the same {role}")))
}

/// Refuses another principal's client session. The caller's command refuses an unknown one.
pub(crate) fn check_session(state: &State, caller: Option<&CertificateInfo>, id: u64) -> Result<(), Refusal> {
    match state.sessions.get(&id).map(|row| &row.holder) {
        Some(Holder::Client(label)) => tls::check_owner(caller, label, format_args!("session {id}")),
        Some(Holder::Worker(_)) | None => Ok(()),
    }
}

/// Like `check_session`, for a request that has not read the state.
pub(crate) async fn check_sessions(
    core: &Core,
    caller: Option<&CertificateInfo>,
    sessions: &[SessionRef],
) -> Result<(), Refusal> {
    if caller.is_none_or(|caller| caller.principal.role == Role::Admin) {
        return Ok(());
    }
    let mut view = core.view();
    if !sessions.iter().all(|session| view.state.sessions.contains(&session.id)) {
        // This member may be behind. Boxed, so that the common case has a small future.
        view = Box::pin(async { Call::begin(core).read().await }).await?;
    }
    sessions.iter().try_for_each(|session| check_session(&view.state, caller, session.id))
}

/// Whether the caller has the role admin, or the cluster has no roles.
pub(crate) fn is_admin() -> bool {
    tls::caller().is_none_or(|caller| caller.principal.role == Role::Admin)
}

/// `action` is the subject of the refusal's sentence.
pub(crate) fn require_admin(action: &str) -> Result<(), Refusal> {
    if is_admin() {
        return Ok(());
    }
    Err(Refusal::new(Class::Denied, Reason::RoleDenied, format!("{action} needs the role admin"))
        .hint("use an identity with that role"))
}

/// Refuses the request id of another principal, whose transaction the caller would take for its own.
pub(crate) fn check_request_id(txn: &Txn) -> Result<(), Refusal> {
    tls::check_owner(tls::caller().as_deref(), &txn.initiator, format_args!("request id {}", txn.id))
        .map_err(|refusal| refusal.hint("use that identity or an admin's, or a new request id (sdm request-id)"))
}

/// Adds the ticket of a running import or export, if the caller may use it. No other code reveals a ticket.
pub(crate) fn with_ticket(
    state: &State,
    caller: Option<&CertificateInfo>,
    mut shown: v1::Transaction,
) -> v1::Transaction {
    let may_transfer = caller.is_none_or(|caller| matches!(caller.principal.role, Role::Operator | Role::Admin));
    if may_transfer
        && let Some(transfer) = shown.transfer.as_mut()
        && let Some(txn) = shown.id.parse::<TxnId>().ok().and_then(|id| state.txns.get(&id))
        && tls::check_owner(caller, &txn.initiator, "the ticket").is_ok()
        && let Some(attempt) = present::current_work(state, txn).and_then(|work| work.sent_attempt())
    {
        transfer.ticket = attempt.ticket.clone().into();
    }
    shown
}

/// The transaction as the caller of the current call may see it.
pub(crate) fn transaction_for_caller(state: &State, txn: &Txn) -> v1::Transaction {
    with_ticket(state, tls::caller().as_deref(), present::transaction(state, txn))
}
