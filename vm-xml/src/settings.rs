//! Changes the memory, the CPUs and the networks of a definition.

use crate::document;
use crate::document::XmlError;
use crate::document::child;
use crate::document::child_attribute;
use crate::document::devices;
use crate::document::quoted;
use crate::edits::Edit;
use crate::edits::after;
use crate::edits::append;
use crate::edits::apply;
use crate::edits::removal;
use crate::edits::set;
use crate::edits::unset;
use crate::hardware::memory_bytes;
use quick_xml::escape::escape;
use roxmltree::Node;
use sdm_proto::wire::v1::VmNetwork;
use sdm_proto::wire::v1::VmSettings;

/// QEMU's limit.
const CPUS_MAX: u32 = 4096;

/// A BIOS does not start with less, so a smaller number lacks its unit.
const MEMORY_BYTES_MIN: u64 = 16 << 20;

/// The ports of a q35 machine leave room for this many beside its other devices.
const NETWORKS_MAX: usize = 32;

/// Linux's limit for the name of a network device.
const BRIDGE_BYTES_MAX: usize = 15;

const EDIT_HINT: &str = "change the definition with `sdm vm edit`";

pub fn with_settings(xml: &str, settings: &VmSettings) -> Result<String, XmlError> {
    let document = document::parse(xml)?;
    let root = document.root_element();
    let mut edits = Vec::new();
    if settings.memory_bytes > 0 {
        set_memory(&mut edits, root, settings.memory_bytes)?;
    }
    if settings.cpus > 0 {
        set_cpus(&mut edits, root, settings.cpus)?;
    }
    if settings.no_network && !settings.networks.is_empty() {
        return Err(invalid("a VM cannot have both a network and none", "leave out the network `none`"));
    }
    if settings.no_network || !settings.networks.is_empty() {
        set_networks(&mut edits, root, &settings.networks)?;
    }
    Ok(apply(document.input_text(), edits))
}

fn invalid(message: impl Into<String>, hint: &str) -> XmlError {
    XmlError { message: message.into(), hint: hint.to_owned() }
}

/// Refuses a definition in which one of these elements repeats the setting.
fn refuse_dependents(setting: &str, elements: &[Option<Node<'_, '_>>]) -> Result<(), XmlError> {
    let Some(element) = elements.iter().flatten().next() else { return Ok(()) };
    let name = element.tag_name().name();
    Err(invalid(format!("cannot change the {setting} alone, because the definition also has <{name}>"), EDIT_HINT))
}

fn numa<'a, 'i>(root: Node<'a, 'i>) -> Option<Node<'a, 'i>> {
    child(child(root, "cpu")?, "numa")
}

fn add_setting(edits: &mut Vec<Edit>, root: Node<'_, '_>, element: String) {
    edits.extend(child(root, "name").map(|name| after(name, &[element])));
}

fn set_memory(edits: &mut Vec<Edit>, root: Node<'_, '_>, bytes: u64) -> Result<(), XmlError> {
    if bytes < MEMORY_BYTES_MIN {
        let message = format!("a VM needs at least {} MiB of memory", MEMORY_BYTES_MIN >> 20);
        return Err(invalid(message, "a number without a unit means MiB; write 4G for 4 GiB"));
    }
    let lower_limit = child(root, "maxMemory").filter(|limit| memory_bytes(*limit).is_some_and(|limit| limit < bytes));
    let hard_limit = child(root, "memtune").and_then(|tuning| child(tuning, "hard_limit"));
    refuse_dependents("memory", &[numa(root), lower_limit, hard_limit])?;
    let mebibytes = bytes.div_ceil(1 << 20);
    let (unit, amount) = if mebibytes.is_multiple_of(1024) { ("GiB", mebibytes / 1024) } else { ("MiB", mebibytes) };
    let element = format!("<memory unit='{unit}'>{amount}</memory>");
    match child(root, "memory") {
        Some(old) => edits.push((old.range(), element)),
        None => add_setting(edits, root, element),
    }
    edits.extend(child(root, "currentMemory").map(removal));
    Ok(())
}

fn set_cpus(edits: &mut Vec<Edit>, root: Node<'_, '_>, cpus: u32) -> Result<(), XmlError> {
    if cpus > CPUS_MAX {
        return Err(invalid(format!("a VM has at most {CPUS_MAX} CPUs"), "choose a smaller number"));
    }
    let pinning = child(root, "cputune").and_then(|tuning| child(tuning, "vcpupin"));
    refuse_dependents("CPUs", &[numa(root), child(root, "vcpus"), pinning])?;
    match child(root, "vcpu") {
        Some(old) => {
            edits.extend(unset(old, "current"));
            edits.extend(old.children().map(|text| (text.range(), String::new())));
            edits.push(append(old, &cpus.to_string()));
        }
        None => add_setting(edits, root, format!("<vcpu>{cpus}</vcpu>")),
    }
    let Some(topology) = child(root, "cpu").and_then(|cpu| child(cpu, "topology")) else { return Ok(()) };
    // The cores change, because a guest's licence may limit its sockets.
    let count = |name| topology.attribute(name).and_then(|text| text.parse().ok()).unwrap_or(1_u32);
    let others = ["sockets", "dies", "clusters", "threads"].map(count).into_iter().fold(1, u32::saturating_mul);
    edits.push(if cpus.is_multiple_of(others) {
        set(topology, "cores", &(cpus / others).to_string())
    } else {
        (topology.range(), format!("<topology sockets='1' cores='{cpus}' threads='1'/>"))
    });
    Ok(())
}

