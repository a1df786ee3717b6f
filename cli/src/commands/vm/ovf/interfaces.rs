//! Translates network interfaces.

use super::boot::Device;
use super::boot::DeviceKind;
use super::boot::Fallback;
use super::element::Element;
use super::element::parse_flag;
use super::options::Network;
use super::system::INTERFACE;
use super::system::System;
use super::system::accept;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::quoted;

pub fn read<'a>(system: &System<'a>, notes: &mut Vec<String>) -> Result<Vec<Device<'a>>, Refusal> {
    let mut items = system.items_of(&[INTERFACE]);
    if items.iter().all(|item| item.number("AddressOnParent").is_some()) {
        items.sort_by_key(|item| item.number("AddressOnParent"));
    }
    // VirtualBox writes one item for each enabled adapter.
    let adapters = system.virtualbox_part("Network").into_iter().flat_map(Element::children);
    let mut adapters = adapters.filter(|adapter| adapter.peek("enabled") == Some("true"));
    let mut sources = Vec::new();
    let mut devices = Vec::new();
    for item in items {
        accept(item);
        let adapter = adapters.next();
        let source = item.field("Connection").unwrap_or_default();
        sources.push(source);
        if item.flag("IsPlugged") == Some(false) {
            notes.push(format!("the interface on {} is left out, because it was unplugged", quoted(source)));
            item.mark_whole();
            continue;
        }
        let (xml, description) = translate(system, item, adapter, source);
        notes.push(format!("the interface on {} is on {description}", quoted(source)));
        devices.push(Device { kind: DeviceKind::Interface, item: Some(item), fallback: Fallback::Never, xml });
    }
    system.options.check_mappings(&sources)?;
    for section in system.element.root().all("NetworkSection") {
        section.mark();
        for network in section.children() {
            network.attribute_as("name", |name| sources.contains(&name).then_some(name));
        }
    }
    Ok(devices)
}

/// Returns the element without its end tag, and its description for a note.
fn translate<'a>(
    system: &System<'a>,
    item: Element<'a>,
    adapter: Option<Element<'a>>,
    source: &str,
) -> (String, String) {
    let mut subtype = item.field("ResourceSubType");
    let mut address = item.field_as("MACAddress", parse_mac).or_else(|| item.field_as("Address", parse_mac));
    let mut is_connected = item.flag("Linked").or(item.flag("AutomaticAllocation"));
    if let Some(adapter) = adapter {
        adapter.mark_attributes(&["slot", "enabled"]);
        subtype = adapter.attribute("type").or(subtype);
        address = adapter.attribute_as("MACAddress", parse_mac).or(address);
        is_connected = adapter.attribute_as("cable", parse_flag).or(is_connected);
    }
    let network = system.options.network_for(source).unwrap_or_else(|| Network::new("network", "default"));
    // A subtype can list alternatives.
    let mut models = subtype.unwrap_or_default().split([' ', ',']).filter_map(model_of);
    let same_model = models.find(|model| *model == "virtio" || system.options.can_emulate(model));
    let model = same_model.unwrap_or("e1000e");
    let mut xml = format!("<interface type='{}'>{}<model type='{model}'/>", network.kind, network.source_element());
    let mut description = format!("{network}, with the model {model}");
    if let (None, Some(subtype)) = (same_model, subtype) {
        description += &format!(" instead of {}", quoted(subtype));
    }
    match address {
        Some(address) if !system.options.new_identity => xml += &format!("<mac address='{address}'/>"),
        Some(_) | None => description += " and a new MAC address",
    }
    if is_connected == Some(false) {
        xml += "<link state='down'/>";
        description += "; its link is down, as in the export";
    }
    (xml, description)
}

/// oVirt numbers the models, and VirtualBox names their chips.
fn model_of(subtype: &str) -> Option<&'static str> {
    match subtype.to_ascii_lowercase().as_str() {
        "0" | "3" | "virtio" | "virtio-net" => Some("virtio"),
        "1" | "rtl8139" => Some("rtl8139"),
        "2" | "e1000" | "82540em" | "82543gc" | "82545em" => Some("e1000"),
        "e1000e" => Some("e1000e"),
        "pcnet32" | "am79c970a" | "am79c973" => Some("pcnet"),
        "vmxnet3" => Some("vmxnet3"),
        _ => None,
    }
}

/// Accepts colons, hyphens or no separators. libvirt refuses a multicast address.
fn parse_mac(text: &str) -> Option<String> {
    let mut parts: Vec<&str> = text.split([':', '-']).collect();
    if parts.len() == 1 {
        parts = (0..text.len()).step_by(2).map(|at| text.get(at..at + 2)).collect::<Option<_>>()?;
    }
    let bytes: Vec<u8> = parts.iter().map(|part| u8::from_str_radix(part, 16).ok()).collect::<Option<_>>()?;
    let is_unicast = bytes.len() == 6 && bytes[0] & 1 == 0;
    is_unicast.then(|| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().join(":"))
}
