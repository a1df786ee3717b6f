//! Tells an incoming migration from a start, in libvirt's hook.
//!
//! libvirt calls `migrate` and then `prepare`, but calls no hook if the migration fails between them. A later start must not
//! count as that migration, because the VM would then run twice. So `migrate` adds a token to the definition.

use super::DiskRunDir;
use super::NoteKind;
use super::RunDir;
use std::io;
use uuid::Uuid;

/// Returns the definition with which libvirt is to continue the migration.
pub fn announce(vm: Uuid, xml: &str, token: &str) -> io::Result<String> {
    DiskRunDir::default().write_note(NoteKind::Migration, vm, token.as_bytes())?;
    sdm_vm_xml::with_migration_token(xml, token).map_err(io::Error::other)
}

/// Whether a migration was announced, but this definition is not its own.
pub fn has_failed(vm: Uuid, xml: &str) -> io::Result<bool> {
    let notes = DiskRunDir::default();
    let Some(token) = notes.note(NoteKind::Migration, vm)? else { return Ok(false) };
    Ok(!xml.contains(String::from_utf8_lossy(&token).as_ref()))
}

/// Call it once the worker has heard of the next start.
pub fn forget(vm: Uuid) -> io::Result<()> {
    DiskRunDir::default().remove_note(NoteKind::Migration, vm)
}
