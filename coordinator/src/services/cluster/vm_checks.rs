//! Status warnings about VMs whose disks cannot be released or changed, because their host's worker is lost or does not
//! drive libvirt, or because QEMU uses an unexpected chain; and about guests that are paused or frozen, or
//! that died with their host, or whose QEMU has a known fault.

use super::status_checks::push_warnings;
use sdm_proto::human::clock_text;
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
    push_warnings(checks, Reason::VmInterrupted, interruptions(state));
    for (code, is_frozen) in [(Reason::GuestPaused, false), (Reason::GuestFrozen, true)] {
        let halted = state.runs.values().filter_map(|run| {
            let condition = runs::condition(state, run).filter(|condition| condition.is_frozen() == is_frozen)?;
            let vm = runs::vm_label(&run.name);
            let host = state.worker_label(run.worker());
            Some((format!("VM {vm} on host {host} {}", condition.text()), condition.hint(state, run)))
        });
        push_warnings(checks, code, halted.collect());
    }
    // A worker that has just connected reports the option before its domains.
    let plain = state.workers.values().filter(|worker| !worker.runs_vms && !worker.domains.is_empty());
    let disabled = plain.filter(|worker| runs::runs_at(state, worker.identity.id).next().is_some()).map(|worker| {
        let name = &worker.identity.name;
        let message = format!("host {name} has VMs, but its worker runs without --vms and cannot tell when they stop");
        (message, "restart that worker with --vms".to_owned())
    });
    push_warnings(checks, Reason::VmsDisabled, disabled.collect());
    let unknown = state.open_txns_from(0).filter_map(|txn| {
        let cause = &txn.live()?.unknown.as_ref()?.message;
        Some((
            format!("transaction {} ({}) needs an operator: {cause}", txn.id, txn.summary),
            runs::exit_hint(state, txn)?,
        ))
    });
    push_warnings(checks, Reason::ChainUnknown, unknown.collect());
    let missing = state.runs.values().flat_map(|run| runs::missing_disks::warnings(state, run));
    push_warnings(checks, Reason::VmDiskMissing, missing.collect());
    push_warnings(checks, Reason::ForeignChain, runs::foreign_chain::warnings(state).collect());
    push_warnings(checks, Reason::QemuFault, runs::qemu::warnings(state));
}

/// The message and the hint for each VM that died with its host.
fn interruptions(state: &State) -> Vec<(String, String)> {
    let mut warnings = Vec::new();
    for row in state.definitions.values() {
        let Some(interruption) = &row.interruption else { continue };
        let message = format!(
            "VM {} went down with host {} (noticed {}), and has not started since",
            runs::vm_label(&row.definition.name),
            interruption.host,
            clock_text(interruption.at_ms, state.meta.clock_ms)
        );
        let vm = runs::definition_word(state, &row.definition);
        let hint =
            format!("start it on a host with `sdm vm start {vm}`, or leave it stopped: `sdm vm acknowledge {vm}`");
        warnings.push((message, hint));
    }
    warnings
}
