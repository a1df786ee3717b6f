//! The `TransactionService` handlers. All results derive from the state, so a watch can resume on any member.

use crate::consensus::core::Core;
use crate::history::search;
use crate::present;
use crate::request::call::Call;
use crate::request::mutation::REASON_BYTES_MAX;
use crate::request::ownership;
use crate::request::page::Page;
use crate::request::resolve;
use crate::services::Context;
use crate::services::transaction::watch::TransactionWatch;
use futures_util::Stream;
use sdm_proto::ids::TxnId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::tls;
use sdm_proto::tls::attributed;
use sdm_proto::wire::v1;
use sdm_raft_store::archive::Query;
use sdm_state::Command;
use sdm_state::State;
use sdm_state::runs;
use sdm_state::tables::tasks::Awaited;
use sdm_state::tables::txn::Phase;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::Txn;
use sdm_state::tables::txn::live::Stage;
use std::time::Duration;
use tonic::Status;

pub(crate) async fn get_transaction(
    core: &Core,
    request: v1::GetTransactionRequest,
) -> Result<v1::GetTransactionResponse, Refusal> {
    let view = Call::begin(core).read().await?;
    let state = &view.state;
    let id = resolve::txn_id_or_prefix(state, &request.id)?;
    let (transaction, archived) = match state.txns.get(&id) {
        Some(txn) => (ownership::transaction_for_caller(&core.display_state(state), txn), false),
        None => (archived(core, state, id).await?, true),
    };
    Ok(v1::GetTransactionResponse {
        transaction: Some(transaction),
        revision: state.applied_index(),
        clock_ms: core.display_clock_ms(state),
        archived,
    })
}

/// The newest transaction with this id in the history. An id can be used again once the state has pruned it.
async fn archived(core: &Core, state: &State, id: TxnId) -> Result<v1::Transaction, Refusal> {
    let query = Query { id: id.to_string(), newest_first: true, count: 1, with_history: true, ..Query::default() };
    let mut found = search::page::<v1::Transaction>(core, state, &query).await?;
    found.records.pop().ok_or_else(|| {
        let mut refusal = resolve::unknown_txn(state, id);
        if core.inner.history.is_some() {
            refusal = refusal.hint(
                "a request that was refused before it began (unknown name, invalid value) is not recorded and \
                 changed nothing, and no-ops are not archived; see sdm txn list --verbose",
            );
        }
        let cause = if found.gaps.may_exist() { "unavailable" } else { "no longer retained" };
        if let Some(first) = found.gaps.entries().iter().next() {
            let entries = format!("{}-{}", first.first, found.gaps.entries().last());
            refusal = refusal.blocker("index", entries, format!("some history of these log entries is {cause}"));
        }
        refusal
    })
}

pub(crate) async fn list_transactions(
    core: &Core,
    request: v1::ListTransactionsRequest,
) -> Result<v1::ListTransactionsResponse, Refusal> {
    let mut page_request = request.page.clone().unwrap_or_default();
    if request.with_history {
        page_request.page_size = page_request.page_size.clamp(1, HISTORY_PAGE_SIZE_MAX);
    }
    let page = Page::<u64>::parse("transactions", Some(&page_request))?;
    let kind_prefix = resolve::kind_prefix("transaction", &request.kind, &Spec::KINDS)?;
    let view = Call::begin(core).read().await?;
    let state = &view.state;
    let query = Query {
        after: page.first_key(),
        count: page.size() as u32,
        kind_prefix,
        object: request.object,
        actor: request.actor,
        since_unix_ms: request.since_unix_ms,
        until_unix_ms: request.until_unix_ms,
        since_clock_ms: if request.within_ms == 0 { 0 } else { state.meta.clock_ms.saturating_sub(request.within_ms) },
        with_history: request.with_history,
        open_only: request.open_only,
        ..Query::default()
    };
    let limit = if page_request.page_token.is_empty() { request.limit } else { 0 };
    let found = search::first_page::<v1::Transaction>(core, &core.display_state(state), &query, limit).await?;
    let gaps = search::describe::<v1::Transaction>(core, state, &query, &found.gaps).await;
    let last = if found.has_more { found.records.last() } else { None };
    let next_page_token = last.map(|txn| page.token_after(txn.began_index)).unwrap_or_default();
    let caller = tls::caller();
    let items = found.records.into_iter().map(|txn| ownership::with_ticket(state, caller.as_deref(), txn));
    let next = v1::PageResponse { next_page_token, revision: state.applied_index() };
    let (items, next) = page.shorten(items.map(|txn| (txn.began_index, txn)), next);
    Ok(v1::ListTransactionsResponse {
        items,
        page: Some(next),
        clock_ms: core.display_clock_ms(state),
        coverage: Some(v1::HistoryCoverage { gaps, truncated: found.truncated }),
    })
}

