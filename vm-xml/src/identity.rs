//! Completes a definition, so that the guest sees the same hardware at each start and on every host.

use crate::definition;
use crate::document::child;
use crate::document::child_attribute;
use crate::document::devices;
use crate::edits::Edit;
use crate::edits::after;
use crate::edits::append;
use crate::edits::set;
use quick_xml::escape::escape;
use roxmltree::Node;
use uuid::Uuid;

/// As many as virt-install gives a q35 machine. Each device takes one, and libvirt would add only one spare.
const ROOT_PORTS: usize = 14;

/// Adds the UUID, MAC addresses and PCIe ports that are missing.
pub(crate) fn complete(root: Node<'_, '_>, id: Uuid) -> Vec<Edit> {
    let mut edits = Vec::new();
    add_uuid(&mut edits, root, id);
    add_mac_addresses(&mut edits, root, id);
    add_root_ports(&mut edits, root);
    add_root_bus(&mut edits, root);
    edits
}

/// Changes the VM's name, unless it has this one.
pub(crate) fn set_name(root: Node<'_, '_>, name: &str) -> Option<Edit> {
    let element = child(root, "name")?;
    (definition::text(element) != name).then(|| (element.range(), format!("<name>{}</name>", escape(name))))
}

fn add_uuid(edits: &mut Vec<Edit>, root: Node<'_, '_>, id: Uuid) {
    let has_uuid = child(root, "uuid").is_some();
    if !has_uuid && let Some(name) = child(root, "name") {
        edits.push(after(name, &[format!("<uuid>{id}</uuid>")]));
    }
}

fn add_mac_addresses(edits: &mut Vec<Edit>, root: Node<'_, '_>, id: Uuid) {
    let taken: Vec<_> =
        devices(root, "interface").filter_map(|interface| child_attribute(interface, "mac", "address")).collect();
    let free = (0..).map(|number| mac_address(id, number)).filter(|address| !taken.contains(&address.as_str()));
    let incomplete =
        devices(root, "interface").filter(|interface| child_attribute(*interface, "mac", "address").is_none());
    for (interface, address) in incomplete.zip(free) {
        edits.push(match child(interface, "mac") {
            Some(mac) => set(mac, "address", &address),
            None => append(interface, &format!("<mac address='{address}'/>")),
        });
    }
}

fn add_root_ports(edits: &mut Vec<Edit>, root: Node<'_, '_>) {
    let machine = child(root, "os").and_then(|os| child_attribute(os, "type", "machine")).unwrap_or_default();
    // A definition with PCI controllers or addresses has a topology of its own.
    let has_topology = root.descendants().any(|node| node.attribute("type") == Some("pci"));
    let needs_ports = machine.contains("q35") && !has_topology;
    if needs_ports && let Some(list) = child(root, "devices") {
        let port = |index| format!("  <controller type='pci' index='{index}' model='pcie-root-port'/>\n  ");
        edits.push(append(list, &(1..=ROOT_PORTS).map(port).collect::<String>()));
    }
}

/// libvirt would give a port without an index the number 0, which only the root bus can have.
fn add_root_bus(edits: &mut Vec<Edit>, root: Node<'_, '_>) {
    let has_model = |controller: &Node<'_, '_>, model| controller.attribute("model") == Some(model);
    let has_root = devices(root, "controller").any(|controller| has_model(&controller, "pcie-root"));
    let mut ports = devices(root, "controller").filter(|controller| has_model(controller, "pcie-root-port"));
    if !has_root && ports.any(|port| !port.has_attribute("index")) {
        let element = "  <controller type='pci' index='0' model='pcie-root'/>\n  ";
        edits.extend(child(root, "devices").map(|list| append(list, element)));
    }
}

/// A locally administered address. With libvirt's 24 random bits, one in nine clusters of 2,000 VMs would have a collision.
fn mac_address(id: Uuid, number: u32) -> String {
    let hash = blake3::Hasher::new_derive_key("sdm MAC address")
        .update(id.as_bytes())
        .update(&number.to_be_bytes())
        .finalize();
    hash.as_bytes().iter().take(5).fold("52".to_owned(), |address, byte| format!("{address}:{byte:02x}"))
}
