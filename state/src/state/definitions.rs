//! Stores the definitions of VMs, and finds those of a disk.

use crate::state::State;
use crate::tables::definitions::DefinedVm;
use sdm_proto::ids::DiskId;
use sdm_proto::ovirt::Uuid;
use sdm_proto::vm::Definition;

pub(crate) fn put_definition(state: &mut State, row: DefinedVm) {
    let id = row.definition.id;
    remove_definition(state, id);
    state.index.definitions_by_name.insert(row.definition.name.clone(), id);
    state.index.definitions_by_disk.extend(row.definition.disks().map(|disk| (disk, id)));
    state.definitions.put(id, row);
}

pub(crate) fn remove_definition(state: &mut State, id: Uuid) {
    let Some(DefinedVm { definition, .. }) = state.definitions.get(&id) else { return };
    state.index.definitions_by_name.remove(&definition.name);
    for disk in definition.disks() {
        state.index.definitions_by_disk.remove(&(disk, id));
    }
    state.definitions.remove(&id);
}

/// The definitions that name the disk.
pub fn definitions_of(state: &State, disk: DiskId) -> impl Iterator<Item = &Definition> {
    let keys = state.index.definitions_by_disk.range((disk, Uuid::nil())..).take_while(move |(of, _)| *of == disk);
    keys.filter_map(|(_, id)| Some(&state.definitions.get(id)?.definition))
}
