//! Finds VMs whether they run or are only defined.

use super::find_run;
use super::runs_named;
use crate::state::State;
use crate::state::runs::saves_at;
use crate::tables::catalog::Disk;
use crate::tables::catalog::Snapshot;
use crate::tables::definitions::DefinedVm;
use crate::tables::definitions::VmVersion;
use crate::tables::runs::Uuid;
use crate::tables::runs::is_plain;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::TxnId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::quoted;
use sdm_proto::vm::Definition;

pub use crate::state::definitions::definitions_of;

#[must_use]
pub fn definition_named<'s>(state: &'s State, name: &str) -> Option<&'s Definition> {
    Some(&state.definitions.get(state.index.definitions_by_name.get(name)?)?.definition)
}

/// # Errors
/// VM_NOT_DEFINED.
pub fn find_definition<'s>(state: &'s State, name_or_uuid: &str) -> Result<&'s Definition, Refusal> {
    Ok(&find_defined(state, name_or_uuid)?.definition)
}

/// # Errors
/// VM_NOT_DEFINED.
pub fn find_defined<'s>(state: &'s State, name_or_uuid: &str) -> Result<&'s DefinedVm, Refusal> {
    let by_id = Uuid::try_parse(name_or_uuid).ok().and_then(|id| state.definitions.get(&id));
    by_id.or_else(|| state.definitions.get(&definition_named(state, name_or_uuid)?.id)).ok_or_else(|| {
        let message = format!("the cluster has no definition of VM {}", quoted(name_or_uuid));
        Refusal::new(Class::NotFound, Reason::VmNotDefined, message)
            .hint("to list the VMs: sdm vm list; to store a definition: sdm vm define FILE")
    })
}

/// # Errors
/// VM_NOT_DEFINED.
pub fn known_definition(state: &State, vm: Uuid) -> Result<&Definition, Refusal> {
    find_definition(state, &vm.to_string())
}

/// The UUID of the running VM with this name or UUID, or else of the defined one.
///
/// # Errors
/// Those of `find_run`.
pub fn find_vm(state: &State, name_or_uuid: &str) -> Result<Uuid, Refusal> {
    match (find_run(state, name_or_uuid), find_definition(state, name_or_uuid)) {
        (Err(refusal), Ok(definition)) if refusal.reason == Reason::VmNotRunning => Ok(definition.id),
        (run, _) => run.map(|run| run.id),
    }
}

/// Like `vm_word`, for a definition.
#[must_use]
pub fn definition_word(state: &State, definition: &Definition) -> String {
    let Definition { id, name, .. } = definition;
    if is_plain(name) && runs_named(state, name).all(|run| run.id == *id) { name.clone() } else { id.to_string() }
}

/// A disk as a definition names it for users. Only the id is known of a disk that has left the catalog.
#[must_use]
pub fn disk_name_or_id(state: &State, disk: DiskId) -> String {
    state.disks.get(&disk).map_or_else(|| disk.to_string(), |disk| disk.name.to_string())
}

/// The versions of a VM, or those of a replica's points.
pub fn versions_of(state: &State, owner: Uuid) -> impl Iterator<Item = &VmVersion> {
    let later = state.vm_versions.from_key(&(owner, TxnId::default()));
    later.take_while(move |((of, _), _)| *of == owner).map(|(_, version)| version)
}

/// The snapshots on the VM's writable disks, and then those that it has taken of disks that it no longer has.
#[must_use]
pub fn snapshots_of_vm(state: &State, vm: Uuid) -> Vec<(&Disk, &Snapshot)> {
    let snapshots_on = |id: DiskId| {
        let volumes =
            state.disks.get(&id).into_iter().flat_map(|disk| state.snapshots_of(disk).map(move |row| (disk, row)));
        volumes.filter_map(|(disk, volume)| Some((disk, volume.snapshot.as_ref()?)))
    };
    let current = super::VmParts::of(state, vm).written_now();
    let mut found: Vec<_> = current.iter().flat_map(|disk| snapshots_on(*disk)).collect();
    for version in versions_of(state, vm) {
        let detached = version.definition.writable_disks().filter(|disk| !current.contains(disk));
        for (disk, snapshot) in detached.flat_map(snapshots_on).filter(|(_, snapshot)| snapshot.txn == version.key.1) {
            // The name may belong to a later snapshot by now.
            let namesake = found.iter().find(|(_, other)| other.name == snapshot.name);
            if namesake.is_none_or(|(_, other)| other.txn == snapshot.txn) {
                found.push((disk, snapshot));
            }
        }
    }
    found
}

/// The VM as it was at the snapshot of this name, if that was taken of the whole VM.
#[must_use]
pub fn version_at<'s>(state: &'s State, vm: Uuid, snapshot: &str) -> Option<&'s VmVersion> {
    let mut named = snapshots_of_vm(state, vm).into_iter().filter(|(_, found)| found.name.as_str() == snapshot);
    named.find_map(|(_, found)| state.vm_versions.get(&(vm, found.txn)))
}

/// The disks that have the VM's snapshot although its definition of that time lacks them. Below level 11, a snapshot
/// did not record hot-plugged disks.
#[must_use]
pub fn unrecorded_disks<'s>(state: &'s State, recorded: &Definition, snapshot: &str) -> Vec<&'s Disk> {
    let named = snapshots_of_vm(state, recorded.id).into_iter().filter(|(_, found)| found.name.as_str() == snapshot);
    named.map(|(disk, _)| disk).filter(|disk| recorded.drive_of(disk.id).is_none()).collect()
}

/// Whether the VM's saved memory still fits one of its disks.
#[must_use]
pub fn is_saved(state: &State, definition: &Definition) -> bool {
    let disks = definition.disks().filter_map(|id| state.disks.get(&id));
    disks.flat_map(|disk| saves_at(state, disk.id, disk.placement)).any(|saved| saved.vm == definition.id)
}
