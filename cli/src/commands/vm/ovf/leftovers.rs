//! Names each part of a descriptor that the translation has not read, and refuses required extensions.

use super::element::Element;
use super::element::parse_flag;
use crate::transfer::import::invalid_package;
use sdm_proto::refusal::Refusal;

/// These only label other parts.
const LABEL_ELEMENTS: [&str; 7] = ["Info", "Caption", "ElementName", "Description", "Label", "Category", "InstanceID"];
const LABEL_ATTRIBUTES: [&str; 3] = ["required", "msgid", "id"];

/// The sections of the standard, and VMware's for placement. A VM runs without them, so they only get a note.
const KNOWN_SECTIONS: &str = "Annotation BootDevice BootOrder CpuCompatibility DeploymentOption Disk EnvironmentFiles \
    Eula Install IpAssignment Network OperatingSystem Placement PlacementGroup Product ResourceAllocation ScaleOut \
    Snapshots Startup Storage StorageGroup TagBasedPlacement TagBasedPlacementGroup VirtualHardware";

pub fn notes(root: Element<'_>, ignore_required: bool) -> Result<Vec<String>, Refusal> {
    let mut leftovers = Leftovers::default();
    leftovers.add_group(root);
    if !leftovers.required.is_empty() && !ignore_required {
        let cause = format!("it requires {}, which sdm does not support", leftovers.required.join(", "));
        return Err(invalid_package(cause).hint("to import the VM without that, add --ignore-required"));
    }
    Ok(leftovers.notes)
}

#[derive(Default)]
struct Leftovers {
    notes: Vec<String>,
    required: Vec<String>,
}

impl Leftovers {
    /// Adds one note for a section or a device.
    fn add_group(&mut self, group: Element<'_>) {
        let mut parts = Vec::new();
        self.collect(group, "", &mut parts);
        parts.sort();
        parts.dedup();
        if !parts.is_empty() {
            self.notes.push(format!("left out of {}: {}", group.label(), parts.join(", ")));
        }
    }

    fn collect(&mut self, element: Element<'_>, prefix: &str, parts: &mut Vec<String>) {
        let attributes = element.unmarked_attributes().into_iter().filter(|name| !LABEL_ATTRIBUTES.contains(name));
        parts.extend(attributes.map(|name| format!("{prefix}{name}")));
        for child in element.children().filter(|child| !child.is_marked_whole()) {
            let is_label = LABEL_ELEMENTS.iter().any(|name| name.eq_ignore_ascii_case(child.name()));
            if !child.is_marked() && !is_label {
                self.add_unread(child, prefix, parts);
            } else if is_group(child) {
                self.add_group(child);
            } else {
                self.collect(child, &format!("{}.", child.name()), parts);
            }
        }
    }

    fn add_unread(&mut self, element: Element<'_>, prefix: &str, parts: &mut Vec<String>) {
        if is_required_extension(element) {
            self.required.push(element.label());
        } else if says_nothing(element) {
            return;
        }
        if element.is_item() {
            self.notes.push(format!("{} is left out", element.label()));
        } else {
            parts.push(format!("{prefix}{}", element.label()));
        }
    }
}

fn is_group(element: Element<'_>) -> bool {
    let name = element.name();
    element.is_item() || name.ends_with("Section") || matches!(name, "VirtualSystem" | "Machine" | "References")
}

/// A section is required unless it says otherwise. Writers do not apply that default to devices and their settings.
fn is_required_extension(element: Element<'_>) -> bool {
    let required = element.peek("required").and_then(parse_flag);
    match element.name().strip_suffix("Section") {
        Some(name) => required != Some(false) && !KNOWN_SECTIONS.split(' ').any(|known| known == name),
        None => required == Some(true),
    }
}

/// Whether the element is empty, or is one of VirtualBox's unused slots.
fn says_nothing(element: Element<'_>) -> bool {
    let has_content = element.peek_text().is_some() || element.children().next().is_some();
    let is_empty = !has_content && element.unmarked_attributes().is_empty();
    let is_unused_slot = element.peek("slot").is_some() && element.peek("enabled") != Some("true");
    is_empty || is_unused_slot
}
