//! Orders the devices from which the VM boots.

use super::element::Element;
use super::system::System;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum DeviceKind {
    Disk,
    Cdrom,
    Interface,
}

impl DeviceKind {
    /// The words are VMware's and VirtualBox's.
    fn parse(word: &str) -> Option<Self> {
        match word {
            "disk" | "HardDisk" => Some(Self::Disk),
            "cdrom" | "DVD" => Some(Self::Cdrom),
            "net" | "ethernet" | "Network" => Some(Self::Interface),
            _ => None,
        }
    }
}

/// When a device is tried if the descriptor's boot order lacks it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Fallback {
    First,
    Last,
    Never,
}

pub struct Device<'a> {
    pub kind: DeviceKind,
    pub item: Option<Element<'a>>,
    pub fallback: Fallback,
    /// libvirt's element, without its end tag.
    pub xml: String,
}

/// The elements of the devices, with their places in the boot order.
pub fn elements(system: &System<'_>, devices: &[Device<'_>]) -> Vec<String> {
    let mut candidates = declared_order(system, devices);
    for fallback in [Fallback::First, Fallback::Last] {
        candidates.extend((0..devices.len()).filter(|index| devices[*index].fallback == fallback));
    }
    let mut order = Vec::new();
    for index in candidates {
        if !order.contains(&index) {
            order.push(index);
        }
    }
    let mut elements = Vec::new();
    for (index, device) in devices.iter().enumerate() {
        let place = order.iter().position(|ordered| *ordered == index);
        let boot = place.map(|place| format!("<boot order='{}'/>", place + 1)).unwrap_or_default();
        let tag = if device.kind == DeviceKind::Interface { "interface" } else { "disk" };
        elements.push(format!("{}{boot}</{tag}>", device.xml));
    }
    elements
}

/// The indexes of the devices that VMware, oVirt or VirtualBox lists.
fn declared_order(system: &System<'_>, devices: &[Device<'_>]) -> Vec<usize> {
    let first_of = |word| devices.iter().position(|device| Some(device.kind) == DeviceKind::parse(word));
    let with_id =
        |id| devices.iter().position(|device| device.item.and_then(|item| item.peek_field("InstanceID")) == Some(id));
    let mut places = Vec::new();
    for (place, section) in (1..).zip(system.element.all("BootOrderSection")) {
        let index = match section.peek("instanceId") {
            Some(id) => with_id(id),
            None => section.peek("type").and_then(first_of),
        };
        if let Some(index) = index {
            section.mark_attributes(&["instanceId", "type"]);
            places.push((place, index));
        }
    }
    for (index, device) in devices.iter().enumerate() {
        if let Some(place @ 1..) = device.item.and_then(|item| item.number("BootOrder")) {
            places.push((place, index));
        }
    }
    for entry in system.virtualbox_part("Boot").into_iter().flat_map(Element::children) {
        let Some(place) = entry.attribute_as("position", |text| text.parse().ok()) else { continue };
        if let Some(index) = entry.attribute("device").and_then(first_of) {
            places.push((place, index));
        }
    }
    places.sort_unstable();
    places.into_iter().map(|(_, index)| index).collect()
}
