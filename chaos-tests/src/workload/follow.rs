//! A change of the catalog, asked for and followed to its end through any member.

use super::Answer;
use super::Endpoints;
use super::Link;
use super::transactions;
use crate::history::History;
use sdm_proto::wire::v1;
use std::time::Duration;
use tonic::Response;
use tonic::Status;

/// How long a change is asked for before it is given up.
const PATIENCE: Duration = Duration::from_secs(60);

/// Between two looks.
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// How long one look may take, with its repetitions.
const LOOK_PATIENCE: Duration = Duration::from_secs(40);

/// Asks for a change under an id of its own, of one member after the other until one answers. The id is the
/// transaction's.
///
/// # Errors
/// It was refused, or nobody answers.
pub async fn ask_for<T, F: Future<Output = Result<Response<T>, Status>>>(
    members: &mut Endpoints,
    history: &History,
    call: impl Fn(Link, Option<v1::MutationHeader>) -> F,
) -> Result<String, String> {
    let id = uuid::Builder::from_random_bytes(rand::random()).into_uuid().to_string();
    history.record().request_ids.insert(id.clone());
    let header = v1::MutationHeader {
        request_id: id.clone(),
        initiator: "chaos-tests operator".to_owned(),
        ..v1::MutationHeader::default()
    };
    match members.insist(PATIENCE, |channel| call(channel, Some(header.clone()))).await.0 {
        Answer::Done(_) => Ok(id),
        Answer::Refused(refusal) => Err(refusal.to_string()),
        Answer::Unknown(why) => Err(why),
    }
}

/// Whether a transaction has its outcome.
pub fn has_ended(transaction: &v1::Transaction) -> bool {
    matches!(transaction.phase.as_str(), "committed" | "aborted" | "refused")
}

/// Looks once.
///
/// # Errors
/// No member tells.
pub async fn look(members: &mut Endpoints, id: &str) -> Result<v1::Transaction, String> {
    let call = |channel| {
        let request = v1::GetTransactionRequest { id: id.to_owned() };
        async move { transactions(channel).get_transaction(request).await }
    };
    match members.insist(LOOK_PATIENCE, call).await.0 {
        Answer::Done(v1::GetTransactionResponse { transaction: Some(now), .. }) => Ok(now),
        other => Err(format!("{other:?}")),
    }
}

/// Waits until a transaction has its outcome.
///
/// # Errors
/// After this time it is still open, or no member tells.
pub async fn follow(members: &mut Endpoints, id: &str, patience: Duration) -> Result<v1::Transaction, String> {
    let begun = tokio::time::Instant::now();
    loop {
        let standing = match look(members, id).await {
            Ok(now) if has_ended(&now) => return Ok(now),
            Ok(now) => format!("still {}: {} {}", now.phase, now.phase_reason, now.last_error),
            Err(why) => why,
        };
        if begun.elapsed() >= patience {
            return Err(format!("after {} s: {standing}", patience.as_secs()));
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}
