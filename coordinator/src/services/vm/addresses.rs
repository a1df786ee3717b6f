//! Asks a VM's host for the IP addresses of the guest. They are not stored, so they are never outdated.

use crate::consensus::core::Core;
use crate::request::worker_call;
use crate::request::worker_call::WorkerClient;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::wire::internal::v1 as wire;
use sdm_state::State;
use sdm_vm_xml as xml;
use std::time::Duration;
use uuid::Uuid;

/// Longer than the worker waits for the guest agent.
const ANSWER_WITHIN: Duration = Duration::from_secs(3);

const NONE_FOUND: &str = "the guest has none yet, or it needs qemu-guest-agent to report one from another DHCP server";

/// Empty for a VM that is stopped or has no interface. The error says why a guest's addresses are unknown.
pub(super) async fn of_guest(core: &Core, state: &State, vm: Uuid) -> Result<Vec<String>, String> {
    let Some(host) = state.runs.get(&vm).and_then(|run| state.workers.get(&run.worker())) else {
        return Ok(Vec::new());
    };
    let started = state.definitions.get(&vm).map(|row| row.started_with.as_ref().unwrap_or(&row.definition));
    if started.is_some_and(|definition| xml::mac_addresses(&definition.xml).is_empty()) {
        return Ok(Vec::new());
    }
    if !host.is_live() {
        return Err("the worker of its host is lost".to_owned());
    }
    if !host.supports(LEVEL_11) {
        return Err("the worker of its host is too old to report them".to_owned());
    }
    let request = wire::GetGuestAddressesRequest { vm_id: vm.to_string() };
    let call = async |mut client: WorkerClient| client.get_guest_addresses(request).await;
    match worker_call::ask_for(ANSWER_WITHIN, core, host.identity.id, &host.identity.address, call).await {
        Ok(answer) if answer.has_interface && answer.addresses.is_empty() => Err(NONE_FOUND.to_owned()),
        Ok(answer) => Ok(answer.addresses),
        Err(refusal) => Err(refusal.message.to_string()),
    }
}
