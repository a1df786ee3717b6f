//! Finds the disks that a replica should have, and those that it leaves out.

use crate::state::State;
use crate::tables::replicas::Exclusion;
use crate::tables::replicas::Replica;
use crate::tables::replicas::SourceStatus;
use sdm_proto::ids::DiskId;
use sdm_proto::ovirt::Uuid;
use sdm_proto::text::shell_word;
use sdm_vm_xml as xml;

/// The disks that the VM writes now or after its next start. `None` if it neither runs nor is defined.
#[must_use]
pub fn vm_disks(state: &State, vm: Uuid) -> Option<Vec<DiskId>> {
    let run = state.runs.get(&vm);
    let defined = state.definitions.get(&vm);
    if run.is_none() && defined.is_none() {
        return None;
    }
    let mut disks: Vec<DiskId> = run.iter().flat_map(|run| run.writable_disks()).collect();
    for disk in defined.iter().flat_map(|row| row.definition.writable_disks()) {
        if !disks.contains(&disk) {
            disks.push(disk);
        }
    }
    Some(disks)
}

/// The device names of the VM's writable disks that are not in the catalog.
#[must_use]
pub fn foreign_devices(state: &State, vm: Uuid) -> Vec<String> {
    state.definitions.get(&vm).map(|row| xml::foreign_devices(&row.definition.xml)).unwrap_or_default()
}

/// A disk that a replica leaves out although it is not excluded.
pub struct Omission {
    /// Such as "disk web-data, which is no longer in the cluster".
    pub text: String,
    pub hint: String,
}

#[must_use]
pub fn omissions(state: &State, replica: &Replica) -> Vec<Omission> {
    if replica.is_removed {
        return Vec::new();
    }
    let name = &replica.name;
    let exclude = |word: &str| format!("if that is intended: sdm replica set {name} --exclude {}", shell_word(word));
    let wanted = replica.vm.and_then(|vm| vm_disks(state, vm)).unwrap_or_else(|| {
        replica
            .disks
            .iter()
            .filter(|disk| disk.source_status != SourceStatus::Dropped)
            .map(|disk| disk.source)
            .collect()
    });
    let newest = replica.points.last().map(|point| replica.targets_of(point));
    let mut found = Vec::new();
    for id in wanted.into_iter().filter(|id| !replica.policy.excludes(*id)) {
        let own = replica.disks.iter().find(|disk| disk.source == id);
        let Some(disk) = state.disks.get(&id) else {
            let label = own.map_or_else(|| id.to_string(), |disk| disk.name.to_string());
            found.push(Omission {
                text: format!("disk {label}, which is no longer in the cluster"),
                hint: format!(
                    "if its domain was detached: sdm domain attach PATH; {}; its backups then expire",
                    exclude(&label)
                ),
            });
            continue;
        };
        let target = own.and_then(|disk| disk.target);
        if newest.as_ref().is_some_and(|targets| target.is_none_or(|target| !targets.contains(&target))) {
            let text = format!("disk {}, which its newest point does not have yet", disk.name);
            found.push(Omission { text, hint: format!("sdm replica sync {name}") });
        }
    }
    for device in replica.vm.map(|vm| foreign_devices(state, vm)).unwrap_or_default() {
        if !replica.policy.excluded.contains(&Exclusion::Device(device.clone())) {
            let text = format!("the VM's disk {device}, which is not in the catalog");
            found.push(Omission {
                text,
                hint: format!("import that disk with `sdm disk import`; {}", exclude(&device)),
            });
        }
    }
    found
}
