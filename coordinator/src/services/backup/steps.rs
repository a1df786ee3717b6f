//! Proposes the log entries of a reconcile. A test can hold the member before each one.

use crate::consensus::core::Core;
use crate::request::call::Answered;
use crate::request::call::Call;
use sdm_proto::failpoint;
use sdm_proto::ids::DomainId;
use sdm_proto::refusal::Refusal;
use sdm_state::Command;
use sdm_state::State;
use sdm_state::shared_storage::block;
use sdm_state::tables::cluster::restore::Reconcile;

pub(super) async fn propose_step(core: &Core, command: Command) -> Result<Answered, Refusal> {
    _ = failpoint::hit("reconcile.step");
    Call::begin(core).propose(command).await
}

/// The command for a step that depends on a reading of the domain. `read_state` is from before that reading.
pub(super) fn step_in(read_state: &State, domain: DomainId, step: Reconcile) -> Command {
    match block::acceptance(read_state, domain) {
        Some(acceptance) => Command::ReconcileAccepted { domain, acceptance: acceptance.token, step },
        None => Command::Reconcile(step),
    }
}
