//! Makes the definition that a request's XML describes. `apply` parses no XML, so members call this before they propose.

use crate::runs::conflicts;
use crate::state::State;
use crate::state::replicas::is_vm_deleted;
use crate::state::replicas::replicas_of_vm;
use crate::tables::runs::vm_label;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::PoolId;
use sdm_proto::ovirt::Uuid;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::quoted;
use sdm_proto::vm::Definition;
use sdm_proto::vm::default_ids;
use sdm_vm_xml as xml;

/// The UUID of the VM that this XML defines.
#[must_use]
pub fn choose_id(state: &State, template: &xml::Template, only_new: bool) -> Uuid {
    template.id().unwrap_or_else(|| default_id_of(state, template.name(), only_new))
}

/// The UUID of the VM with this name, or the one that a new VM gets.
pub(crate) fn default_id_of(state: &State, name: &str, only_new: bool) -> Uuid {
    let defined = super::definition_named(state, name).map(|old| old.id);
    let known = defined.or_else(|| Some(super::find_run(state, name).ok()?.id));
    // A replica that has outlived its VM must not take a clone or an import for that VM, and expire the old points.
    let is_reserved = |id: &Uuid| only_new && state.replicas.values().any(|replica| replica.vm == Some(*id));
    let is_free = |id: &Uuid| !state.definitions.contains(id) && !is_reserved(id) && !is_of_deleted_vm(state, *id);
    let pool = if only_new { Some(state.meta.pool_id) } else { pool_of_files(state) };
    known.or_else(|| default_ids(pool, name).find(is_free)).unwrap_or_default()
}

/// The UUID for a start from a file that has none. With that of a renamed VM, the guest would get its firmware state.
#[must_use]
pub fn id_for_file(state: &State, name: &str) -> Uuid {
    // A file of a created or cloned VM's name means that VM, as it did when both had the UUID of the name.
    let created = default_ids(Some(state.meta.pool_id), name).next();
    if let Some(definition) = super::definition_named(state, name).filter(|definition| Some(definition.id) == created) {
        return definition.id;
    }
    let belongs_to_other = |id: &Uuid| match state.runs.get(id) {
        Some(run) => run.name != name,
        None => state.definitions.get(id).is_some_and(|row| row.definition.name != name),
    };
    default_ids(pool_of_files(state), name)
        .find(|id| !belongs_to_other(id) && !is_of_deleted_vm(state, *id))
        .unwrap_or_default()
}

/// A new VM must not continue the backup of a deleted one.
fn is_of_deleted_vm(state: &State, id: Uuid) -> bool {
    replicas_of_vm(state, id).any(|replica| is_vm_deleted(state, replica))
}

/// In an upgraded cluster, a file may describe a stopped VM that an earlier release has started, which keeps its UUID.
fn pool_of_files(state: &State) -> Option<PoolId> {
    state.meta.has_own_vm_ids.then_some(state.meta.pool_id)
}

/// `resolve` finds a disk by its name or id.
///
/// # Errors
/// BAD_VM_DEFINITION, FIRMWARE_SHARED, or those of `resolve`.
pub fn parse(
    state: &State,
    text: &str,
    vm: Uuid,
    resolve: &dyn Fn(&str) -> Result<DiskId, Refusal>,
) -> Result<Box<Definition>, Refusal> {
    // This needs no disks, so a dry run finds the conflict before they are copied.
    let name = xml::Template::parse(text)?.name().to_owned();
    let unparsed = Definition { id: vm, name, xml: text.into(), drives: Vec::new(), layout: Default::default() };
    refuse_shared_firmware(state, &unparsed)?;
    Ok(Box::new(xml::parse_definition(text, vm, resolve)?))
}

/// A VM that release 0.3 allowed to share a file can still be changed, with a warning.
///
/// # Errors
/// FIRMWARE_SHARED.
pub fn refuse_shared_firmware(state: &State, definition: &Definition) -> Result<(), Refusal> {
    let old_files = super::known_definition(state, definition.id).map(conflicts::firmware_files).unwrap_or_default();
    for conflicts::SharedFile { part, path, other } in conflicts::shared_files(state, definition) {
        if old_files.iter().any(|file| file.location.as_ref() == Some(&path)) {
            continue;
        }
        let message = format!(
            "VM {} would overwrite the {part} state of VM {}, because both use {}",
            vm_label(&definition.name),
            vm_label(&other.name),
            quoted(&path.to_string_lossy())
        );
        let hint = format!(
            "remove that path from the definition that has it; to copy a VM: sdm vm clone {} NAME",
            super::definition_word(state, other)
        );
        return Err(Refusal::new(Class::Conflict, Reason::FirmwareShared, message).hint(hint));
    }
    Ok(())
}
