//! Translates an OVF descriptor into a libvirt definition. Each part is carried over or named in a note.
//!
//! - `element` marks what is read, and `leftovers` names the rest.
//! - `options`, `system`, `properties`, `images`: the user's choices, and the VM, values and disks that they select.
//! - `machine` writes the definition, with `platform`, `drives`, `interfaces` and `boot`.
//! - `embedded` takes it from an export of sdm instead, without the parts that `host_access` finds.

mod boot;
mod drives;
mod element;
mod embedded;
mod host_access;
mod images;
mod interfaces;
mod leftovers;
mod machine;
mod options;
mod platform;
mod properties;
pub(super) mod system;

pub(super) use embedded::select;
pub(super) use host_access::host_parts;
pub(super) use host_access::part_label;
pub use images::Content;
pub use images::Image;
pub use options::Options;

use crate::transfer::import::invalid_package;
use crate::values::parse_name;
use element::Element;
use element::Marks;
use properties::Properties;
use roxmltree::Document;
use roxmltree::ParsingOptions;
use sdm_proto::ids::DiskId;
use sdm_proto::refusal::Refusal;
use std::collections::BTreeMap;
use system::System;
use uuid::Uuid;

/// Descriptors of large appliances have a few thousand.
const NODES_MAX: u32 = 50_000;

/// VirtualBox's settings reach a depth of ten.
const DEPTH_MAX: usize = 32;

#[derive(Default)]
pub struct Translation {
    pub name: String,
    pub xml: String,
    /// The descriptor's, also if the definition lacks it.
    pub uuid: Option<Uuid>,
    pub images: Vec<Image>,
    /// Encoded as in `DefineVmRequest`.
    pub firmware: BTreeMap<String, String>,
    /// Only then do `nvram.dat` and `tpm.dat` beside the descriptor belong to the VM.
    pub is_from_ovirt: bool,
    /// What was left out or replaced.
    pub notes: Vec<String>,
}

pub fn translate(descriptor: &str, options: &Options) -> Result<Translation, Refusal> {
    let limits = ParsingOptions { nodes_limit: NODES_MAX, ..Default::default() };
    let document = Document::parse_with_options(descriptor, limits)
        .map_err(|error| invalid_package(format!("its descriptor is malformed: {error}")))?;
    if document.descendants().any(|node| node.ancestors().nth(DEPTH_MAX).is_some()) {
        return Err(invalid_package(format!("its descriptor is nested more than {DEPTH_MAX} deep")));
    }
    let marks = Marks::default();
    let root = Element::new(document.root_element(), &marks);
    let mut notes = Vec::new();
    let system = System::find(root, options, &mut notes)?;
    let properties = Properties::read(&system, &mut notes)?;
    let mut result = match system.element.child("DefinitionSection") {
        Some(section) => embedded::translate(&system, section, &properties)?,
        None => machine::translate(&system, &properties)?,
    };
    notes.append(&mut result.notes);
    for licence in root.all("EulaSection") {
        notes.push("the appliance has a licence agreement; read it in the descriptor's EulaSection".to_owned());
        licence.mark_whole();
    }
    notes.extend(leftovers::notes(root, options.ignore_required)?);
    check(&result)?;
    Ok(Translation { name: system.name.clone(), notes, ..result })
}

/// Checks the definition as the cluster will once the disks exist.
fn check(translation: &Translation) -> Result<(), Refusal> {
    for image in &translation.images {
        parse_name("--name", &image.name)?;
    }
    let placeholder = |name: &str| Ok(DiskId::from_uuid(sdm_proto::vm::default_id(name)));
    sdm_vm_xml::parse_definition(&translation.xml, translation.uuid.unwrap_or_default(), placeholder)?;
    Ok(())
}
