//! Finds VMs whether they run or are only defined.

use super::find_run;
use super::runs_named;
use crate::state::State;
use crate::tables::runs::Uuid;
use crate::tables::runs::is_plain;
use sdm_proto::ids::DiskId;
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
    let by_id = Uuid::try_parse(name_or_uuid).ok().and_then(|id| state.definitions.get(&id));
    by_id.map(|row| &row.definition).or_else(|| definition_named(state, name_or_uuid)).ok_or_else(|| {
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

/// The disks that the VM writes, or would write after a start.
#[must_use]
pub fn writable_disks(state: &State, vm: Uuid) -> Vec<DiskId> {
    match state.runs.get(&vm) {
        Some(run) => run.writable_disks().collect(),
        None => state.definitions.get(&vm).iter().flat_map(|row| row.definition.writable_disks()).collect(),
    }
}

/// Like `vm_word`, for a definition.
#[must_use]
pub fn definition_word(state: &State, definition: &Definition) -> String {
    let Definition { id, name, .. } = definition;
    if is_plain(name) && runs_named(state, name).all(|run| run.id == *id) { name.clone() } else { id.to_string() }
}
