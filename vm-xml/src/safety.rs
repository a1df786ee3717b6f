//! Finds the ways of using an sdm disk that libvirt allows, but that would corrupt the disk or lose its writes.

use crate::definition;
use crate::definition::DISK_HINT;
use crate::document;
use crate::document::XmlError;
use crate::document::child;
use crate::document::child_attribute;
use crate::document::devices;
use roxmltree::Node;
use sdm_proto::vm::paths;

const CLONE_HINT: &str = "give the VM a clone of its own: sdm disk clone DISK NAME --linked";

pub fn check_disks(xml: &str) -> Result<(), XmlError> {
    let document = document::parse(xml)?;
    devices(document.root_element(), "disk").try_for_each(|disk| match fault(disk) {
        None => Ok(()),
        Some((fault, hint)) => {
            let device = child_attribute(disk, "target", "dev").unwrap_or_default();
            Err(XmlError { message: format!("the VM's disk {device} {fault}"), hint: hint.to_owned() })
        }
    })
}

/// What is wrong with a disk that has a layer under the stable paths, and the hint.
fn fault(disk: Node<'_, '_>) -> Option<(&'static str, &'static str)> {
    let layers = std::iter::successors(Some(disk), |layer| child(*layer, "backingStore"));
    let layers: Vec<_> = layers.filter(|layer| child(*layer, "source").is_some()).collect();
    let is_stable = |layer: &Node<'_, '_>| definition::source_path(*layer).is_some_and(paths::is_under_root);
    let has = |name| child(disk, name).is_some();
    let mut sources = layers.iter().filter_map(|layer| child(*layer, "source"));
    let writes = !definition::is_read_only(disk);
    let is_block = child_attribute(disk, "source", "dev").is_some();
    let driver = |name| child_attribute(disk, "driver", name);
    Some(if !layers.iter().any(is_stable) {
        return None;
    } else if !is_stable(&disk) {
        ("is an overlay on volumes that sdm may merge or move", CLONE_HINT)
    } else if !layers.iter().all(is_stable) {
        ("has a backing file that is not one of its volumes", DISK_HINT)
    } else if has("transient") {
        ("has <transient/>, for which libvirt would create a file among the disk's volumes", CLONE_HINT)
    } else if writes && has("shareable") {
        ("has <shareable/>, which turns off QEMU's protection against a second writer", "remove <shareable/>")
    } else if writes && child_attribute(disk, "driver", "cache") == Some("unsafe") {
        ("has cache='unsafe', which ignores the flushes that live operations depend on", "use cache='none'")
    } else if is_block && !matches!(driver("cache"), Some("none" | "directsync")) {
        ("is in a block domain, which other hosts write behind this host's page cache", "use cache='none'")
    } else if is_block
        && writes
        && (driver("error_policy") != Some("stop") || driver("rerror_policy").is_some_and(|policy| policy != "stop"))
    {
        (
            "is in a block domain, where a guest must pause until its disk has grown",
            "use error_policy='stop', and no other rerror_policy",
        )
    } else if has("encryption")
        || sources.any(|source| ["encryption", "slices", "dataStore"].iter().any(|name| child(source, name).is_some()))
    {
        ("has <encryption>, <slices> or <dataStore>, so its snapshots would read other data than the guest", DISK_HINT)
    } else {
        return None;
    })
}
