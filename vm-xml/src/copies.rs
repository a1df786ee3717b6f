//! Makes the definition of a VM that is restored or cloned, and removes what it must not share with the original.

use crate::comparison::part_name;
use crate::definition;
use crate::document;
use crate::document::XmlError;
use crate::document::child;
use crate::document::child_attribute;
use crate::document::devices;
use crate::document::is;
use crate::edits::Edit;
use crate::edits::append;
use crate::edits::apply;
use crate::edits::removal;
use crate::edits::set;
use crate::edits::unset;
use crate::elements;
use crate::hardware::emulated_tpm;
use crate::identity;
use crate::layout;
use crate::layout::name_order;
use crate::omissions::host_devices;
use crate::stored::foreign_elements;
use crate::stored::source_element;
use crate::stored::sources;
use crate::template;
use roxmltree::Node;
use sdm_proto::vm::default_id;
use sdm_proto::vm::paths;
use std::collections::BTreeMap;

/// The serial number that marks a disk as a cloud-init seed.
const SEED_SERIAL: &str = "sdm-cloud-init";

/// The length of `vdzzz`. It bounds the search for the name after a device.
const DEVICE_BYTES_MAX: usize = 5;

/// The definition of a restored VM, whose name has the suffix. A disk for which `replace` has no new name is left out.
/// With a suffix, so are the writable disks outside the catalog.
pub fn copy_definition(xml: &str, suffix: &str, replace: impl Fn(&str) -> Option<String>) -> Result<String, XmlError> {
    let document = document::parse(xml)?;
    let root = document.root_element();
    let mut edits = Vec::new();
    if !suffix.is_empty() {
        let name = definition::name(root)? + suffix;
        separate_from_original(&mut edits, root, &name, suffix);
        remove_smbios_entries(&mut edits, root, &["uuid"]);
    }
    for (element, source) in sources(root) {
        edits.push(match source.attribute("sdm").and_then(&replace) {
            Some(disk) => set(source, "sdm", &disk),
            None => removal(if definition::is_cdrom(element) { source } else { element }),
        });
    }
    Ok(apply(document.input_text(), edits))
}

pub fn with_name(xml: &str, name: &str) -> Result<String, XmlError> {
    let document = document::parse(xml)?;
    Ok(apply(document.input_text(), Vec::from_iter(identity::set_name(document.root_element(), name))))
}

/// The definition of a clone, which can run beside the original. `disks` has the new name of each cloned disk, and the
/// other disks of the catalog are shared. `seed` replaces the original's cloud-init seed.
pub fn clone_definition(
    xml: &str,
    name: &str,
    disks: &BTreeMap<String, String>,
    seed: Option<&str>,
    kept_macs: &[String],
) -> Result<String, XmlError> {
    let document = document::parse(xml)?;
    let root = document.root_element();
    let mut edits = Vec::new();
    separate_from_original(&mut edits, root, name, &format!("-{name}"));
    remove_machine_ids(&mut edits, root);
    remove_network_ids(&mut edits, root, kept_macs);
    edits.extend(host_devices(root).map(removal));
    let mut new_seed = seed;
    for element in devices(root, "disk") {
        let Some(disk) = template::named_disk(element)? else { continue };
        if is_seed(element) {
            edits.push(match new_seed.take().zip(child(element, "source")) {
                Some((seed, source)) => (source.range(), source_element(seed)),
                None => removal(element),
            });
        } else if let Some(clone) = disks.get(&disk) {
            replace_disk(&mut edits, element, clone);
        }
    }
    let (Some(seed), Some(list)) = (new_seed, child(root, "devices")) else {
        return Ok(apply(document.input_text(), edits));
    };
    edits.push(append(list, &seed_element(root, seed)));
    Ok(layout::with_disks_in_order(apply(document.input_text(), edits)))
}

/// The seed is writable, so that snapshots, replicas, moves and deletions treat it as one of the VM's own disks.
/// It gets the name after the last virtio disk, which is the name that the guest gives it, and libvirt never boots it.
fn seed_element(root: Node<'_, '_>, seed: &str) -> String {
    let mut used = template::device_names(root);
    for disk in devices(root, "disk") {
        template::name_device(&mut Vec::new(), disk, &mut used, &mut Vec::new());
    }
    let last = used.iter().filter(|device| device.starts_with("vd")).map(|device| name_order(device)).max();
    let last = last.filter(|(length, _)| *length <= DEVICE_BYTES_MAX);
    let device = elements::free_name("virtio", |device| used.contains(device) || Some(name_order(device)) < last);
    let source = source_element(seed);
    let target = elements::target(&device, "virtio");
    format!("  <disk>{source}{target}<serial>{SEED_SERIAL}</serial></disk>\n  ")
}

