//! Reads the libvirt definition and the firmware state that `sdm vm export` puts into a descriptor. Anyone can write such
//! a section, so the definition gets only the package's disks, and nothing of the host unless the user trusts it.

use super::Translation;
use super::element::Element;
use super::host_access::host_parts;
use super::host_access::part_label;
use super::images::Content;
use super::images::Image;
use super::images::find_resource;
use super::options::Network;
use super::options::Options;
use super::properties::Properties;
use super::system::System;
use crate::transfer::import::invalid_package;
use quick_xml::escape::escape;
use roxmltree::Document;
use roxmltree::Node;
use sdm_proto::limits::RUN_DISKS_MAX;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::quoted;
use sdm_proto::vm::SEED_SUFFIX;
use sdm_vm_xml::Template;
use std::cmp::Reverse;
use std::ops::Range;

/// The parts of an interface that limit what it reaches on its network.
const CONFINING_PARTS: [&str; 3] = ["vlan", "port", "virtualport"];

pub fn translate<'a>(
    system: &System<'a>,
    section: Element<'a>,
    properties: &Properties<'a>,
) -> Result<Translation, Refusal> {
    let options = system.options;
    if options.disk_controller.is_some() {
        let message = "--disk-controller does not apply to an export of sdm, which has a libvirt definition";
        return Err(Refusal::new(Class::Invalid, Reason::Usage, message).hint("omit it, and edit the imported VM"));
    }
    // These repeat the definition for other programs.
    for name in ["VirtualHardwareSection", "OperatingSystemSection", "BootOrderSection", "NetworkSection"] {
        for repeated in section.root().all(name) {
            repeated.mark_whole();
        }
    }
    let text = section.field("Domain").unwrap_or_default().trim_start_matches('\u{feff}');
    let mut result = Translation { uuid: Template::parse(text)?.id(), ..Translation::default() };
    result
        .notes
        .push("the VM gets the libvirt definition in the descriptor, in place of its hardware section".to_owned());
    for state in section.all("Firmware") {
        if let (Some(part), Some(encoded)) = (state.attribute("part"), state.peek_text()) {
            result.firmware.insert(part.to_owned(), encoded.to_owned());
        }
    }
    let document = Document::parse(text).map_err(invalid_package)?;
    let root = document.root_element();
    let mut editor = Editor { root, options, edits: Vec::new(), result };
    editor.restrict();
    if !options.trust_definition {
        editor.disconnect_unconfined();
    }
    editor.set_identity(&system.name);
    editor.connect_interfaces()?;
    editor.name_disks(system, properties)?;
    let result = editor.finish();
    let is_imported = |name: &str| result.images.iter().any(|image| image.name == name);
    if let Some(other) = Template::parse(&result.xml)?.disks().iter().find(|disk| !is_imported(&disk.disk)) {
        return Err(invalid_package(format!("it lacks the disk {}", quoted(&other.disk))));
    }
    Ok(result)
}

/// The elements at a path below `node`.
pub fn select<'a>(node: Node<'a, 'a>, path: &str) -> Vec<Node<'a, 'a>> {
    let mut found = vec![node];
    for name in path.split('/') {
        found = found.iter().flat_map(Node::children).filter(|child| child.has_tag_name(name)).collect();
    }
    found
}

struct Editor<'a> {
    root: Node<'a, 'a>,
    options: &'a Options,
    edits: Vec<(Range<usize>, String)>,
    result: Translation,
}

impl<'a> Editor<'a> {
    fn remove(&mut self, node: Node<'_, '_>) {
        self.edits.push((node.range(), String::new()));
    }

    /// The elements at a path that have not been removed.
    fn remaining(&self, path: &str) -> Vec<Node<'a, 'a>> {
        let mut found = select(self.root, path);
        found.retain(|node| !self.edits.iter().any(|(range, _)| range.contains(&node.range().start)));
        found
    }

    fn restrict(&mut self) {
        for part in host_parts(self.root) {
            let label = part_label(part);
            if self.options.trust_definition {
                self.result.notes.push(format!("kept, although it may reach the host: {label}"));
            } else {
                self.result
                    .notes
                    .push(format!("left out without --trust-definition, as it may reach the host: {label}"));
                self.remove(part);
            }
        }
    }

    /// Without its VLAN, an interface would be on the bridge's untagged network, which is often that of the hosts.
    fn disconnect_unconfined(&mut self) {
        for interface in self.remaining("devices/interface") {
            let Some(part) = interface.children().find(|part| CONFINING_PARTS.contains(&part.tag_name().name())) else {
                continue;
            };
            for link in select(interface, "link") {
                self.remove(link);
            }
            self.edits.retain(|(range, _)| *range != part.range());
            self.edits.push((part.range(), "<link state='down'/>".to_owned()));
            let label = part_label(part);
            self.result
                .notes
                .push(format!("the interface that had {label} has its link down; `sdm vm edit` changes that"));
        }
    }

