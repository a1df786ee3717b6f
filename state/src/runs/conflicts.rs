//! Finds the firmware files and MAC addresses that a definition shares with others. This parses XML, so members ask
//! before they propose a change, and `apply` does not (docs/adr/0036).

use crate::state::State;
use sdm_proto::vm::Definition;
use sdm_vm_xml as xml;
use std::path::PathBuf;

pub struct SharedFile<'s> {
    /// The part of the firmware state that the file holds.
    pub part: &'static str,
    pub path: PathBuf,
    pub other: &'s Definition,
}

#[must_use]
pub fn firmware_files(definition: &Definition) -> Vec<xml::FirmwareFile> {
    xml::firmware_files(&xml::render(definition, |disk| disk.to_string()))
}

fn others<'s>(state: &'s State, definition: &Definition) -> impl Iterator<Item = &'s Definition> {
    state.definitions.values().map(|row| &row.definition).filter(|other| other.id != definition.id)
}

#[must_use]
pub fn shared_files<'s>(state: &'s State, definition: &Definition) -> Vec<SharedFile<'s>> {
    let mut shared = Vec::new();
    for xml::FirmwareFile { part, location, .. } in firmware_files(definition) {
        let Some(path) = location else { continue };
        let file_name = path.file_name().unwrap_or_default().to_string_lossy();
        let unescaped_end = file_name.rsplit(['&', '<', '>', '\'', '"']).next().unwrap_or_default();
        // Searching the text first avoids parsing thousands of definitions.
        let may_use = |other: &&Definition| file_name.starts_with(&other.name) || other.xml.contains(unescaped_end);
        let uses = |other: &&Definition| firmware_files(other).iter().any(|file| file.location.as_ref() == Some(&path));
        if let Some(other) = others(state, definition).filter(may_use).find(uses) {
            shared.push(SharedFile { part, path, other });
        }
    }
    shared
}

/// Each MAC address that another definition has too, with that definition.
#[must_use]
pub fn shared_addresses<'s>(state: &'s State, definition: &Definition) -> Vec<(String, &'s Definition)> {
    let mut shared = Vec::new();
    for address in xml::mac_addresses(&definition.xml) {
        let upper_case = address.to_uppercase();
        let may_have = |other: &&Definition| other.xml.contains(&address) || other.xml.contains(&upper_case);
        let has = |other: &&Definition| xml::mac_addresses(&other.xml).contains(&address);
        if let Some(other) = others(state, definition).filter(may_have).find(has) {
            shared.push((address, other));
        }
    }
    shared
}