/// The cloud-init seed that [`clone_definition`] has added, as the XML names it.
pub fn seed_disk(xml: &str) -> Option<String> {
    let document = document::parse(xml).ok()?;
    let element = devices(document.root_element(), "disk").find(|disk| is_seed(*disk))?;
    template::named_disk(element).ok()?
}

/// The parts for which a clone keeps the original's port, path or name on the host, because only the operator knows
/// another one.
pub fn shared_endpoints(xml: &str) -> Vec<String> {
    let Ok(document) = document::parse(xml) else { return Vec::new() };
    let root = document.root_element();
    let has_endpoint = |device: &Node<'_, '_>| {
        matches!(device.attribute("type"), Some("tcp" | "udp" | "dev" | "pipe" | "server" | "vhostuser" | "vdpa"))
    };
    let connected = character_devices(root).chain(devices(root, "interface")).filter(has_endpoint);
    let forwarding = devices(root, "interface").filter(|interface| child(*interface, "portForward").is_some());
    let inputs = devices(root, "input").filter(|input| child(*input, "source").is_some());
    let is_foreign =
        |lease: &Node<'_, '_>| !child_attribute(*lease, "target", "path").is_some_and(paths::is_under_root);
    let leases = devices(root, "lease").filter(is_foreign);
    let all = connected.chain(forwarding).chain(inputs).chain(leases).chain(devices(root, "shmem"));
    let mut found: Vec<String> = all.map(|device| format!("the host's end of {}", part_name(device))).collect();
    if smbios_blocks(root).flat_map(|block| block.children()).any(is_data_source) {
        found.push("the SMBIOS serial number, which configures cloud-init".to_owned());
    }
    found
}

/// The settings that a clone keeps although they belong to the original.
pub fn shared_settings(xml: &str) -> Vec<String> {
    let Ok(document) = document::parse(xml) else { return Vec::new() };
    let root = document.root_element();
    let protected = devices(root, "graphics").filter(|graphics| graphics.has_attribute("passwd"));
    let mut found: Vec<String> = protected.map(|graphics| format!("the password of {}", part_name(graphics))).collect();
    let is_address = |node: Node<'_, '_>| {
        is(node, "parameter") && node.attribute("name").is_some_and(|name| name == "IP" || name.starts_with("IPV6"))
    };
    for interface in emulated_interfaces(root) {
        if child(interface, "filterref").is_some_and(|filter| filter.children().any(is_address)) {
            found.push(format!("the IP address in the filter of {}, which blocks any other", part_name(interface)));
        }
    }
    for medium in devices(root, "disk").filter(|disk| definition::is_read_only(*disk)) {
        if definition::source_path(medium).is_some_and(is_seed_name) {
            found.push(format!("{}, which seems to be a cloud-init seed with its identity", part_name(medium)));
        }
    }
    found
}

/// Whether other programs give their cloud-init seeds such a name.
pub fn is_seed_name(name: &str) -> bool {
    let name = name.rsplit('/').next().unwrap_or_default().to_lowercase().replace(['-', '_'], "");
    ["cidata", "cloudinit", "seed", "nocloud", "configdrive"].iter().any(|word| name.contains(word))
}

fn is_seed(disk: Node<'_, '_>) -> bool {
    child(disk, "serial").is_some_and(|serial| definition::text(serial) == SEED_SERIAL)
}

fn replace_disk(edits: &mut Vec<Edit>, element: Node<'_, '_>, clone: &str) {
    if let Some(source) = child(element, "source") {
        edits.push((source.range(), source_element(clone)));
    }
    edits.extend(child(element, "wwn").map(removal));
    let Some(serial) = child(element, "serial") else { return };
    // A virtio disk gets the start of its new id when the definition is stored.
    if child_attribute(element, "target", "dev").is_some_and(|device| device.starts_with("vd")) {
        edits.push(removal(serial));
    } else {
        edits.push((serial.range(), elements::serial_element(default_id(clone))));
    }
}

fn smbios_blocks<'a, 'i>(root: Node<'a, 'i>) -> impl Iterator<Item = Node<'a, 'i>> {
    root.children().filter(|node| is(*node, "sysinfo")).flat_map(|info| info.children())
}

/// Whether this SMBIOS entry tells cloud-init where its configuration is.
fn is_data_source(entry: Node<'_, '_>) -> bool {
    entry.attribute("name") == Some("serial") && definition::text(entry).starts_with("ds=")
}

fn remove_smbios_entries(edits: &mut Vec<Edit>, root: Node<'_, '_>, names: &[&str]) {
    let is_removed =
        |entry: &Node<'_, '_>| names.contains(&entry.attribute("name").unwrap_or_default()) && !is_data_source(*entry);
    for block in smbios_blocks(root) {
        let (removed, kept): (Vec<_>, Vec<_>) = block.children().filter(Node::is_element).partition(is_removed);
        // libvirt's schema allows no empty block.
        if kept.is_empty() && !removed.is_empty() {
            edits.push(removal(block));
        } else {
            edits.extend(removed.into_iter().map(removal));
        }
    }
}

