//! Submits a transaction and waits for its outcome.

use super::Answer;
use super::Endpoints;
use crate::history::History;
use sdm_client::Link;
use sdm_client::TransactionEvent;
use sdm_client::services::transactions;
use sdm_proto::wire::v1;
use std::time::Duration;
use tonic::Response;
use tonic::Status;

const SUBMIT_TIMEOUT: Duration = Duration::from_secs(60);
const READ_TIMEOUT: Duration = Duration::from_secs(40);

/// Sends a mutation under a new request id, and returns that id, which is also the transaction's.
pub async fn try_submit<T: Send, F: Future<Output = Result<Response<T>, Status>> + Send>(
    members: &mut Endpoints,
    history: &History,
    call: impl Fn(Link, Option<v1::MutationHeader>) -> F + Sync,
) -> Answer<String> {
    let id = sdm_client::new_request_id();
    history.record().request_ids.insert(id.clone());
    let header = v1::MutationHeader {
        request_id: id.clone(),
        initiator: "chaos-tests operator".to_owned(),
        ..v1::MutationHeader::default()
    };
    match members.call(SUBMIT_TIMEOUT, |channel| call(channel, Some(header.clone()))).await.0 {
        Answer::Done(_) => Answer::Done(id),
        Answer::Refused(refusal) => Answer::Refused(refusal),
        Answer::Unknown(why) => Answer::Unknown(why),
    }
}

/// Like `try_submit`, for callers that only report a failure.
pub async fn submit<T: Send, F: Future<Output = Result<Response<T>, Status>> + Send>(
    members: &mut Endpoints,
    history: &History,
    call: impl Fn(Link, Option<v1::MutationHeader>) -> F + Sync,
) -> Result<String, String> {
    match try_submit(members, history, call).await {
        Answer::Done(id) => Ok(id),
        Answer::Refused(refusal) => Err(refusal.to_string()),
        Answer::Unknown(why) => Err(why),
    }
}

pub fn has_ended(transaction: &v1::Transaction) -> bool {
    sdm_client::outcome_of(transaction).is_some()
}

pub async fn read_transaction(members: &mut Endpoints, id: &str) -> Result<v1::Transaction, String> {
    let call = |channel| {
        let request = v1::GetTransactionRequest { id: id.to_owned() };
        async move { transactions(channel).get_transaction(request).await }
    };
    match members.call(READ_TIMEOUT, call).await.0 {
        Answer::Done(v1::GetTransactionResponse { transaction: Some(now), .. }) => Ok(now),
        other => Err(format!("{other:?}")),
    }
}

/// Watches a transaction until it has committed, been aborted or been refused.
pub async fn follow(members: &mut Endpoints, id: &str, timeout: Duration) -> Result<v1::Transaction, String> {
    let deadline = tokio::time::Instant::now() + timeout;
    let (mut watch, mut state) = (members.watch(id), "no response".to_owned());
    while let Ok(event) = tokio::time::timeout_at(deadline, watch.next()).await {
        match event {
            Ok(TransactionEvent::Update(update)) => match update.transaction.unwrap_or_default() {
                now if has_ended(&now) => return Ok(now),
                now => state = format!("still {}: {} {}", now.phase, now.phase_reason, now.last_error),
            },
            Ok(TransactionEvent::MemberLost { address, cause }) => state = format!("lost {address}: {cause}"),
            // A fault can last longer than one watch retries.
            Err(error) => {
                state = error.to_string();
                members.rotate().await;
                watch = members.watch(id);
            }
        }
    }
    Err(format!("after {} s: {state}", timeout.as_secs()))
}
