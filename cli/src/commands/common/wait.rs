//! Waits for the outcome of a transaction and shows its progress.

use crate::output::Failure;
use crate::output::Format;
use crate::output::Progress;
use sdm_client::Cluster;
use sdm_client::TransactionEvent;
use sdm_proto::wire::v1;

/// Waits until the transaction ends, and returns it if it committed.
pub async fn wait_for_outcome(
    cluster: &Cluster,
    txn: v1::Transaction,
    label: &str,
    format: Format,
) -> Result<v1::Transaction, Failure> {
    // Started lazily, so that a transaction that has already ended shows nothing.
    let mut progress = None;
    let outcome = sdm_client::wait_for_outcome(cluster, txn, |event| {
        let progress = progress.get_or_insert_with(|| Progress::begin(label, format));
        match event {
            TransactionEvent::MemberLost { address, cause } => {
                progress
                    .note(&format!("lost the connection to the member at {address} ({cause}); trying the next one"));
            }
            TransactionEvent::Update(update) => {
                if let Some(txn) = &update.transaction {
                    show(progress, txn, update.progress.as_ref());
                }
            }
        }
    });
    Ok(outcome.await?)
}

/// Shows the bytes of a transaction's job if it has any, and otherwise its phase.
pub fn show(progress: &mut Progress, txn: &v1::Transaction, live: Option<&v1::JobProgress>) {
    progress.throttle(txn.throttle.as_ref());
    match live.filter(|live| live.total_bytes > 0) {
        Some(live) => {
            let attempt = if live.attempt > 1 { format!(" (attempt {})", live.attempt) } else { String::new() };
            let phase = format!("{}{attempt}", live.phase);
            progress.bytes(&phase, live.done_bytes, live.total_bytes, live.bytes_per_second);
        }
        None if txn.phase_reason.is_empty() => progress.state(&txn.phase),
        None if txn.phase_reason.starts_with(&txn.phase) => progress.state(&txn.phase_reason),
        None => progress.state(&format!("{}: {}", txn.phase, txn.phase_reason)),
    }
}
