//! Reads a VM's definition, as libvirt passes it to a hook or describes a running VM.

use crate::document;
use crate::document::XmlError;
use crate::document::child;
use crate::document::child_attribute;
use crate::document::devices;
use crate::document::quoted;
use crate::layout;
use roxmltree::Node;
use sdm_proto::vm::Mirror;
use sdm_proto::vm::StableVolume;
use sdm_proto::vm::Vm;
use sdm_proto::vm::VmDisk;
use sdm_proto::vm::paths;
use std::collections::BTreeMap;
use uuid::Uuid;

const AGENT_CHANNEL: &str = "org.qemu.guest_agent.0";

pub(crate) const DISK_HINT: &str = "replace the <disk> element with the output of `sdm disk xml DISK`";

/// Whether XML that libvirt wrote may have a disk under the stable paths. It accepts input of any size and shape, so
/// that a VM without such a disk is never refused for its XML.
pub fn mentions_sdm_disk(xml: impl AsRef<[u8]>) -> bool {
    let chunks = || xml.as_ref().split(|byte| b"'\"".contains(byte));
    chunks().zip(chunks().skip(1)).any(|(before, value)| {
        (before.ends_with(b"file=") || before.ends_with(b"dev="))
            && paths::is_under_root(&String::from_utf8_lossy(value))
    })
}

pub fn parse_vm(xml: &str) -> Result<Vm, XmlError> {
    vm(document::parse(xml)?.root_element())
}

/// `None` for a VM that is only defined. libvirt gives each active VM a numeric id.
pub fn parse_active_vm(xml: &str) -> Result<Option<Vm>, XmlError> {
    let document = document::parse(xml)?;
    let root = document.root_element();
    root.attribute("id").filter(|id| *id != "-1").map(|_| vm(root)).transpose()
}

fn vm(root: Node<'_, '_>) -> Result<Vm, XmlError> {
    let no_id = || XmlError::at(root, "the VM has no <uuid>", "add a <uuid> element; `uuidgen` prints a new UUID");
    let is_agent = |channel: Node<'_, '_>| child_attribute(channel, "target", "name") == Some(AGENT_CHANNEL);
    let cdrom = |disk| Some((child_attribute(disk, "target", "dev")?.to_owned(), has_source(disk)));
    let mut vm = Vm {
        id: id(root)?.ok_or_else(no_id)?,
        name: name(root)?,
        disks: Vec::new(),
        other_devices: Vec::new(),
        foreign_devices: Vec::new(),
        leases: devices(root, "lease").filter_map(lease).collect(),
        has_agent: devices(root, "channel").any(is_agent),
        cdroms: devices(root, "disk").filter(|disk| is_cdrom(*disk)).filter_map(cdrom).collect(),
        layout: layout::read(root),
    };
    for element in devices(root, "disk") {
        match disk(element)? {
            Some(disk) => vm.disks.push(disk),
            None => {
                let device = child_attribute(element, "target", "dev").map(str::to_owned);
                if has_source(element) && !is_read_only(element) {
                    vm.foreign_devices.extend(device.clone());
                }
                vm.other_devices.extend(device);
            }
        }
    }
    Ok(vm)
}

/// Whether libvirt changes the owners of the VM's files. Only then does it accept a disk that opts out of that.
pub fn relabels(xml: &str) -> bool {
    let Ok(document) = document::parse(xml) else { return true };
    let is_dac = |node: &Node<'_, '_>| document::is(*node, "seclabel") && node.attribute("model") == Some("dac");
    document.root_element().children().filter(is_dac).all(|label| match label.attribute("relabel") {
        Some(relabel) => relabel != "no",
        None => !matches!(label.attribute("type"), Some("static" | "none")),
    })
}

pub(crate) fn name(root: Node<'_, '_>) -> Result<String, XmlError> {
    let name = child(root, "name").map(text).filter(|name| !name.trim().is_empty());
    name.ok_or_else(|| XmlError::at(root, "the VM has no <name>", "add a <name> element, such as <name>web-01</name>"))
}

pub(crate) fn id(root: Node<'_, '_>) -> Result<Option<Uuid>, XmlError> {
    let Some(element) = child(root, "uuid") else { return Ok(None) };
    // libvirt ignores hyphens and spaces in any position.
    let digits = text(element).replace(|letter: char| letter == '-' || letter.is_whitespace(), "");
    Uuid::try_parse(&digits).map(Some).map_err(|_| {
        let message = format!("{} is not a UUID", quoted(&text(element)));
        XmlError::at(element, &message, "correct the <uuid> element; `uuidgen` prints a new UUID")
    })
}

/// An element's text, which comments may interrupt.
pub(crate) fn text(element: Node<'_, '_>) -> String {
    element.children().filter(Node::is_text).filter_map(|node| node.text()).collect()
}

/// The path in the `<source>` of a disk, a backing store or a mirror.
pub(crate) fn source_path<'a>(layer: Node<'a, '_>) -> Option<&'a str> {
    let source = child(layer, "source")?;
    source.attribute("file").or_else(|| source.attribute("dev"))
}