fn remove_machine_ids(edits: &mut Vec<Edit>, root: Node<'_, '_>) {
    remove_smbios_entries(edits, root, &["uuid", "serial"]);
    if let Some(generation) = child(root, "genid") {
        edits.push((generation.range(), "<genid/>".to_owned()));
    }
}

/// Removes the MAC addresses, and the ids of switch ports.
fn remove_network_ids(edits: &mut Vec<Edit>, root: Node<'_, '_>, kept_macs: &[String]) {
    for interface in emulated_interfaces(root) {
        let address = child_attribute(interface, "mac", "address").unwrap_or_default();
        if !kept_macs.iter().any(|kept| kept.eq_ignore_ascii_case(address)) {
            edits.extend(child(interface, "mac").map(removal));
        }
        if let Some(parameters) = child(interface, "virtualport").and_then(|port| child(port, "parameters")) {
            edits.extend(unset(parameters, "interfaceid"));
        }
    }
}

/// Changes the ports, sockets and tap devices that only one VM of a host can have.
fn remove_listeners(edits: &mut Vec<Edit>, root: Node<'_, '_>, suffix: &str) {
    for graphics in devices(root, "graphics") {
        let ports: Vec<Edit> = ["port", "tlsPort"].into_iter().filter_map(|port| unset(graphics, port)).collect();
        if !ports.is_empty() {
            edits.push(set(graphics, "autoport", "yes"));
            edits.extend(ports);
        }
        for element in graphics.descendants() {
            if let Some(path) = element.attribute("socket") {
                edits.push(set(element, "socket", &format!("{path}{suffix}")));
            }
        }
        if graphics.has_attribute("websocket") {
            edits.push(set(graphics, "websocket", "-1"));
        }
    }
    edits.extend(emulated_interfaces(root).filter_map(|interface| child(interface, "target")).map(removal));
    for address in devices(root, "vsock").filter_map(|vsock| child(vsock, "cid")) {
        edits.push((address.range(), "<cid auto='yes'/>".to_owned()));
    }
    for device in character_devices(root).filter(|device| device.attribute("type") == Some("unix")) {
        let Some(source) = child(device, "source").filter(|source| source.attribute("mode") == Some("bind")) else {
            continue;
        };
        // libvirt chooses the path of a channel.
        if is(device, "channel") {
            edits.push(removal(source));
        } else if let Some(path) = source.attribute("path") {
            edits.push(set(source, "path", &format!("{path}{suffix}")));
        }
    }
}

/// Renames a copy, its sockets and its log files, and removes the UUID and the ports and files that the original uses.
fn separate_from_original(edits: &mut Vec<Edit>, root: Node<'_, '_>, name: &str, suffix: &str) {
    edits.extend(identity::set_name(root, name));
    edits.extend(["uuid", "hwuuid"].into_iter().filter_map(|name| child(root, name)).map(removal));
    if let Some(nvram) = child(root, "os").and_then(|os| child(os, "nvram")) {
        edits.extend(unset(nvram, "type"));
        edits.extend(nvram.children().map(|node| (node.range(), String::new())));
    }
    edits.extend(emulated_tpm(root).and_then(|backend| child(backend, "source")).map(removal));
    edits.extend(foreign_elements(root).map(removal));
    remove_listeners(edits, root, suffix);
    for (element, attribute) in log_files(root) {
        let path = element.attribute(attribute).unwrap_or_default();
        edits.push(set(element, attribute, &format!("{path}{suffix}")));
    }
}

fn emulated_interfaces<'a, 'i>(root: Node<'a, 'i>) -> impl Iterator<Item = Node<'a, 'i>> {
    devices(root, "interface").filter(|interface| interface.attribute("type") != Some("hostdev"))
}

fn character_devices<'a, 'i>(root: Node<'a, 'i>) -> impl Iterator<Item = Node<'a, 'i>> {
    ["serial", "console", "parallel", "channel"].into_iter().flat_map(move |kind| devices(root, kind))
}

/// The elements that name a file to which a device writes, each with the attribute that has the path.
fn log_files<'a, 'i>(root: Node<'a, 'i>) -> Vec<(Node<'a, 'i>, &'static str)> {
    let mut found = Vec::new();
    for device in character_devices(root) {
        let is_file = device.attribute("type") == Some("file");
        if is_file && let Some(source) = child(device, "source") {
            found.push((source, "path"));
        }
        if let Some(log) = child(device, "log") {
            found.push((log, "file"));
        }
    }
    let backends = emulated_interfaces(root).filter_map(|interface| child(interface, "backend"));
    for backend in backends.filter(|backend| backend.has_attribute("logFile")) {
        found.push((backend, "logFile"));
    }
    found
}
