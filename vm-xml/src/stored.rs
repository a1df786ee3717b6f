//! Converts between a user's XML and the definition that the cluster stores.

use crate::boot;
use crate::definition;
use crate::document;
use crate::document::XmlError;
use crate::document::child;
use crate::document::child_attribute;
use crate::document::devices;
use crate::document::is;
use crate::document::quoted;
use crate::edits::Edit;
use crate::edits::append;
use crate::edits::apply;
use crate::edits::removal;
use crate::edits::set;
use crate::elements;
use crate::identity;
use crate::layout;
use crate::safety::check_disks;
use crate::template;
use crate::template::Template;
use quick_xml::escape::escape;
use roxmltree::Node;
use sdm_proto::ids::DiskId;
use sdm_proto::limits::RUN_DISKS_MAX;
use sdm_proto::refusal::Refusal;
use sdm_proto::vm::Definition;
use sdm_proto::vm::Drive;
use sdm_proto::vm::MachineLayout;
use sdm_proto::vm::STORED_BYTES_MAX;
use std::collections::BTreeSet;
use uuid::Uuid;

/// libvirt puts this many disks on each SCSI controller, in the order of their names.
const SCSI_UNITS: usize = 7;

/// Checks and completes a definition. `resolve` finds a disk by its name or id.
pub fn parse_definition(
    text: &str,
    id: Uuid,
    resolve: impl Fn(&str) -> Result<DiskId, Refusal>,
) -> Result<Definition, Refusal> {
    let template = Template::parse(text)?;
    let document = document::parse(text)?;
    check_disks(&template.fill_with_placeholders(false))?;
    let root = document.root_element();
    check_numbers(root)?;

    let mut edits = identity::complete(root, id);
    edits.extend(template::old_leases(root));
    // libvirt would delete the state of a transient VM's TPM at each stop, even if the cluster has not received it.
    let backends = devices(root, "tpm").filter_map(|tpm| child(tpm, "backend"));
    for backend in backends.filter(|backend| backend.attribute("type") == Some("emulator")) {
        edits.push(set(backend, "persistent_state", "yes"));
    }

    let mut used = template::device_names(root);
    let mut drives = Vec::<Drive>::new();
    for element in devices(root, "disk") {
        let disk = template::named_disk(element)?.map(|name| resolve(&name)).transpose()?;
        let is_cdrom = definition::is_cdrom(element);
        let is_empty_cdrom = is_cdrom && !definition::has_source(element);
        if disk.is_none() && !is_empty_cdrom {
            continue;
        }
        let mut added = Vec::new();
        let device = template::name_device(&mut edits, element, &mut used, &mut added);
        let repeats_device = drives.iter().any(|other| other.device == device);
        let repeats_disk = disk.is_some() && drives.iter().any(|other| other.disk == disk);
        if repeats_device || repeats_disk {
            let message = format!("the device {} has the name or the disk of another one", quoted(&device));
            return Err(XmlError::at(element, &message, "change or remove one of the two <disk> elements").into());
        }
        edit_drive(&mut edits, element, &device, disk, added);
        drives.push(Drive { device, disk, read_only: definition::is_read_only(element), is_cdrom, added_on: None });
    }

    let xml = apply(document.input_text(), edits);
    if xml.len() > STORED_BYTES_MAX {
        let message = format!(
            "the definition has {} bytes, but the cluster stores at most {} KiB",
            xml.len(),
            STORED_BYTES_MAX >> 10
        );
        return Err(XmlError {
            message,
            hint: "remove comments and metadata, or start the VM from its file".to_owned(),
        }
        .into());
    }
    Ok(Definition { id, name: template.name().to_owned(), xml: xml.into(), drives, layout: MachineLayout::default() })
}