/// The error for a path that is under the stable paths but names no volume.
pub(crate) fn not_a_volume(layer: Node<'_, '_>, path: &str) -> XmlError {
    XmlError::at(layer, &format!("{} is not the path of a volume", quoted(path)), DISK_HINT)
}

fn volume(layer: Node<'_, '_>) -> Result<Option<StableVolume>, XmlError> {
    let driver = child_attribute(layer, "driver", "type");
    // libvirt ignores a <format> directly in a <disk>.
    let format = if layer.has_tag_name("disk") { driver } else { child_attribute(layer, "format", "type").or(driver) };
    let volume = source_path(layer).and_then(|path| paths::parse_volume(path, format == Some("qcow2")));
    let volume =
        volume.map(|volume| StableVolume { block: child_attribute(layer, "source", "dev").is_some(), ..volume });
    match format {
        Some(format) if volume.is_some() && !["raw", "qcow2"].contains(&format) => {
            let message = format!("a volume's format is raw or qcow2, not {}", quoted(format));
            Err(XmlError::at(layer, &message, DISK_HINT))
        }
        _ => Ok(volume),
    }
}

/// `None` if no layer of the disk is under the stable paths.
fn disk(element: Node<'_, '_>) -> Result<Option<VmDisk>, XmlError> {
    let below = std::iter::successors(child(element, "backingStore"), |layer| child(*layer, "backingStore"));
    // An empty <backingStore/> ends the chain.
    let layers: Vec<_> = [element].into_iter().chain(below.filter(|layer| child(*layer, "source").is_some())).collect();
    let volumes = layers.iter().rev().map(|layer| volume(*layer)).collect::<Result<Vec<_>, _>>()?;
    let above = layers.iter().take(volumes.iter().rev().take_while(|volume| volume.is_none()).count());
    let overlays = above.rev().map(|layer| source_path(*layer).unwrap_or_default().to_owned()).collect();
    let chain: Vec<_> = volumes.into_iter().flatten().collect();
    if chain.is_empty() {
        let stray = layers.iter().filter_map(|layer| source_path(*layer)).find(|path| paths::is_under_root(path));
        return stray.map_or(Ok(None), |path| Err(not_a_volume(element, path)));
    }
    let no_device = || XmlError::at(element, "the disk has no <target dev='...'/>", DISK_HINT);
    let mirror = child(element, "mirror").map(|mirror| Mirror {
        target: volume(mirror).ok().flatten(),
        ready: mirror.attribute("ready") == Some("yes"),
    });
    Ok(Some(VmDisk {
        device: child_attribute(element, "target", "dev").ok_or_else(no_device)?.to_owned(),
        bus: child_attribute(element, "target", "bus").unwrap_or_default().to_owned(),
        read_only: is_read_only(element),
        discards: child_attribute(element, "driver", "discard") == Some("unmap"),
        has_foreign_layer: chain.len() < layers.len(),
        overlays,
        chain,
        mirror,
    }))
}

/// The names by which libvirt knows the open volumes of a running VM, such as `vda[3]`, by domain and volume.
pub fn layer_names(xml: &str) -> BTreeMap<(Uuid, Uuid), String> {
    let Ok(document) = document::parse(xml) else { return BTreeMap::new() };
    let named = |disk: Node<'_, '_>, layer: Node<'_, '_>| {
        let volume = paths::parse_volume(source_path(layer)?, false)?;
        let index = child_attribute(layer, "source", "index").or(layer.attribute("index"))?;
        Some(((volume.domain, volume.volume), format!("{}[{index}]", child_attribute(disk, "target", "dev")?)))
    };
    devices(document.root_element(), "disk")
        .flat_map(|disk| disk.descendants().filter_map(move |layer| named(disk, layer)))
        .collect()
}

pub(crate) fn is_read_only(disk: Node<'_, '_>) -> bool {
    child(disk, "readonly").is_some() || is_cdrom(disk)
}

pub(crate) fn is_cdrom(disk: Node<'_, '_>) -> bool {
    disk.attribute("device") == Some("cdrom")
}

/// libvirt leaves an empty `<source>` with an index in a drive whose medium was ejected.
pub(crate) fn has_source(disk: Node<'_, '_>) -> bool {
    child(disk, "source").is_some_and(|source| source.attributes().any(|found| found.name() != "index"))
}

/// `None` unless the element names a volume's lease exactly as sanlock knows it.
fn lease(element: Node<'_, '_>) -> Option<StableVolume> {
    let volume = paths::parse_lease(child_attribute(element, "target", "path")?)?;
    let names = |name: &str, id: Uuid| child(element, name).is_some_and(|node| text(node) == id.to_string());
    let is_at_start = child_attribute(element, "target", "offset").is_none_or(|offset| offset == "0");
    (names("lockspace", volume.domain) && names("key", volume.volume) && is_at_start).then_some(volume)
}