fn set_networks(edits: &mut Vec<Edit>, root: Node<'_, '_>, networks: &[VmNetwork]) -> Result<(), XmlError> {
    if networks.len() > NETWORKS_MAX {
        return Err(invalid(format!("one command sets at most {NETWORKS_MAX} networks"), EDIT_HINT));
    }
    let has_mac = |interface: Node<'_, '_>, mac: &str| {
        child_attribute(interface, "mac", "address").is_some_and(|own| own.eq_ignore_ascii_case(mac))
    };
    // A device of the host is on no network that sdm can name.
    let emulated = devices(root, "interface").filter(|interface| interface.attribute("type") != Some("hostdev"));
    let (named, others): (Vec<_>, Vec<_>) =
        emulated.partition(|interface| networks.iter().any(|network| has_mac(*interface, &network.mac)));
    let mut others = others.into_iter();
    let mut added = String::new();
    for (position, network) in networks.iter().enumerate() {
        check_network(network, &networks[..position])?;
        let old = named.iter().copied().find(|interface| has_mac(*interface, &network.mac));
        match old.or_else(|| others.next()) {
            Some(old) => edits.push((old.range(), interface_element(network, Some(old)))),
            None => added += &format!("  {}\n  ", interface_element(network, None)),
        }
    }
    edits.extend(others.map(removal));
    edits.extend(child(root, "devices").map(|list| append(list, &added)));
    Ok(())
}

fn check_network(network: &VmNetwork, earlier: &[VmNetwork]) -> Result<(), XmlError> {
    let VmNetwork { kind, source, model, mac } = network;
    let is_valid_source = match kind.as_str() {
        "network" => !source.is_empty() && !source.contains(|letter: char| letter == '/' || letter.is_control()),
        "bridge" => {
            let is_allowed = |letter: char| letter.is_ascii_graphic() && !"/:".contains(letter);
            (1..=BRIDGE_BYTES_MAX).contains(&source.len()) && source.chars().all(is_allowed)
        }
        "user" => source.is_empty(),
        _ => return Err(invalid(format!("{} is not a kind of network", quoted(kind)), "use network, bridge or user")),
    };
    if !is_valid_source {
        let hint = "`virsh net-list --all` lists the networks, and `ip link show type bridge` the bridges";
        return Err(invalid(format!("{} is not the name of a {kind}", quoted(source)), hint));
    }
    if !model.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_".contains(letter)) {
        return Err(invalid(format!("{} is not a model", quoted(model)), "use a model such as virtio or e1000e"));
    }
    if mac.is_empty() {
        return Ok(());
    }
    if !is_unicast_mac(mac) {
        return Err(invalid(
            format!("{} is not a unicast MAC address", quoted(mac)),
            "write it like 52:54:00:12:34:56",
        ));
    }
    if earlier.iter().any(|other| other.mac.eq_ignore_ascii_case(mac)) {
        return Err(invalid(format!("two interfaces would have the MAC address {mac}"), "give each its own"));
    }
    Ok(())
}

fn is_unicast_mac(text: &str) -> bool {
    let is_byte = |part: &str| part.len() == 2 && part.chars().all(|digit| digit.is_ascii_hexdigit());
    let is_valid = text.split(':').count() == 6 && text.split(':').all(is_byte);
    is_valid && u8::from_str_radix(&text[..2], 16).is_ok_and(|first| first.is_multiple_of(2))
}

fn interface_element(network: &VmNetwork, old: Option<Node<'_, '_>>) -> String {
    let VmNetwork { kind, source, model, mac } = network;
    let mut content = String::new();
    let mut replaced = Vec::new();
    let old_of_kind = old.filter(|old| old.attribute("type") == Some(kind));
    // An unchanged source keeps its port group.
    if old_of_kind.and_then(|old| child_attribute(old, "source", kind)) != Some(source) {
        replaced.push("source");
        if !source.is_empty() {
            content += &format!("<source {kind}='{}'/>", escape(source));
        }
    }
    if !mac.is_empty() {
        content += &format!("<mac address='{}'/>", mac.to_lowercase());
        replaced.push("mac");
    }
    let Some(old) = old else {
        let model = if model.is_empty() { "virtio" } else { model };
        return format!("<interface type='{kind}'>{content}<model type='{model}'/></interface>");
    };
    if !model.is_empty() && child_attribute(old, "model", "type") != Some(model) {
        content += &format!("<model type='{model}'/>");
        replaced.extend(["model", "driver", "address"]);
    }
    if old_of_kind.is_none() {
        replaced.extend(["target", "script", "backend", "portForward", "ip", "route"]);
    }
    for kept in old.children().filter(|node| node.is_element() && !replaced.contains(&node.tag_name().name())) {
        content += &old.document().input_text()[kept.range()];
    }
    let mut attributes = format!("type='{kind}'");
    for kept in old_of_kind.iter().flat_map(Node::attributes).filter(|attribute| attribute.name() != "type") {
        attributes += &format!(" {}", &old.document().input_text()[kept.range()]);
    }
    format!("<interface {attributes}>{content}</interface>")
}