    fn set_identity(&mut self, name: &str) {
        for element in self.remaining("name") {
            self.edits.push((element.range(), format!("<name>{}</name>", escape(name))));
        }
        // Even a trusted definition must not share a file of firmware state with its original.
        let mut removed = self.remaining("devices/tpm/backend/source");
        let variables = self.remaining("os/nvram");
        if !removed.is_empty() || variables.iter().any(Node::has_children) {
            self.result.notes.push("the firmware state gets libvirt's default paths".to_owned());
        }
        for nvram in variables {
            let kept = nvram.attributes().filter(|attribute| attribute.name() != "type");
            let kept: String = kept.map(|kept| format!(" {}='{}'", kept.name(), escape(kept.value()))).collect();
            self.edits.push((nvram.range(), format!("<nvram{kept}/>")));
        }
        if !self.options.keeps_uuid() {
            removed.extend(self.remaining("uuid"));
            removed.extend(self.remaining("genid").iter().flat_map(Node::children));
            let entries = self.remaining("sysinfo/system/entry");
            removed.extend(entries.iter().filter(|entry| entry.attribute("name") == Some("uuid")));
        }
        if self.options.new_identity {
            removed.extend(self.remaining("devices/interface/mac"));
        }
        for node in removed {
            self.remove(node);
        }
    }

    fn connect_interfaces(&mut self) -> Result<(), Refusal> {
        let mut names = Vec::new();
        for source in self.remaining("devices/interface/source") {
            let Some(attribute) = source.parent().and_then(|interface| interface.attribute_node("type")) else {
                continue;
            };
            let Some(kind) = ["network", "bridge"].into_iter().find(|kind| *kind == attribute.value()) else {
                continue;
            };
            let name = source.attribute(kind).unwrap_or_default();
            names.push(name);
            let chosen = self.options.network_for(name);
            if let Some(network) = &chosen {
                self.edits.push((attribute.range(), format!("type='{}'", network.kind)));
                self.edits.push((source.range(), network.source_element()));
            }
            let network = chosen.unwrap_or_else(|| Network::new(kind, name));
            self.result.notes.push(format!("the interface on {} is on {network}", quoted(name)));
        }
        self.options.check_mappings(&names)
    }

    /// Each source has a reference such as `ovf:/disk/disk1`, whose last part also ends the new disk's name.
    fn name_disks<'d>(&mut self, system: &System<'d>, properties: &Properties<'d>) -> Result<(), Refusal> {
        let xml = self.root.document().input_text();
        let seed = if self.options.new_identity { sdm_vm_xml::seed_disk(xml) } else { None };
        for source in self.remaining("devices/disk/source") {
            let Some(reference) = source.attribute("sdm") else { continue };
            let missing = || invalid_package(format!("it lacks the disk {}", quoted(reference)));
            let resource = find_resource(system.element.root(), reference).ok_or_else(missing)?;
            let name = format!("{}-{}", system.name, reference.rsplit('/').next().unwrap_or_default());
            let is_cdrom = source.parent().and_then(|disk| disk.attribute("device")) == Some("cdrom");
            let mut image = Image::read(name, resource, is_cdrom, properties)?;
            // With the original's instance id, the guest would keep its host name and its SSH host keys.
            if seed.as_deref() == Some(reference) {
                image = Image { name: format!("{}{SEED_SUFFIX}", system.name), content: Content::Seed, ..image };
                let note = "left out: the cloud-init seed; the VM has a new one, without keys, user data and addresses";
                self.result.notes.push(note.to_owned());
            }
            self.edits.push((source.range(), format!("<source sdm='{}'/>", escape(&image.name))));
            self.result.images.push(image);
        }
        let labels: Vec<_> = self.result.images.iter().map(Image::label).collect();
        if !(1..=RUN_DISKS_MAX).contains(&labels.len()) {
            return Err(invalid_package(format!("its VM has {} disks, not 1 to {RUN_DISKS_MAX}", labels.len())));
        }
        self.result.notes.push(format!("the disks are {}", labels.join(", ")));
        Ok(())
    }

    /// Applies the edits. One that lies within another has no effect.
    fn finish(mut self) -> Translation {
        let text = self.root.document().input_text();
        self.edits.sort_by_key(|(range, _)| (range.start, Reverse(range.end)));
        // A declared encoding would make libvirt read another text than the one that was checked.
        let mut copied = self.root.range().start;
        for (range, replacement) in self.edits {
            if range.start >= copied {
                self.result.xml += &text[copied..range.start];
                self.result.xml += &replacement;
                copied = range.end;
            }
        }
        self.result.xml += &text[copied..];
        self.result.xml.push('\n');
        self.result
    }
}
