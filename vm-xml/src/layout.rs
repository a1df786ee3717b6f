//! Reads the machine type, the firmware and the PCI addresses that libvirt has chosen, and writes them into a definition.

use crate::document;
use crate::document::child;
use crate::document::child_attribute;
use crate::document::devices;
use crate::document::is;
use crate::edits::append;
use crate::edits::apply;
use crate::edits::set;
use crate::loader;
use quick_xml::escape::escape;
use roxmltree::Node;
use sdm_proto::vm::MachineLayout;
use sdm_proto::vm::PciAddress;
use sdm_proto::vm::PlacedDevice;
use std::collections::BTreeMap;
use std::collections::BTreeSet;

/// The machine types that stand for the newest version on each host.
const ALIASES: [&str; 6] = ["", "pc", "q35", "virt", "ubuntu", "ubuntu-q35"];

const ROOT_PORT: &str = "pcie-root-port";

/// The PCI controllers that libvirt adds by itself.
const AUTOMATIC_BRIDGES: [&str; 4] = [ROOT_PORT, "pcie-to-pci-bridge", "pci-bridge", "dmi-to-pci-bridge"];

const LAST_SLOT: u8 = 31;

pub(crate) fn read(root: Node<'_, '_>) -> MachineLayout {
    let loader = loader::read(root).map(Box::new);
    let mut layout = MachineLayout { machine: machine(root).to_owned(), devices: BTreeMap::new(), loader };
    for (name, element) in named_devices(root) {
        if let Some(address) = pci_address(element) {
            layout.devices.insert(name, PlacedDevice { address, model: model(element).to_owned() });
        }
    }
    layout
}

/// Fills in what the definition leaves to libvirt. Its own machine type and addresses stay.
pub(crate) fn with_layout(xml: String, layout: &MachineLayout) -> String {
    if layout.is_empty() {
        return xml;
    }
    let Ok(document) = document::parse(&xml) else { return xml.clone() };
    let root = document.root_element();
    if !layout.suits(machine(root)) {
        return xml.clone();
    }
    let mut edits = layout.loader.as_ref().map(|stored| loader::edits(root, stored)).unwrap_or_default();
    if ALIASES.contains(&machine(root))
        && let Some(element) = child(root, "os").and_then(|os| child(os, "type"))
    {
        edits.push(set(element, "machine", &layout.machine));
    }
    let named = named_devices(root);
    let mut taken: BTreeSet<PciAddress> = named.values().filter_map(|element| pci_address(*element)).collect();
    // Another model may need another kind of bus, or have other slots.
    let has_same_model = |name: &str| match (named.get(name), layout.devices.get(name)) {
        (Some(element), Some(placed)) => ["", placed.model.as_str()].contains(&model(*element)),
        (None, _) | (_, None) => true,
    };
    for (name, element) in &named {
        let Some(placed) = layout.devices.get(name) else { continue };
        let is_on_pci = !is(*element, "disk") || disk_bus(*element) == "virtio";
        let has_same_bus = has_same_model(&format!("controller pci {}", placed.address.bus));
        let may_place = is_on_pci && has_same_model(name) && has_same_bus && child(*element, "address").is_none();
        if may_place && taken.insert(placed.address) {
            edits.push(append(*element, &address_element(placed.address)));
        }
    }
    let balloon = balloon_element(root, layout, &mut taken).unwrap_or_default();
    let controllers = controller_elements(root, layout, &named, &taken);
    edits.extend(child(root, "devices").map(|list| append(list, &(controllers + &balloon))));
    with_disks_in_order(apply(document.input_text(), edits))
}

/// The balloon that libvirt would add, at the address that it had.
fn balloon_element(root: Node<'_, '_>, layout: &MachineLayout, taken: &mut BTreeSet<PciAddress>) -> Option<String> {
    let placed = layout.devices.get("memballoon virtio")?;
    let is_added = devices(root, "memballoon").next().is_none() && taken.insert(placed.address);
    is_added.then(|| format!("  <memballoon model='virtio'>{}</memballoon>\n  ", address_element(placed.address)))
}

