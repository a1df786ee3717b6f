//! The health of a VM: its guest, its definition, its disks, and the hosts that run it.

use super::Finding;
use super::Health;
use super::hosts;
use super::volumes;
use sdm_proto::human::clock_text;
use sdm_proto::ids::DiskId;
use sdm_proto::reason::Reason;
use sdm_state::State;
use sdm_state::live::txn_of_disk;
use sdm_state::runs;
use sdm_state::runs::GUEST_CHAIN_LIMIT;
use sdm_state::tables::definitions::DefinedVm;
use sdm_state::tables::runs::Run;
use sdm_state::tables::txn::Txn;
use uuid::Uuid;

pub(crate) fn of_vm(state: &State, id: Uuid, now_unix_ms: u64) -> Health {
    let mut parts = Vec::new();
    let mut disks: Vec<DiskId> = Vec::new();
    if let Some(run) = state.runs.get(&id) {
        for worker in run.sides.iter().filter_map(|side| state.workers.get(&side.worker)) {
            parts.push(hosts::session(state, worker));
            // A worker that does not drive libvirt cannot tell whether the VM still runs.
            parts.push(hosts::libvirt(state, worker).unwrap_or_default());
        }
        parts.extend(run_findings(state, run).into_iter().map(Health::Bad));
        let txns = run.disks.keys().filter_map(|disk| txn_of_disk(state, *disk));
        parts.extend(txns.filter_map(|txn| unknown_chain(state, txn)).map(Health::Bad));
        disks.extend(run.disks.keys());
    }
    if let Some(row) = state.definitions.get(&id) {
        parts.extend(definition_findings(state, row).into_iter().map(Health::Bad));
        disks.extend(row.definition.disks());
    }
    for disk in disks {
        parts.push(state.disks.get(&disk).map_or(Health::Unknown, |disk| volumes::of_disk(state, disk, now_unix_ms)));
    }
    Health::worst(parts)
}

pub(crate) fn run_findings(state: &State, run: &Run) -> Vec<Finding> {
    let mut findings = Vec::new();
    if let Some(condition) = runs::condition(state, run) {
        let code = if condition.is_frozen() { Reason::GuestFrozen } else { Reason::GuestPaused };
        let vm = runs::vm_label(&run.name);
        let message = format!("VM {vm} on host {} {}", state.worker_label(run.worker()), condition.text());
        findings.push(Finding::new(code, message, condition.hint(state, run)));
    }
    for (message, hint) in runs::missing_disks::warnings(state, run) {
        findings.push(Finding::new(Reason::VmDiskMissing, message, hint));
    }
    findings
}

/// The worker's hint says whether only a restart of the VM helps.
pub(crate) fn unknown_chain(state: &State, txn: &Txn) -> Option<Finding> {
    let cause = txn.live()?.unknown.as_ref()?;
    let message = format!("transaction {} ({}) needs an operator: {}", txn.id, txn.summary, cause.message);
    let exit = runs::exit_hint(state, txn)?;
    let hint = if cause.hint.is_empty() { exit } else { format!("{}; otherwise, {exit}", cause.hint) };
    Some(Finding::new(Reason::ChainUnknown, message, hint))
}

pub(crate) fn definition_findings(state: &State, row: &DefinedVm) -> Vec<Finding> {
    let definition = &row.definition;
    let label = || runs::vm_label(&definition.name);
    let mut findings = Vec::new();
    if let Some(interruption) = &row.interruption {
        let message = format!(
            "VM {} went down with host {} (noticed {}), and has not started since",
            label(),
            interruption.host,
            clock_text(interruption.at_ms, state.meta.clock_ms)
        );
        let vm = runs::definition_word(state, definition);
        let hint =
            format!("start it on a host with `sdm vm start {vm}`, or leave it stopped: `sdm vm acknowledge {vm}`");
        findings.push(Finding::new(Reason::VmInterrupted, message, hint));
    }
    if row.is_firmware_outdated {
        let host = row
            .firmware_host
            .map_or_else(|| "its last host".to_owned(), |id| format!("host {}", state.worker_label(id)));
        let message = format!("only {host} has the newest firmware state of VM {}, and backups lack it", label());
        let hint = format!("the worker's log on {host} gives the cause; until that is fixed, start the VM only there");
        findings.push(Finding::new(Reason::FirmwareNotStored, message, hint));
    }
    for disk in definition.disks().filter_map(|id| state.disks.get(&id)) {
        let length = disk.volumes.len() as u64;
        if length > GUEST_CHAIN_LIMIT {
            let name = &disk.name;
            let message = format!(
                "VM {} cannot start: disk {name} has {length} volumes, and the limit is {GUEST_CHAIN_LIMIT}",
                label()
            );
            let hint = format!("delete unused snapshots: sdm snapshot delete {name} SNAPSHOT");
            findings.push(Finding::new(Reason::ChainTooLong, message, hint));
        }
    }
    findings
}