pub(crate) async fn watch_transaction(
    context: &Context,
    request: v1::WatchTransactionRequest,
) -> Result<impl Stream<Item = Result<v1::WatchTransactionResponse, Status>> + use<>, Refusal> {
    let core = &context.core;
    let id = resolve::txn_id(&request.id)?;
    let view = Call::begin(core).read().await?;
    if !view.state.txns.contains(&id) {
        return Err(resolve::unknown_txn(&view.state, id));
    }
    Ok(TransactionWatch::new(core.clone(), context.progress.clone(), id).into_stream())
}

/// The page size when histories are included, so that a page fits into one message.
const HISTORY_PAGE_SIZE_MAX: u32 = 100;

/// How long an abort waits for a VM's host to cancel a stage, so that it usually returns the final outcome.
const CANCEL_WAIT: Duration = Duration::from_secs(3);

/// Whether a worker is expected to end the transaction within moments.
fn is_being_cancelled(state: &State, id: TxnId) -> bool {
    let is_ending = |txn: &Txn| txn.is_cancelling() || txn.live_stage() == Some(Stage::Rollback);
    let acting = state.txns.get(&id).map(|txn| present::acting(state, txn));
    acting.is_some_and(|txn| is_ending(txn) && txn.fencing.is_none())
}

pub(crate) async fn abort_transaction(
    core: &Core,
    request: v1::AbortTransactionRequest,
) -> Result<v1::AbortTransactionResponse, Refusal> {
    let txn = resolve::txn_id(&request.id)?;
    if request.reason.len() > REASON_BYTES_MAX {
        let message =
            format!("the reason is too long: {} bytes, and the limit is {REASON_BYTES_MAX}", request.reason.len());
        return Err(Refusal::new(Class::Invalid, Reason::ReasonTooLong, message).hint("shorten the reason"));
    }
    if request.dry_run {
        let view = Call::begin(core).read().await?;
        let state = &view.state;
        let row = state.txns.get(&txn).ok_or_else(|| resolve::unknown_txn(state, txn))?;
        let would = abort_effects(state, row);
        return Ok(v1::AbortTransactionResponse { transaction: Some(shown(state, txn)?), would });
    }
    let call = Call::begin(core);
    let abort = Command::Abort { txn, reason: attributed(request.reason) };
    let mut view = call.propose(abort.clone()).await?.view;
    if is_being_cancelled(&view.state, txn) {
        let ended = async {
            // The state's own index skips Raft's entries, such as the first one of a new leader.
            while is_being_cancelled(&view.state, txn)
                && call.applied_here(view.applied_index().unwrap_or(0) + 1).await.is_ok()
            {
                view = core.view();
            }
        };
        _ = tokio::time::timeout(CANCEL_WAIT, ended).await;
        if view.state.txns.get(&txn).is_some_and(|row| matches!(row.phase, Phase::Committed(_))) {
            // QEMU finished first. The state has the refusal for that.
            call.propose(abort).await?;
        }
    }
    Ok(v1::AbortTransactionResponse { transaction: Some(shown(&view.state, txn)?), would: Vec::new() })
}

pub(crate) async fn renew_task(core: &Core, request: v1::RenewTaskRequest) -> Result<v1::RenewTaskResponse, Refusal> {
    let id = resolve::txn_id(&request.id)?;
    let call = Call::begin(core);
    let view = call.read().await?;
    let txn = view.state.txns.get(&id).ok_or_else(|| resolve::unknown_txn(&view.state, id))?;
    ownership::check_request_id(txn)?;
    if txn.task().and_then(|task| task.wait.as_ref()).is_some_and(|wait| wait.awaited == Awaited::Client) {
        call.propose(Command::RenewTask { task: id }).await?;
    }
    Ok(v1::RenewTaskResponse {})
}

