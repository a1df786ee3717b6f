//! Proposes a worker's report until `apply` replies or the connection ends. Retries are safe, because the state accepts
//! a report only for the current attempt, and only once.

use crate::consensus::core::Core;
use crate::consensus::core::Proposed;
use sdm_proto::limits;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_state::Command;
use std::time::Duration;
use tokio::time::Instant;

/// Pause after a proposal that found no leader in time.
const PAUSE: Duration = Duration::from_millis(500);

/// Retries the proposal until it is answered.
pub(super) async fn deliver(core: Core, command: Command) -> Result<Proposed, Refusal> {
    loop {
        let deadline = Instant::now() + limits::CALL_TIMEOUT;
        match core.propose(command.clone(), deadline).await {
            Err(refusal) if is_passing(&refusal) => {
                tracing::debug!(kind = command.kind(), %refusal, "retrying a proposal");
                tokio::time::sleep(PAUSE).await;
            }
            answer => return answer,
        }
    }
}

fn is_passing(refusal: &Refusal) -> bool {
    matches!(refusal.class, Class::Unavailable | Class::Timeout)
}
