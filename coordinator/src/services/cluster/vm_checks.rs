//! Status warnings about VMs whose disks cannot be released or changed, because their host's worker is lost or does not
//! drive libvirt, or because QEMU uses an unexpected chain; and about guests that are paused or frozen, or
//! that died with their host, or whose QEMU has a known fault.

use super::status_checks::push_findings;
use super::status_checks::push_warnings;
use crate::present::health::vms;
use sdm_proto::reason::Reason;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::runs;

pub(super) fn vm_checks(state: &State, checks: &mut Vec<v1::HealthCheck>) {
    let unfenced = runs::lost_sides(state).map(|(run, side)| {
        let vm = runs::vm_label(&run.name);
        let host = state.worker_label(side.worker);
        let message = format!("VM {vm} may still run on the lost host {host}, so it cannot start elsewhere yet");
        (message, runs::lost_hint(state, run).unwrap_or_default())
    });
    push_warnings(checks, Reason::VmUnfenced, unfenced.collect());
    push_findings(checks, state.definitions.values().flat_map(|row| vms::definition_findings(state, row)));
    push_findings(checks, state.runs.values().flat_map(|run| vms::run_findings(state, run)));
    // A worker that has just connected reports the option before its domains.
    let plain = state.workers.values().filter(|worker| !worker.runs_vms && !worker.domains.is_empty());
    let disabled = plain.filter(|worker| runs::runs_at(state, worker.identity.id).next().is_some()).map(|worker| {
        let name = &worker.identity.name;
        let message = format!("host {name} has VMs, but its worker runs without --vms and cannot tell when they stop");
        (message, "restart that worker with --vms".to_owned())
    });
    push_warnings(checks, Reason::VmsDisabled, disabled.collect());
    push_findings(checks, state.open_txns_from(0).filter_map(|txn| vms::unknown_chain(state, txn)));
    push_warnings(checks, Reason::ForeignChain, runs::foreign_chain::warnings(state).collect());
    push_warnings(checks, Reason::QemuFault, runs::qemu::warnings(state));
}