/// The controllers that libvirt would add, at the addresses that they had.
fn controller_elements(
    root: Node<'_, '_>,
    layout: &MachineLayout,
    named: &BTreeMap<String, Node<'_, '_>>,
    taken: &BTreeSet<PciAddress>,
) -> String {
    // A definition that places its own ports gets only those that its devices are on.
    let places_ports = controllers(root, "pci").any(|controller| pci_address(controller).is_some());
    let last_bus = if places_ports { taken.last().map_or(0, |address| address.bus) } else { u8::MAX };
    let mut added = String::new();
    for (name, PlacedDevice { address, model }) in &layout.devices {
        let ["controller", kind, index] = name.split(' ').collect::<Vec<_>>()[..] else { continue };
        let Ok(index) = index.parse::<u8>() else { continue };
        let is_needed = match kind {
            "pci" => index <= last_bus && AUTOMATIC_BRIDGES.contains(&model.as_str()),
            "usb" => index == 0 && controllers(root, kind).next().is_none(),
            "scsi" | "sata" => devices(root, "disk").any(|disk| disk_bus(disk) == kind),
            "virtio-serial" => has_virtio_port(root),
            _ => false,
        };
        if is_needed && !named.contains_key(name) && !taken.contains(address) {
            let model = if model.is_empty() { String::new() } else { format!(" model='{}'", escape(model)) };
            let address = address_element(*address);
            added += &format!("  <controller type='{kind}' index='{index}'{model}>{address}</controller>\n  ");
        }
    }
    added
}

/// Gives each virtio disk that has no address the one of [`next_disk_address`].
pub(crate) fn with_disks_in_order(mut xml: String) -> String {
    while let Some(placed) = place_first_disk(&xml) {
        xml = placed;
    }
    xml
}

fn place_first_disk(xml: &str) -> Option<String> {
    let document = document::parse(xml).ok()?;
    let root = document.root_element();
    let unplaced = virtio_disks(root).filter(|disk| child(*disk, "address").is_none());
    let disk = unplaced.min_by_key(|disk| name_order(device_name(*disk)))?;
    let address = next_address(root, device_name(disk))?;
    let mut edits = vec![append(disk, &address_element(address))];
    if lacks_bus(root, address) {
        let port = format!("  <controller type='pci' index='{}' model='{ROOT_PORT}'/>\n  ", address.bus);
        edits.push(append(child(root, "devices")?, &port));
    }
    Some(apply(document.input_text(), edits))
}

/// The `<address>` for a new virtio disk: the first free one after the disks with earlier names. Linux names disks in the
/// order of their addresses, and libvirt would fill any gap, which renames the guest's other disks at its next boot.
pub fn next_disk_address(xml: &str, device: &str) -> Option<String> {
    next_address(document::parse(xml).ok()?.root_element(), device).map(address_element)
}

/// Whether that address needs a new port, which a running VM cannot get.
pub fn needs_new_port(xml: &str, device: &str) -> bool {
    let Ok(document) = document::parse(xml) else { return false };
    let root = document.root_element();
    next_address(root, device).is_some_and(|address| lacks_bus(root, address))
}

fn lacks_bus(root: Node<'_, '_>, address: PciAddress) -> bool {
    address.bus != 0 && controllers(root, "pci").all(|controller| controller_index(root, controller) != address.bus)
}

fn next_address(root: Node<'_, '_>, device: &str) -> Option<PciAddress> {
    let earlier = virtio_disks(root).filter(|disk| name_order(device_name(*disk)) < name_order(device));
    let last = earlier.filter_map(pci_address).max()?;
    let taken: Vec<PciAddress> = all_devices(root).filter_map(pci_address).collect();
    let mut ports = BTreeSet::new();
    for port in controllers(root, "pci").filter(|controller| model(*controller) == ROOT_PORT) {
        if child_attribute(port, "target", "hotplug") != Some("off") {
            ports.insert(controller_index(root, port));
        }
    }
    if ports.contains(&last.bus) {
        let free = ports.into_iter().find(|bus| *bus > last.bus && taken.iter().all(|other| other.bus != *bus));
        let last_bus = controllers(root, "pci").map(|controller| controller_index(root, controller)).max()?;
        let bus = free.or(last_bus.checked_add(1))?;
        return Some(PciAddress { bus, slot: 0, function: 0 });
    }
    if last.bus != 0 || !machine(root).contains("i440fx") {
        return None;
    }
    let is_free = |slot: &u8| taken.iter().all(|other| (other.bus, other.slot) != (0, *slot));
    (last.slot..=LAST_SLOT).find(is_free).map(|slot| PciAddress { bus: 0, slot, function: 0 })
}

/// Sorts vdz before vdaa.
pub(crate) fn name_order(device: &str) -> (usize, &str) {
    (device.len(), device)
}

pub(crate) fn device_name<'a>(disk: Node<'a, '_>) -> &'a str {
    child_attribute(disk, "target", "dev").unwrap_or_default()
}

/// libvirt derives an omitted bus from the device's name.
pub(crate) fn disk_bus<'a>(disk: Node<'a, '_>) -> &'a str {
    child_attribute(disk, "target", "bus").unwrap_or(match device_name(disk).get(..2) {
        Some("sd") => "scsi",
        Some("hd") => "ide",
        Some("fd") => "fdc",
        Some(_) | None => "virtio",
    })
}

fn virtio_disks<'a, 'i>(root: Node<'a, 'i>) -> impl Iterator<Item = Node<'a, 'i>> {
    devices(root, "disk").filter(|disk| disk_bus(*disk) == "virtio")
}