/// Finds the most common typing errors also where libvirt's schema is not installed.
fn check_numbers(root: Node<'_, '_>) -> Result<(), XmlError> {
    for name in ["memory", "currentMemory", "vcpu"] {
        let Some(element) = child(root, name) else { continue };
        let text = definition::text(element);
        if !text.is_empty() && text.trim().parse::<u64>().is_err() {
            let message = format!("<{name}> is {}, which is not a whole number", quoted(&text));
            return Err(XmlError::at(
                element,
                &message,
                "write it like <vcpu>2</vcpu> or <memory unit='GiB'>4</memory>",
            ));
        }
    }
    Ok(())
}

/// Gives a drive's element its stored form. `added` has the children that the element gets in any case.
fn edit_drive(
    edits: &mut Vec<Edit>,
    element: Node<'_, '_>,
    device: &str,
    disk: Option<DiskId>,
    mut added: Vec<String>,
) {
    edits.extend(element.children().filter(|node| is(*node, "backingStore") || is(*node, "mirror")).map(removal));
    match child(element, "source") {
        Some(source) => edits.push((source.range(), source_element(""))),
        None => added.push(source_element("")),
    }
    if let Some(disk) = disk {
        added.extend(template::missing_serial(element, device, disk.uuid()));
    }
    // The cache mode cannot change when a medium is inserted.
    if definition::is_cdrom(element) {
        match child(element, "driver") {
            Some(driver) => edits.push(set(driver, "cache", "none")),
            None => added.push("<driver name='qemu' cache='none'/>".to_owned()),
        }
    }
    edits.push(append(element, &added.concat()));
}

pub(crate) fn source_element(disk: &str) -> String {
    format!("<source sdm='{}'/>", escape(disk))
}

/// The disks that have a `<source sdm=''/>`, each with that element.
pub(crate) fn sources<'a, 'i>(root: Node<'a, 'i>) -> impl Iterator<Item = (Node<'a, 'i>, Node<'a, 'i>)> {
    devices(root, "disk")
        .filter_map(|disk| Some((disk, child(disk, "source").filter(|source| source.has_attribute("sdm"))?)))
}

/// The XML with the current name, drives and layout, in the form that users write. `name_of` returns a disk's name or id.
pub fn render(definition: &Definition, name_of: impl Fn(DiskId) -> String) -> String {
    let Ok(document) = document::parse(&definition.xml) else { return definition.xml.to_string() };
    let root = document.root_element();
    let mut edits = Vec::from_iter(identity::set_name(root, &definition.name));
    let mut kept = String::new();
    for (element, source) in sources(root) {
        let device = child_attribute(element, "target", "dev").unwrap_or_default();
        let drive = definition.drives.iter().find(|drive| drive.device == device && drive.added_on.is_none());
        if drive.is_some() {
            kept += &document.input_text()[element.range()];
        }
        edits.push(match drive {
            Some(Drive { disk: Some(disk), .. }) => set(source, "sdm", &name_of(*disk)),
            Some(Drive { disk: None, .. }) => removal(source),
            None => removal(element),
        });
    }
    if let Some(list) = child(root, "devices") {
        let added = definition.drives.iter().filter_map(|drive| added_element(root, &kept, drive, &name_of));
        let added: String = added.collect();
        edits.push(append(list, &added));
    }
    layout::with_layout(apply(document.input_text(), edits), &definition.layout)
}

/// The element of a drive that was added later and has a disk. It has the boot order of the drive that it replaces.
/// `kept` has the elements of the original drives that remain.
fn added_element(root: Node<'_, '_>, kept: &str, drive: &Drive, name_of: impl Fn(DiskId) -> String) -> Option<String> {
    let disk = drive.disk?;
    let bus = drive.added_on.as_ref()?;
    let target = elements::target(&drive.device, bus);
    let source = source_element(&name_of(disk));
    let serial =
        if elements::has_serial_of(kept, disk.uuid()) { String::new() } else { elements::serial_element(disk.uuid()) };
    let read_only = if drive.read_only { "<readonly/>" } else { "" };
    let replaced =
        sources(root).map(|(element, _)| element).find(|element| layout::device_name(*element) == drive.device);
    let boot = replaced.and_then(|element| child(element, "boot"));
    let boot = boot.map(|boot| &root.document().input_text()[boot.range()]).unwrap_or_default();
    Some(format!("  <disk>{source}{target}{serial}{read_only}{boot}</disk>\n  "))
}

