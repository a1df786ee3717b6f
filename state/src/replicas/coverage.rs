//! Resolves the VM or the disks of a replica, and finds what its newest point lacks of them.

use super::backups::with_restore_hint;
use crate::runs::VmParts;
use crate::runs::vm_label;
use crate::state::State;
use crate::state::replicas::backs_up_vms;
use crate::state::replicas::is_vm_deleted;
pub use crate::state::replicas::present_source;
use crate::tables::replicas::Exclusion;
use crate::tables::replicas::Point;
use crate::tables::replicas::Replica;
use crate::tables::replicas::ReplicaDisk;
use crate::tables::replicas::SourceStatus;
use crate::tables::runs::Run;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::ids::DiskId;
use sdm_proto::ovirt::Uuid;
use sdm_proto::text::shell_word;
use sdm_vm_xml as xml;
use std::collections::BTreeSet;

/// The device names of the VM's writable disks that are not in the catalog, now or after its next start.
#[must_use]
pub fn foreign_devices(state: &State, vm: Uuid) -> BTreeSet<String> {
    let defined = state.definitions.get(&vm).map(|row| xml::foreign_devices(&row.definition.xml));
    let running = state.runs.get(&vm).and_then(|run| run.foreign_devices.clone());
    defined.into_iter().chain(running).flatten().collect()
}

/// The VM's run, if neither a definition nor a worker tells its disks outside the catalog.
pub(super) fn unexamined_run(state: &State, vm: Uuid) -> Option<&Run> {
    state.runs.get(&vm).filter(|run| run.foreign_devices.is_none() && !state.definitions.contains(&vm))
}

/// The disks that a sync would copy now, with the excluded ones. Without its VM, a replica continues with the last disks.
pub(crate) fn subject_disks(state: &State, replica: &Replica) -> Vec<DiskId> {
    let wanted = replica.disks.iter().filter(|disk| disk.is_wanted());
    let Some(parts) = replica.vm.map(|vm| VmParts::of(state, vm)).filter(|parts| parts.exists()) else {
        return wanted.map(|disk| present_source(state, disk)).collect();
    };
    let mut disks = parts.written_now_or_later();
    if state.meta.feature_level < LEVEL_11 {
        return disks;
    }
    // A lost disk must leave the VM before that can start, but the replica has its only copy.
    for own in wanted.filter(|own| own.target.is_some()) {
        let id = present_source(state, own);
        let is_lost = !state.disks.contains(&id) || (backs_up_vms(state) && may_be_lost(state, own, id));
        if is_lost && !disks.contains(&id) {
            disks.push(id);
        }
    }
    disks
}

fn may_be_lost(state: &State, own: &ReplicaDisk, id: DiskId) -> bool {
    let was_missing = own.source == id && own.source_status == SourceStatus::Missing;
    let is_reached = state.domain_of_disk(id).is_some_and(|domain| state.workers_reaching(domain).next().is_some());
    was_missing || !is_reached || state.chain(id).any(|row| !row.legal || row.fault().is_some())
}

/// Whether the VM lacks the source, or lacked it before the VM ended.
pub(crate) fn has_left_vm(state: &State, vm: Option<Uuid>, own: &ReplicaDisk) -> bool {
    let Some(parts) = vm.filter(|_| backs_up_vms(state)).map(|vm| VmParts::of(state, vm)) else { return false };
    if parts.exists() { !parts.written_now_or_later().contains(&present_source(state, own)) } else { own.has_left_vm }
}

/// What a replica leaves out although it is not excluded.
pub struct Omission {
    /// Such as "disk web-data, which is no longer in the cluster".
    pub text: String,
    pub hint: String,
}

#[must_use]
pub fn omissions(state: &State, replica: &Replica) -> Vec<Omission> {
    if replica.is_removed || is_vm_deleted(state, replica) {
        return Vec::new();
    }
    let mut found = replica.vm.map(|vm| vm_omissions(state, replica, vm)).unwrap_or_default();
    let mut disks = subject_disks(state, replica);
    disks.retain(|id| !replica.policy.excludes(*id));
    for id in &disks {
        let own = replica.current_disks().find(|disk| disk.source == *id || disk.successor == Some(*id));
        match own.and_then(|own| namesake_omission(state, replica, own, &disks)) {
            Some(omission) => found.push(omission),
            None => found.extend(disk_omission(state, replica, *id, own)),
        }
    }
    found
}

fn exclusion_hint(replica: &Replica, word: &str) -> String {
    format!("if that is intended: sdm replica set {} --exclude {}", replica.name, shell_word(word))
}

fn sync_hint(replica: &Replica) -> String {
    format!("sdm replica sync {}", replica.name)
}

