//! Runs calls that a hung mount can stall.

use sdm_client::Error;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

/// Runs on another thread, so that Ctrl-C ends the command even if the mount hangs.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, Error> {
    let ended = tokio::task::spawn_blocking(work).await;
    Ok(ended.map_err(|error| Refusal::new(Class::Internal, Reason::TransferFailed, error.to_string()))?)
}