/// The disks in the CD-ROM drives, as the XML names them.
pub fn cdrom_media(xml: &str) -> Vec<String> {
    let Ok(document) = document::parse(xml) else { return Vec::new() };
    let drives = devices(document.root_element(), "disk").filter(|drive| definition::is_cdrom(*drive));
    drives.filter_map(|drive| template::named_disk(drive).ok()?).collect()
}

/// The name or id of the disk in the drive of this device name.
pub fn disk_of_device(xml: &str, device: &str) -> Option<String> {
    let document = document::parse(xml).ok()?;
    let mut drives = sources(document.root_element());
    let (_, source) = drives.find(|(element, _)| child_attribute(*element, "target", "dev") == Some(device))?;
    source.attribute("sdm").map(str::to_owned)
}

/// The device names of all disks, also of those that are not in the catalog.
pub fn used_devices(definition: &Definition) -> BTreeSet<String> {
    let xml = render(definition, |disk| disk.to_string());
    document::parse(&xml).map(|document| template::device_names(document.root_element())).unwrap_or_default()
}

/// The free device names that a new disk on this bus gets only on request: those from which libvirt would boot instead of
/// the present disk, and those whose SCSI address is taken. A detached disk's name is free for its replacement.
pub fn reserved_devices(definition: &Definition, bus: &str) -> BTreeSet<String> {
    let xml = render(definition, |disk| disk.to_string());
    let (Ok(current), Ok(stored)) = (document::parse(&xml), document::parse(&definition.xml)) else {
        return BTreeSet::new();
    };
    let root = current.root_element();
    let is_on_bus = |disk: &Node<'_, '_>| is(*disk, "disk") && layout::disk_bus(*disk) == bus;
    let mut reserved = BTreeSet::new();
    for booted in boot::boot_order(root).into_iter().filter(is_on_bus).filter(|disk| child(*disk, "boot").is_none()) {
        let booted = layout::name_order(layout::device_name(booted));
        let names = (0..RUN_DISKS_MAX).map(|index| elements::device_name(bus, index));
        reserved.extend(names.take_while(|name| layout::name_order(name) < booted));
    }
    let vacated = template::device_names(stored.root_element());
    reserved.retain(|name| !vacated.contains(name));
    for address in devices(root, "disk").filter(is_on_bus).filter_map(|disk| child(disk, "address")) {
        let number = |name| address.attribute(name).and_then(|text| text.parse::<u8>().ok()).map_or(0, usize::from);
        if bus == "scsi" && number("target") == 0 && number("unit") < SCSI_UNITS {
            reserved.insert(elements::device_name(bus, number("controller") * SCSI_UNITS + number("unit")));
        }
    }
    reserved
}

/// The disks that the guest writes and that are not in the catalog.
pub(crate) fn foreign_elements<'a, 'i>(root: Node<'a, 'i>) -> impl Iterator<Item = Node<'a, 'i>> {
    let is_foreign = |disk: &Node<'_, '_>| {
        let has_other_source = child(*disk, "source").is_some_and(|source| !source.has_attribute("sdm"));
        has_other_source && matches!(template::named_disk(*disk), Ok(None))
    };
    devices(root, "disk").filter(is_foreign).filter(|disk| !definition::is_read_only(*disk))
}

/// The device names of the disks that the guest writes and that are not in the catalog.
pub fn foreign_devices(xml: &str) -> Vec<String> {
    // The status asks this about every replica's VM, and most have no such disk.
    if xml.matches("<disk").count() == xml.matches("<source sdm=").count() {
        return Vec::new();
    }
    let Ok(document) = document::parse(xml) else { return Vec::new() };
    let device = |disk| child_attribute(disk, "target", "dev").unwrap_or("unnamed").to_owned();
    foreign_elements(document.root_element()).map(device).collect()
}
