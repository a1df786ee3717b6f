//! Records which VMs cannot start elsewhere before this host's worker has released their disks. The record outlives the
//! worker, so a cluster manager can read it without the worker and without a quorum.

use super::NoteKind;
use super::RunDir;
use sdm_proto::guests::HostVolumes;
use sdm_proto::guests::MapMode;
use sdm_proto::token::Token;
use sdm_proto::wire::internal::v1::HostRun;
use serde::Deserialize;
use serde::Serialize;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::io;
use uuid::Uuid;

/// The content of a `NoteKind::Unreleased`.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Holding {
    vm_name: String,
    /// The grants of the VM's thin volumes. They outlast the run, and lock the disks until this host has sealed them.
    grants: BTreeSet<Token>,
}

/// Whether this host has a part in the VM's run, or must still seal one of its volumes.
pub fn holds_disks(run_dir: &dyn RunDir, vm_name: &str) -> io::Result<bool> {
    Ok(read_all(run_dir)?.values().any(|holding| holding.vm_name == vm_name))
}

/// Makes the notes match the assignments.
pub fn record(run_dir: &dyn RunDir, runs: &[HostRun], domains: &[HostVolumes]) -> io::Result<()> {
    let recorded = read_all(run_dir)?;
    let mut current = recorded.clone();
    for holding in current.values_mut() {
        holding.grants.retain(|grant| domains.iter().any(|domain| domain.growths.contains(grant)));
    }
    current.retain(|_, holding| !holding.grants.is_empty());
    for run in runs {
        let Ok(vm) = run.vm_id.parse() else { continue };
        current.entry(vm).or_default().vm_name.clone_from(&run.vm_name);
    }
    for volume in domains.iter().flat_map(|domain| &domain.volumes) {
        if let MapMode::Thin { grant, .. } = volume.mode
            && let Some(holding) = volume.vm.and_then(|vm| current.get_mut(&vm))
        {
            holding.grants.insert(grant);
        }
    }

    for vm in recorded.keys().filter(|vm| !current.contains_key(vm)) {
        run_dir.remove_note(NoteKind::Unreleased, *vm)?;
    }
    for (vm, holding) in &current {
        if recorded.get(vm) != Some(holding) {
            run_dir.write_note(NoteKind::Unreleased, *vm, &serde_json::to_vec(holding)?)?;
        }
    }
    Ok(())
}

fn read_all(run_dir: &dyn RunDir) -> io::Result<BTreeMap<Uuid, Holding>> {
    let mut holdings = BTreeMap::new();
    for vm in run_dir.noted_vms(NoteKind::Unreleased)? {
        if let Some(note) = run_dir.note(NoteKind::Unreleased, vm)? {
            holdings.insert(vm, serde_json::from_slice(&note)?);
        }
    }
    Ok(holdings)
}