fn vm_omissions(state: &State, replica: &Replica, vm: Uuid) -> Vec<Omission> {
    let name = &replica.name;
    let version = |point: &Point| state.vm_versions.get(&(replica.created_by.uuid(), point.sync));
    let is_defined = state.definitions.contains(&vm);
    if !is_defined && !state.runs.contains(&vm) {
        let last = replica.points.iter().rev().filter_map(version).find(|version| version.definition.id == vm);
        let label = last.map_or_else(|| vm.to_string(), |version| vm_label(&version.definition.name).to_string());
        return vec![Omission {
            text: format!("VM {label}, which neither runs nor is defined"),
            hint: format!(
                "to copy the VM that replaces it: sdm replica set {name} --vm VM; to copy only its last disks: sdm replica \
                 set {name} --no-vm"
            ),
        }];
    }
    let mut found = Vec::new();
    let lacks_definition = |point: &Point| version(point).is_none_or(|version| version.definition.id != vm);
    if is_defined && replica.points.last().is_some_and(lacks_definition) {
        let text = "the VM's definition, which its newest point does not have yet".to_owned();
        found.push(Omission { text, hint: sync_hint(replica) });
    }
    if let Some(run) = unexamined_run(state, vm) {
        found.push(Omission {
            text: "any disks of the VM that are not in the catalog, because its worker has not reported them"
                .to_owned(),
            hint: format!(
                "a worker reports them within seconds, from release 0.5 and feature level 11 on; or store the VM's \
                 definition: sdm vm define FILE; its host: sdm worker show {}",
                shell_word(&state.worker_label(run.worker()))
            ),
        });
    }
    for device in foreign_devices(state, vm) {
        if !replica.policy.excluded.contains(&Exclusion::Device(device.clone())) {
            let text = format!("the VM's disk {device}, which is not in the catalog");
            let hint = format!("import that disk with `sdm disk import`; {}", exclusion_hint(replica, &device));
            found.push(Omission { text, hint });
        }
    }
    found
}

/// An operator names disks by their names, so another disk that has taken a source's name may be the one that is meant.
fn namesake_omission(state: &State, replica: &Replica, own: &ReplicaDisk, disks: &[DiskId]) -> Option<Omission> {
    let namesake = state.disk_named(&own.name)?;
    if replica.vm.is_some() || disks.contains(&namesake.id) || replica.policy.excludes(namesake.id) {
        return None;
    }
    let include = format!("sdm replica set {} --include {}", replica.name, own.name);
    let exclusion = exclusion_hint(replica, own.name.as_str());
    let (source, hint) = match state.disks.get(&own.source) {
        Some(source) => (
            format!("the source that is now called {}", source.name),
            format!("to copy it instead: {include} --exclude {}; {exclusion}", source.name),
        ),
        None => (
            "a deleted source".to_owned(),
            format!(
                "to copy it: {include}; {exclusion}; in both cases, the deleted source's points expire unless you hold them"
            ),
        ),
    };
    Some(Omission { text: format!("disk {}, which has taken the name of {source}", own.name), hint })
}

fn disk_omission(state: &State, replica: &Replica, id: DiskId, own: Option<&ReplicaDisk>) -> Option<Omission> {
    let Some(disk) = state.disks.get(&id) else {
        let label = own.map_or_else(|| id.to_string(), |disk| disk.name.to_string());
        let exclusion = exclusion_hint(replica, &label);
        return Some(Omission {
            text: format!("disk {label}, which is no longer in the cluster"),
            hint: format!("if its domain was detached: sdm domain attach PATH; {exclusion}; its backups then expire"),
        });
    };
    if own.is_some_and(|own| has_left_vm(state, replica.vm, own)) {
        return Some(Omission {
            text: format!("disk {}, which may have been lost when it left the VM; its last point is kept", disk.name),
            hint: format!("{}; its backups then expire", exclusion_hint(replica, disk.name.as_str())),
        });
    }
    if own.is_some_and(|own| own.source == id && own.source_status == SourceStatus::Missing) {
        let hint =
            format!("look for its files: sdm disk verify {}; when they are back: {}", disk.name, sync_hint(replica));
        return Some(Omission {
            text: format!("disk {}, which was missing at the last sync; its last point is kept", disk.name),
            hint: with_restore_hint(state, id, hint),
        });
    }
    let newest = replica.points.last()?;
    if own.is_some_and(|own| has_source(replica, newest, own)) {
        return None;
    }
    let text = format!("disk {}, which its newest point does not have yet", disk.name);
    Some(Omission { text, hint: sync_hint(replica) })
}

/// Whether the point has this entry's chain, and that chain has data of the entry's present source.
pub(super) fn has_source(replica: &Replica, point: &Point, own: &ReplicaDisk) -> bool {
    !own.is_new_source && own.target.is_some_and(|target| replica.targets_of(point).contains(&target))
}
