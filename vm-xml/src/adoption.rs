//! Finds the disks of a VM that libvirt has defined, and writes the definition of its copy in the cluster.

use crate::definition;
use crate::document;
use crate::document::XmlError;
use crate::document::child;
use crate::document::child_attribute;
use crate::document::devices;
use crate::edits::Edit;
use crate::edits::append;
use crate::edits::apply;
use crate::edits::removal;
use crate::edits::set;
use crate::edits::unset;
use crate::hardware::VARIABLES_DIRECTORY;
use crate::hardware::emulated_tpm;
use crate::hardware::has_variables;
use crate::layout::device_name;
use crate::stored::source_element;
use roxmltree::Node;
use std::collections::BTreeMap;
use std::path::PathBuf;

/// A drive that has a source.
pub struct HostDisk {
    pub device: String,
    pub source: HostSource,
    /// libvirt's name of the format. libvirt never detects it.
    pub format: String,
    pub is_cdrom: bool,
    pub is_read_only: bool,
    /// The backing files that the definition names, from the top. QEMU uses them instead of those in the headers.
    pub backing_files: Vec<PathBuf>,
    /// Whether the definition says that no further backing file follows.
    pub ends_chain: bool,
}

pub enum HostSource {
    Path(PathBuf),
    Volume {
        pool: String,
        name: String,
    },
    /// The text follows "because it".
    Unsupported(&'static str),
}

pub fn host_disks(xml: &str) -> Result<Vec<HostDisk>, XmlError> {
    let document = document::parse(xml)?;
    let drives = devices(document.root_element(), "disk").filter(|drive| definition::has_source(*drive));
    Ok(drives.map(host_disk).collect())
}

fn host_disk(drive: Node<'_, '_>) -> HostDisk {
    let layers: Vec<_> =
        std::iter::successors(child(drive, "backingStore"), |layer| child(*layer, "backingStore")).collect();
    HostDisk {
        device: device_name(drive).to_owned(),
        source: source(drive),
        format: child_attribute(drive, "driver", "type").unwrap_or("raw").to_owned(),
        is_cdrom: definition::is_cdrom(drive),
        is_read_only: definition::is_read_only(drive),
        backing_files: layers.iter().filter_map(|layer| definition::source_path(*layer)).map(PathBuf::from).collect(),
        ends_chain: layers.last().is_some_and(|layer| child(*layer, "source").is_none()),
    }
}

fn source(drive: Node<'_, '_>) -> HostSource {
    let has = |name| drive.descendants().any(|node| document::is(node, name));
    if drive.attribute("device") == Some("lun") {
        return HostSource::Unsupported("passes a LUN through");
    }
    if has("shareable") && !definition::is_read_only(drive) {
        return HostSource::Unsupported("is shared with other VMs");
    }
    if has("encryption") {
        return HostSource::Unsupported("is encrypted by QEMU");
    }
    if has("slices") || has("transient") {
        return HostSource::Unsupported("has <slices> or <transient>");
    }
    if let Some(path) = definition::source_path(drive) {
        return HostSource::Path(path.into());
    }
    match child_attribute(drive, "source", "pool").zip(child_attribute(drive, "source", "volume")) {
        Some((pool, name)) => HostSource::Volume { pool: pool.to_owned(), name: name.to_owned() },
        None => HostSource::Unsupported("is neither a file nor a block device"),
    }
}

/// The file that has both the code and the variables of the VM's UEFI firmware.
pub fn writable_firmware(xml: &str) -> Option<String> {
    let document = document::parse(xml).ok()?;
    let loader = child(child(document.root_element(), "os")?, "loader")?;
    let is_written = loader.attribute("type") == Some("pflash") && loader.attribute("readonly") != Some("yes");
    Some(definition::text(loader)).filter(|path| is_written && !path.is_empty())
}

/// The files and secrets of the host that the VM needs to start, beside its disks and devices.
pub fn host_files(xml: &str) -> Vec<String> {
    let Ok(document) = document::parse(xml) else { return Vec::new() };
    let root = document.root_element();
    let files = ["kernel", "initrd", "dtb"].into_iter().filter_map(|name| child(child(root, "os")?, name));
    let mut found: Vec<String> = files.map(|file| format!("the file {}", definition::text(file))).collect();
    let entries = root.descendants().filter(|node| document::is(*node, "entry"));
    let for_firmware =
        entries.filter(|entry| entry.parent().is_some_and(|list| list.attribute("type") == Some("fwcfg")));
    found.extend(for_firmware.filter_map(|entry| entry.attribute("file")).map(|file| format!("the file {file}")));
    if let Some(secret) = emulated_tpm(root).and_then(|backend| child_attribute(backend, "encryption", "secret")) {
        found.push(format!("libvirt's secret {secret}, which encrypts the TPM's state"));
    }
    found
}

/// `disks` has the new disk of each device. Any other disk is left out, and any other CD-ROM drive is empty.
pub fn adopted_definition(xml: &str, disks: &BTreeMap<String, String>) -> Result<String, XmlError> {
    let document = document::parse(xml)?;
    let root = document.root_element();
    let mut edits = Vec::new();
    for drive in devices(root, "disk").filter(|drive| definition::has_source(*drive)) {
        let new_source = match disks.get(device_name(drive)) {
            Some(disk) => source_element(disk),
            None if definition::is_cdrom(drive) => String::new(),
            None => {
                edits.push(removal(drive));
                continue;
            }
        };
        edits.push(set(drive, "type", "file"));
        edits.extend(child(drive, "source").map(|source| (source.range(), new_source)));
        edits.extend(["backingStore", "auth"].into_iter().filter_map(|name| child(drive, name)).map(removal));
    }
    edits.extend(emulated_tpm(root).and_then(|backend| child(backend, "source")).map(removal));
    separate_variables(&mut edits, root)?;
    Ok(apply(document.input_text(), edits))
}

/// The copy has the original's name, so it needs another file for its UEFI variables on that host.
fn separate_variables(edits: &mut Vec<Edit>, root: Node<'_, '_>) -> Result<(), XmlError> {
    let Some(os) = child(root, "os").filter(|os| has_variables(*os)) else { return Ok(()) };
    let path = format!("{VARIABLES_DIRECTORY}/{}_VARS.fd", definition::id(root)?.unwrap_or_default());
    match child(os, "nvram") {
        Some(nvram) => {
            edits.extend(unset(nvram, "type"));
            edits.extend(nvram.children().map(|node| (node.range(), String::new())));
            edits.push(append(nvram, &path));
        }
        None => edits.push(append(os, &format!("<nvram>{path}</nvram>"))),
    }
    Ok(())
}
