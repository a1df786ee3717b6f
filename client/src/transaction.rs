//! Watches, waits for and aborts transactions.

use crate::Cluster;
use crate::Error;
use crate::ErrorKind;
use crate::mutation::no_transaction;
use crate::services;
use crate::subscription::Received;
use crate::subscription::Subscription;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use std::time::Duration;

/// Short, because the caller has a failure to report and the transaction also ends by itself.
const TRY_ABORT_TIMEOUT: Duration = Duration::from_secs(3);

/// What a [`TransactionWatch`] reports.
#[derive(Debug)]
pub enum TransactionEvent {
    /// The current state and progress of the transaction.
    Update(Box<v1::WatchTransactionResponse>),
    /// The stream from a member broke. The watch continues at the next endpoint.
    MemberLost {
        /// The address of the member.
        address: String,
        /// The error text.
        cause: String,
    },
}

/// A watch of one transaction that continues at another member when its stream breaks.
pub struct TransactionWatch<'a> {
    id: String,
    subscription: Subscription<'a, v1::WatchTransactionResponse>,
}

impl<'a> TransactionWatch<'a> {
    /// Creates the watch. The first call of `next` sends the request.
    #[must_use]
    pub fn new(cluster: &'a Cluster, id: &str) -> Self {
        Self { id: id.to_owned(), subscription: Subscription::new(cluster) }
    }

    /// Returns the next event. Fails if a member refuses the request or no endpoint serves for a minute. Cancel safe,
    /// because every update contains the complete transaction.
    pub async fn next(&mut self) -> Result<TransactionEvent, Error> {
        let id = &self.id;
        let open = |link| {
            let request = v1::WatchTransactionRequest { id: id.clone() };
            async move { services::transactions(link).watch_transaction(request).await }
        };
        match self.subscription.next(open).await {
            Ok(Received::Message(update)) => Ok(TransactionEvent::Update(Box::new(update))),
            Ok(Received::Lost { address, cause, .. }) => Ok(TransactionEvent::MemberLost { address, cause }),
            Err(mut error) => {
                if error.kind == ErrorKind::Unavailable {
                    error.refusal.hint =
                        format!("the transaction continues; check it when a member responds: sdm txn show {id}").into();
                }
                Err(error.of_request(id))
            }
        }
    }
}

/// Waits until the transaction ends, and returns it if it committed. `observe` receives the events before the end.
pub async fn wait_for_outcome(
    cluster: &Cluster,
    txn: v1::Transaction,
    mut observe: impl FnMut(&TransactionEvent),
) -> Result<v1::Transaction, Error> {
    if let Some(outcome) = outcome_of(&txn) {
        return outcome.map(|()| txn);
    }
    let mut watch = TransactionWatch::new(cluster, &txn.id);
    loop {
        let event = watch.next().await?;
        if let TransactionEvent::Update(update) = &event
            && let Some(txn) = &update.transaction
            && let Some(outcome) = outcome_of(txn)
        {
            return outcome.map(|()| txn.clone());
        }
        observe(&event);
    }
}

/// Returns how the transaction ended, or `None` if it is still open.
#[must_use]
pub fn outcome_of(txn: &v1::Transaction) -> Option<Result<(), Error>> {
    match txn.phase.as_str() {
        "committed" => Some(Ok(())),
        "aborted" | "refused" => Some(Err(error_of(txn))),
        _ => None,
    }
}

fn error_of(txn: &v1::Transaction) -> Error {
    let mut refusal = txn.refusal.as_ref().map(Refusal::from).unwrap_or_else(|| {
        let message = format!("{} was {}: {}", txn.summary, txn.phase, txn.phase_reason);
        Refusal::new(Class::Aborted, Reason::Aborted, message)
    });
    if refusal.hint.is_empty() {
        refusal.hint = format!("for details: sdm txn show {}", txn.id).into();
    }
    let kind = match refusal.class {
        Class::Timeout if refusal.reason == Reason::LockWaitOver => ErrorKind::LockWaitExpired,
        _ => ErrorKind::TransactionFailed,
    };
    Error::new(kind, refusal).of_request(&txn.id)
}

/// Aborts an open transaction and records `reason` with the client's initiator. Idempotent; fails if it has committed.
pub async fn abort_transaction(cluster: &Cluster, id: &str, reason: &str) -> Result<v1::Transaction, Error> {
    let by = format!("by {}", cluster.initiator());
    let reason = if reason.is_empty() { by } else { format!("{reason} ({by})") };
    let request = v1::AbortTransactionRequest { id: id.to_owned(), reason, dry_run: false };
    let response = cluster.call(|link| {
        let request = request.clone();
        async move { services::transactions(link).abort_transaction(request).await }
    });
    response.await?.transaction.ok_or_else(|| no_transaction().of_request(id))
}

/// Tries for a few seconds to abort a transaction that this client cannot complete because of the reason code `cause`.
/// Returns whether the transaction has ended without committing.
pub async fn try_abort(cluster: &Cluster, id: &str, cause: &str) -> bool {
    let reason = format!("its command failed: [{cause}]");
    let result = tokio::time::timeout(TRY_ABORT_TIMEOUT, abort_transaction(cluster, id, &reason)).await;
    matches!(result, Ok(Ok(txn)) if matches!(txn.phase.as_str(), "aborted" | "refused"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_abort_without_a_hint_points_to_the_transaction() {
        let txn = v1::Transaction { id: "6b1e".into(), phase: "aborted".into(), ..Default::default() };
        let error = outcome_of(&txn).and_then(Result::err).unwrap();
        assert_eq!(error.refusal.hint.as_str(), "for details: sdm txn show 6b1e");
        assert_eq!(error.request_id.as_deref(), Some("6b1e"));
        assert_eq!((error.kind, error.outcome_unknown), (ErrorKind::TransactionFailed, false));
    }
}
