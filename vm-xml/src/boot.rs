//! The order in which a VM tries its devices, also where libvirt's rules imply it.

use crate::definition;
use crate::document;
use crate::document::child;
use crate::document::child_attribute;
use crate::document::devices;
use crate::document::is;
use crate::layout::device_name;
use crate::layout::disk_bus;
use crate::layout::name_order;
use crate::template::named_disk;
use roxmltree::Node;

/// The `<disk>` elements as libvirt sorts them: by name within each bus, and the buses as they first appear.
pub fn sorted_drives<'a, 'i>(root: Node<'a, 'i>) -> Vec<Node<'a, 'i>> {
    let mut drives: Vec<_> = devices(root, "disk").collect();
    let buses: Vec<&str> = drives.iter().map(|drive| disk_bus(*drive)).collect();
    drives.sort_by_key(|drive| {
        let bus = buses.iter().position(|bus| *bus == disk_bus(*drive));
        (bus, name_order(device_name(*drive)))
    });
    drives
}

/// The drives and interfaces from which the VM boots.
pub fn boot_order<'a, 'i>(root: Node<'a, 'i>) -> Vec<Node<'a, 'i>> {
    let drives = sorted_drives(root);
    let place = |device: &Node<'_, '_>| child_attribute(*device, "boot", "order")?.trim().parse::<u32>().ok();
    let mut order: Vec<_> = drives.iter().copied().chain(devices(root, "interface")).collect();
    order.retain(|device| place(device).is_some());
    order.sort_by_key(place);
    if !order.is_empty() {
        return order;
    }
    let elements = child(root, "os").into_iter().flat_map(|os| os.children()).filter(|node| is(*node, "boot"));
    let mut kinds: Vec<&str> = elements.filter_map(|boot| boot.attribute("dev")).collect();
    if kinds.is_empty() {
        kinds.push("hd");
    }
    for kind in kinds {
        order.extend(match kind {
            "hd" => drives.iter().copied().find(|drive| !matches!(drive.attribute("device"), Some("cdrom" | "floppy"))),
            "cdrom" => drives.iter().copied().find(|drive| definition::is_cdrom(*drive)),
            "network" => devices(root, "interface").next(),
            _ => None,
        });
    }
    order
}

/// The first writable disk of the catalog that the VM tries, as the XML names it.
pub fn boot_disk(xml: &str) -> Option<String> {
    let document = document::parse(xml).ok()?;
    let root = document.root_element();
    let candidates = boot_order(root).into_iter().chain(sorted_drives(root));
    candidates.filter(|drive| !definition::is_read_only(*drive)).find_map(|drive| named_disk(drive).ok()?)
}