async fn try_another_worker(
    core: &Core,
    txn: TxnId,
    request: &v1::RetryTransactionRequest,
) -> Result<v1::RetryTransactionResponse, Refusal> {
    let token = request.unreachable_token.parse().map_err(|_| {
        Refusal::new(Class::Invalid, Reason::BadToken, "unreachable_token is not a token")
            .hint("pass the token of the transaction's transfer")
    })?;
    let call = Call::begin(core);
    let mut view = call.read().await?;
    let mut would = Vec::new();
    // The client repeats its request, so one that changes nothing must not reach the log.
    if view.state.can_try_another_worker(txn, token) {
        if request.dry_run {
            would.push(format!("transaction {txn} would be assigned to another worker"));
        } else {
            view = call.propose(Command::ReportUnreachable { txn, token }).await?.view;
        }
    }
    Ok(v1::RetryTransactionResponse { transaction: Some(shown(&view.state, txn)?), would })
}

pub(crate) async fn retry_transaction(
    core: &Core,
    request: v1::RetryTransactionRequest,
) -> Result<v1::RetryTransactionResponse, Refusal> {
    let txn = resolve::txn_id(&request.id)?;
    // A task or a sync is retried through its step.
    let txn = {
        let state = &core.view().state;
        state.txns.get(&txn).map_or(txn, |row| present::acting(state, row).id)
    };
    let by = attributed(request.initiator.chars().filter(|c| !c.is_control()).take(REASON_BYTES_MAX / 16).collect());
    if !request.unreachable_token.is_empty() {
        return try_another_worker(core, txn, &request).await;
    }
    if request.dry_run {
        let view = Call::begin(core).read().await?;
        let state = &view.state;
        state.check_retry(txn)?;
        let row = state.txns.get(&txn).ok_or_else(|| resolve::unknown_txn(state, txn))?;
        let would = vec![format!("transaction {txn} would be retried now: {}", row.summary)];
        return Ok(v1::RetryTransactionResponse { transaction: Some(shown(state, txn)?), would });
    }
    let call = Call::begin(core);
    call.read().await?.state.check_retry(txn)?;
    let view = match call.propose(Command::RetryTxn { txn, by }).await {
        Ok(answered) => answered.view,
        // It was not running at the check above, so this call's proposal was applied and the reply was lost in a
        // leader change.
        Err(refusal) if refusal.reason == Reason::TxnRunning => call.read().await?,
        Err(refusal) => return Err(refusal),
    };
    Ok(v1::RetryTransactionResponse { transaction: Some(shown(&view.state, txn)?), would: Vec::new() })
}

fn shown(state: &State, id: TxnId) -> Result<v1::Transaction, Refusal> {
    let txn = state.txns.get(&id).ok_or_else(|| resolve::unknown_txn(state, id))?;
    Ok(ownership::transaction_for_caller(state, txn))
}

/// Describes what an abort would do.
fn abort_effects(state: &State, txn: &Txn) -> Vec<String> {
    if txn.awaits_replica() && !state.may_be_aborted(txn) {
        return vec![format!("transaction {} has begun to delete points: an abort would be refused", txn.id)];
    }
    if let Some(why) = present::abort_deferral(state, txn) {
        return vec![format!("transaction {} would not be aborted immediately: {why}", txn.id)];
    }
    let mut lines = match &txn.phase {
        Phase::Committed(_) => vec![format!("transaction {} is committed: an abort would be refused", txn.id)],
        Phase::Aborted(_) | Phase::Refused(_) => {
            vec![format!("nothing would change: transaction {} has already ended", txn.id)]
        }
        Phase::Waiting { .. } => vec![format!("transaction {} would stop waiting: {}", txn.id, txn.summary)],
        Phase::Running => vec![format!("transaction {} would be aborted: {}", txn.id, txn.summary)],
    };
    if let (Phase::Running, Some(task)) = (&txn.phase, txn.task()) {
        for disk in &task.disks {
            lines.push(format!("its new disk {} would be deleted", runs::disk_name_or_id(state, *disk)));
        }
    }
    if let Some(attempt) =
        present::current_work(state, present::acting(state, txn)).and_then(|work| work.attempt.as_ref())
    {
        let worker = state.worker_label(attempt.worker);
        lines.push(format!(
            "attempt {} on worker {worker} would be closed; the files that it created would become garbage",
            attempt.number
        ));
    }
    if let Some(lock) = txn.lock.and_then(|id| state.locks.get(&id)) {
        lines.push(format!("its locks would be released: {}", state.describe_lock_resources(lock)));
    }
    lines
}
