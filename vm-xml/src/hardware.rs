//! Reads the devices of a VM for display, and finds the files in which libvirt keeps its firmware state.

use crate::definition;
use crate::definition::text;
use crate::document;
use crate::document::child;
use crate::document::child_attribute;
use crate::document::devices;
use roxmltree::Node;
use sdm_proto::vm::FIRMWARE_PARTS;
use std::collections::BTreeSet;
use std::path::Path;
use std::path::PathBuf;

pub(crate) const VARIABLES_DIRECTORY: &str = "/var/lib/libvirt/qemu/nvram";
pub const TPM_DIRECTORY: &str = "/var/lib/libvirt/swtpm";

pub struct FirmwareFile {
    /// One of `FIRMWARE_PARTS`.
    pub part: &'static str,
    /// `None` if the definition puts the file outside libvirt's directory. sdm then leaves it alone.
    pub path: Option<PathBuf>,
    /// Where the state is, also outside that directory. `None` if it is neither a file nor a device.
    pub location: Option<PathBuf>,
}

pub fn firmware_files(xml: &str) -> Vec<FirmwareFile> {
    let Ok(document) = document::parse(xml) else { return Vec::new() };
    let root = document.root_element();
    [variables_file(root), tpm_file(root)].into_iter().flatten().collect()
}

/// The file of the UEFI variables, if the VM has any.
fn variables_file(root: Node<'_, '_>) -> Option<FirmwareFile> {
    let [uefi, _, _] = FIRMWARE_PARTS;
    let os = child(root, "os").filter(|os| has_variables(*os))?;
    let nvram = child(os, "nvram");
    let named = nvram.map(|nvram| definition::source_path(nvram).map_or_else(|| text(nvram), str::to_owned));
    let path = match named.as_deref().unwrap_or_default().trim() {
        "" => format!("{VARIABLES_DIRECTORY}/{}_VARS.fd", definition::name(root).unwrap_or_default()).into(),
        path => PathBuf::from(path),
    };
    let is_file = nvram.and_then(|nvram| nvram.attribute("type")).is_none_or(|kind| kind == "file");
    let is_in_libvirt_directory = is_file && path.parent() == Some(Path::new(VARIABLES_DIRECTORY));
    let is_remote = nvram.and_then(|nvram| nvram.attribute("type")) == Some("network");
    let location = (!is_remote).then(|| path.clone());
    Some(FirmwareFile { part: uefi, path: is_in_libvirt_directory.then_some(path), location })
}

/// The state file of the emulated TPM, if the VM has one.
fn tpm_file(root: Node<'_, '_>) -> Option<FirmwareFile> {
    let [_, tpm_2, tpm_1] = FIRMWARE_PARTS;
    let backend = emulated_tpm(root)?;
    let (part, file) = if backend.attribute("version") == Some("1.2") { (tpm_1, "tpm") } else { (tpm_2, "tpm2") };
    if let Some(source) = child(backend, "source") {
        return Some(FirmwareFile { part, path: None, location: source.attribute("path").map(PathBuf::from) });
    }
    let id = definition::id(root).ok().flatten().unwrap_or_default();
    let path = PathBuf::from(format!("{TPM_DIRECTORY}/{id}/{part}/{file}-00.permall"));
    Some(FirmwareFile { part, path: Some(path.clone()), location: Some(path) })
}

/// The `<backend>` of the emulated TPM.
pub(crate) fn emulated_tpm<'a, 'i>(root: Node<'a, 'i>) -> Option<Node<'a, 'i>> {
    let mut backends = devices(root, "tpm").filter_map(|tpm| child(tpm, "backend"));
    backends.find(|backend| backend.attribute("type") == Some("emulator"))
}

/// The MAC addresses of the interfaces, in lower case.
pub fn mac_addresses(xml: &str) -> BTreeSet<String> {
    let Ok(document) = document::parse(xml) else { return BTreeSet::new() };
    let interfaces = devices(document.root_element(), "interface");
    interfaces.filter_map(|interface| child_attribute(interface, "mac", "address")).map(str::to_lowercase).collect()
}

/// The number of CPUs and the bytes of memory. A value that cannot be read is 0.
pub fn cpus_and_memory(xml: &str) -> (u32, u64) {
    let Ok(document) = document::parse(xml) else { return (0, 0) };
    let root = document.root_element();
    let cpus = match child(root, "vcpu") {
        Some(vcpu) => vcpu.attribute("current").unwrap_or(&text(vcpu)).trim().parse().unwrap_or_default(),
        None => 1,
    };
    (cpus, child(root, "memory").and_then(memory_bytes).unwrap_or_default())
}

pub(crate) fn memory_bytes(memory: Node<'_, '_>) -> Option<u64> {
    let unit = memory.attribute("unit").unwrap_or("KiB").to_lowercase();
    let exponent = "bkmgtpe".find(unit.chars().next()?)?;
    let is_decimal = unit.len() == 2;
    let base: u64 = if is_decimal { 1000 } else { 1024 };
    text(memory).trim().parse::<u64>().ok()?.checked_mul(base.pow(exponent as u32))
}

pub(crate) fn has_variables(os: Node<'_, '_>) -> bool {
    let is_uefi = os.attribute("firmware") == Some("efi") || child_attribute(os, "loader", "type") == Some("pflash");
    is_uefi && child_attribute(os, "loader", "stateless") != Some("yes")
}

/// The kind and the description of each device, except for the disks of the catalog. Viewers see the result, so it has
/// only listed attributes, which hold no secret.
pub fn hardware(xml: &str) -> Vec<(&'static str, String)> {
    let Ok(document) = document::parse(xml) else { return Vec::new() };
    let root = document.root_element();
    let mut found = vec![("cpus", child(root, "vcpu").map_or("1".to_owned(), text))];
    if let Some(memory) = child(root, "memory") {
        let unit = memory.attribute("unit").unwrap_or("KiB");
        found.push(("memory", format!("{} {unit}", text(memory))));
    }
    if let Some(os) = child(root, "os") {
        found.push(("machine", attribute_values(os, &[("type", "arch"), ("type", "machine"), ("", "firmware")])));
    }
    let other_disks = devices(root, "disk").filter(|disk| child_attribute(*disk, "source", "sdm").is_none());
    for disk in other_disks {
        let kind = if definition::is_cdrom(disk) { "cdrom" } else { "disk" };
        let content = if definition::has_source(disk) { "not in the catalog" } else { "empty" };
        found.push((kind, format!("{}: {content}", attribute_values(disk, &[("target", "dev")]))));
    }
    let kinds: [(_, &[_]); 4] = [
        (
            "interface",
            &[("mac", "address"), ("model", "type"), ("", "type"), ("source", "network"), ("source", "bridge")],
        ),
        ("tpm", &[("backend", "type"), ("backend", "version")]),
        ("graphics", &[("", "type")]),
        ("hostdev", &[("", "type")]),
    ];
    for (kind, attributes) in kinds {
        found.extend(devices(root, kind).map(|device| (kind, attribute_values(device, attributes))));
    }
    found.retain(|(_, description)| !description.is_empty());
    found
}

/// Joins the values of the attributes that exist. Each pair names a child and its attribute; no name means `node`.
pub(crate) fn attribute_values(node: Node<'_, '_>, attributes: &[(&str, &str)]) -> String {
    let value = |(name, key): &(&str, &str)| {
        if name.is_empty() { node.attribute(*key) } else { child_attribute(node, name, key) }
    };
    attributes.iter().filter_map(value).collect::<Vec<_>>().join(" ")
}