fn has_virtio_port(root: Node<'_, '_>) -> bool {
    let mut ports = devices(root, "channel").chain(devices(root, "console"));
    ports.any(|port| child_attribute(port, "target", "type") == Some("virtio"))
}

fn machine<'a>(root: Node<'a, '_>) -> &'a str {
    child(root, "os").and_then(|os| child_attribute(os, "type", "machine")).unwrap_or_default()
}

fn all_devices<'a, 'i>(root: Node<'a, 'i>) -> impl Iterator<Item = Node<'a, 'i>> {
    root.children().filter(|node| is(*node, "devices")).flat_map(|list| list.children()).filter(Node::is_element)
}

fn controllers<'a, 'i>(root: Node<'a, 'i>, kind: &str) -> impl Iterator<Item = Node<'a, 'i>> {
    devices(root, "controller").filter(move |controller| controller.attribute("type") == Some(kind))
}

fn model<'a>(device: Node<'a, '_>) -> &'a str {
    device.attribute("model").or_else(|| child_attribute(device, "model", "type")).unwrap_or_default()
}

/// Each device by a name that is the same in a user's definition and in libvirt's description of the running VM.
fn named_devices<'a, 'i>(root: Node<'a, 'i>) -> BTreeMap<String, Node<'a, 'i>> {
    let mut named = BTreeMap::new();
    let mut counts = BTreeMap::<String, usize>::new();
    for element in all_devices(root) {
        let name = format!("{} {}", element.tag_name().name(), distinction(root, element));
        let count = counts.entry(name.clone()).or_default();
        *count += 1;
        named.insert(if *count == 1 { name } else { format!("{name} #{count}") }, element);
    }
    named
}

/// What tells a device from others of its kind.
fn distinction(root: Node<'_, '_>, device: Node<'_, '_>) -> String {
    let attribute = |name| device.attribute(name).unwrap_or_default();
    let text = match device.tag_name().name() {
        "disk" => device_name(device).to_owned(),
        "interface" => child_attribute(device, "mac", "address").unwrap_or_default().to_lowercase(),
        "controller" => format!("{} {}", attribute("type"), controller_index(root, device)),
        "filesystem" => child_attribute(device, "target", "dir").unwrap_or_default().to_owned(),
        "serial" => child_attribute(device, "target", "type").unwrap_or_default().to_owned(),
        "input" => format!("{} {}", attribute("type"), attribute("bus")),
        "hostdev" => {
            let source = child(device, "source").and_then(|source| child(source, "address"));
            let host_address = source.and_then(numbers).map(|at| format!("{}:{}.{}", at.bus, at.slot, at.function));
            format!("{} {}", attribute("type"), host_address.unwrap_or_default())
        }
        _ => model(device).to_owned(),
    };
    text.chars().filter(char::is_ascii).take(48).collect()
}

/// libvirt gives a controller without an index the first free one. A PCI bridge cannot have 0, which is the root bus.
fn controller_index(root: Node<'_, '_>, controller: Node<'_, '_>) -> u8 {
    if let Some(index) = number(controller, "index") {
        return index;
    }
    let is_root = |other: Node<'_, '_>| model(other).ends_with("-root");
    if is_root(controller) {
        return 0;
    }
    let kind = controller.attribute("type").unwrap_or_default();
    let used: Vec<u8> = controllers(root, kind).filter_map(|other| number(other, "index")).collect();
    let unnumbered = controllers(root, kind).filter(|other| !other.has_attribute("index") && !is_root(*other));
    let position = unnumbered.take_while(|other| *other != controller).count();
    (u8::from(kind == "pci")..=u8::MAX).filter(|index| !used.contains(index)).nth(position).unwrap_or(u8::MAX)
}

fn pci_address(device: Node<'_, '_>) -> Option<PciAddress> {
    let address = child(device, "address").filter(|address| address.attribute("type") == Some("pci"))?;
    // Without numbers, the element only asks for a PCI address.
    numbers(address).filter(|found| (found.bus, found.slot) != (0, 0))
}

fn numbers(address: Node<'_, '_>) -> Option<PciAddress> {
    let part = |name| if address.has_attribute(name) { number(address, name) } else { Some(0) };
    Some(PciAddress { bus: part("bus")?, slot: part("slot")?, function: part("function")? })
}

fn number(element: Node<'_, '_>, attribute: &str) -> Option<u8> {
    let text = element.attribute(attribute)?.trim();
    match text.strip_prefix("0x") {
        Some(digits) => u8::from_str_radix(digits, 16).ok(),
        None => text.parse().ok(),
    }
}

fn address_element(PciAddress { bus, slot, function }: PciAddress) -> String {
    format!("<address type='pci' bus='{bus:#04x}' slot='{slot:#04x}' function='{function:#x}'/>")
}
