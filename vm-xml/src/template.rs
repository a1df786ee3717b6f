//! A user's VM definition, whose disks are filled in from the catalog. All other text stays as the user wrote it.

use crate::definition;
use crate::document;
use crate::document::XmlError;
use crate::document::child;
use crate::document::child_attribute;
use crate::document::devices;
use crate::document::is;
use crate::document::quoted;
use crate::edits::Edit;
use crate::edits::after;
use crate::edits::append;
use crate::edits::apply;
use crate::edits::removal;
use crate::edits::set;
use crate::edits::unset;
use crate::elements;
use crate::identity;
use roxmltree::Node;
use sdm_proto::limits::VM_LEASES_MAX;
use sdm_proto::vm::StableVolume;
use sdm_proto::vm::paths;
use std::collections::BTreeSet;
use uuid::Uuid;

/// More disks than a VM's buses usually have room for. It bounds the search for free device names.
const DISKS_MAX: usize = 256;

/// A disk that a template names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskRef {
    /// Its name or id.
    pub disk: String,
    pub read_only: bool,
}

/// What the catalog says about a [`DiskRef`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FilledDisk {
    /// Root first.
    pub chain: Vec<StableVolume>,
    /// Whether QEMU is to hold the leaf's lease. It is ignored for a read-only disk, and beyond the limit of leases.
    pub leased: bool,
    /// The default for a definition that does not say whether QEMU may punch holes.
    pub discards: bool,
}

/// A definition whose disks have `<source sdm='DISK'/>`, or a stable path that may be out of date.
#[derive(Debug, Clone)]
pub struct Template {
    text: String,
    name: String,
    id: Option<Uuid>,
    disks: Vec<DiskRef>,
}

impl Template {
    pub fn parse(text: &str) -> Result<Self, XmlError> {
        let document = document::parse(text)?;
        let root = document.root_element();
        let mut disks = Vec::<DiskRef>::new();
        for element in devices(root, "disk") {
            let Some(disk) = named_disk(element)? else { continue };
            if disks.iter().any(|earlier| earlier.disk == disk) {
                let message = format!("the disk {} is named twice", quoted(&disk));
                return Err(XmlError::at(element, &message, "remove one of the two <disk> elements"));
            }
            if disks.len() == DISKS_MAX {
                let message = format!("the VM has more than {DISKS_MAX} disks");
                return Err(XmlError::at(element, &message, "use fewer, larger disks"));
            }
            disks.push(DiskRef { disk, read_only: definition::is_read_only(element) });
        }
        Ok(Self { text: text.to_owned(), name: definition::name(root)?, id: definition::id(root)?, disks })
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn id(&self) -> Option<Uuid> {
        self.id
    }

    /// In the order of the file.
    pub fn disks(&self) -> Vec<DiskRef> {
        self.disks.clone()
    }

    /// The XML with a placeholder volume in each disk, for checks that do not depend on the catalog. `block` tells whether
    /// the disks are in a block domain.
    pub fn fill_with_placeholders(&self, block: bool) -> String {
        let id = Uuid::max();
        let volume = StableVolume { domain: id, disk: id, volume: id, qcow2: false, block };
        let disk = FilledDisk { chain: vec![volume], leased: false, discards: false };
        self.fill(&vec![disk; self.disks.len()], id)
    }

    /// The XML for libvirt. `disks` has one entry for each of [`Self::disks`]. A VM without a UUID gets `default_id`.
    pub fn fill(&self, disks: &[FilledDisk], default_id: Uuid) -> String {
        let document = document::parse(&self.text).expect("the text was parsed before");
        let root = document.root_element();
        let mut edits = identity::complete(root, self.id.unwrap_or(default_id));
        edits.extend(old_leases(root));
        let mut used = device_names(root);
        let ours = devices(root, "disk").filter(|element| matches!(named_disk(*element), Ok(Some(_))));
        let mut leases = Vec::new();
        let relabels = definition::relabels(&self.text);
        for (element, disk) in ours.zip(disks) {
            fill_disk(&mut edits, element, disk, &mut used, relabels);
            let needs_lease = disk.leased && !definition::is_read_only(element);
            if needs_lease && let Some(leaf) = disk.chain.last() {
                let lines: Vec<String> = elements::lease_element(leaf).lines().map(str::to_owned).collect();
                leases.push(after(element, &lines));
            }
        }
        edits.extend(leases.into_iter().take(VM_LEASES_MAX));
        apply(document.input_text(), edits)
    }
}

/// The name or id of the disk that the element refers to, or `None` for a disk that sdm does not manage.
pub(crate) fn named_disk(element: Node<'_, '_>) -> Result<Option<String>, XmlError> {
    if let Some(name) = child_attribute(element, "source", "sdm").map(str::trim) {
        if name.is_empty() {
            let hint = "write <source sdm='DISK'/> with a name or id from `sdm disk list`";
            return Err(XmlError::at(element, "the attribute sdm names no disk", hint));
        }
        return Ok(Some(name.to_owned()));
    }
    let Some(path) = definition::source_path(element).filter(|path| paths::is_under_root(path)) else {
        return Ok(None);
    };
    let volume = paths::parse_volume(path, false).ok_or_else(|| definition::not_a_volume(element, path))?;
    Ok(Some(volume.disk.to_string()))
}

fn fill_disk(
    edits: &mut Vec<Edit>,
    element: Node<'_, '_>,
    disk: &FilledDisk,
    used: &mut BTreeSet<String>,
    relabels: bool,
) {
    let (Some((leaf, below)), Some(source)) = (disk.chain.split_last(), child(element, "source")) else { return };
    let (kind, attribute) = elements::kind(Some(leaf));
    edits.push(set(element, "type", kind));
    edits.extend(element.children().filter(|node| is(*node, "backingStore") || is(*node, "mirror")).map(removal));

    edits.extend(
        ["sdm", "dev", "file", "index"]
            .into_iter()
            .filter(|name| *name != attribute)
            .filter_map(|name| unset(source, name)),
    );
    edits.push(set(source, attribute, &paths::volume(leaf)));
    let is_dac_label = |node: &Node<'_, '_>| is(*node, "seclabel") && node.attribute("model") == Some("dac");
    edits.extend(source.children().filter(is_dac_label).map(removal));
    edits.extend(relabels.then(|| append(source, elements::NO_RELABEL)));

    let mut added = elements::backing_store(below);
    added.retain(|line| relabels || line.trim() != elements::NO_RELABEL);
    let format = elements::format_name(leaf);
    // QEMU's floppy drive has no error policy.
    let is_floppy = element.attribute("device") == Some("floppy");
    if let Some(driver) = child(element, "driver") {
        edits.extend([set(driver, "name", "qemu"), set(driver, "type", format)]);
        // The other modes use the host's page cache, which another host does not see after a migration.
        edits.extend((driver.attribute("cache") != Some("directsync")).then(|| set(driver, "cache", "none")));
        edits
            .extend((!is_floppy && !driver.has_attribute("error_policy")).then(|| set(driver, "error_policy", "stop")));
        edits.extend((disk.discards && !driver.has_attribute("discard")).then(|| set(driver, "discard", "unmap")));
    } else if is_floppy {
        added.push(format!("<driver name='qemu' type='{format}' cache='none'/>"));
    } else {
        added.push(format!("<driver name='qemu' type='{format}'{}/>", elements::driver_options(disk.discards)));
    }

    let device = name_device(edits, element, used, &mut added);
    added.extend(missing_serial(element, &device, leaf.disk));
    edits.push(after(source, &added));
}

/// The serial number for a virtio disk that has none. QEMU gives the disks on other buses one, which the guest may
/// already rely on.
pub(crate) fn missing_serial(element: Node<'_, '_>, device: &str, disk: Uuid) -> Option<String> {
    // libvirt refuses a serial number for a LUN that is passed through.
    let is_virtio_disk = device.starts_with("vd") && element.attribute("device") != Some("lun");
    let is_used = elements::has_serial_of(element.document().input_text(), disk);
    (is_virtio_disk && child(element, "serial").is_none() && !is_used).then(|| elements::serial_element(disk))
}

/// Removes the leases of volumes, which may be out of date.
pub(crate) fn old_leases(root: Node<'_, '_>) -> Vec<Edit> {
    let is_ours = |lease: &Node<'_, '_>| child_attribute(*lease, "target", "path").is_some_and(paths::is_under_root);
    devices(root, "lease").filter(is_ours).map(removal).collect()
}

pub(crate) fn device_names(root: Node<'_, '_>) -> BTreeSet<String> {
    devices(root, "disk").filter_map(|disk| child_attribute(disk, "target", "dev")).map(str::to_owned).collect()
}

/// Returns the device name of a disk, which gets the first free one if it has none. New children go to `added`.
pub(crate) fn name_device(
    edits: &mut Vec<Edit>,
    element: Node<'_, '_>,
    used: &mut BTreeSet<String>,
    added: &mut Vec<String>,
) -> String {
    if let Some(device) = child_attribute(element, "target", "dev") {
        return device.to_owned();
    }
    let default_bus = if definition::is_cdrom(element) { "sata" } else { "virtio" };
    let bus = child_attribute(element, "target", "bus").unwrap_or(default_bus);
    let device = elements::free_name(bus, |name| used.contains(name));
    match child(element, "target") {
        Some(target) => edits.extend([set(target, "dev", &device), set(target, "bus", bus)]),
        None => added.push(elements::target(&device, bus)),
    }
    used.insert(device.clone());
    device
}

/// A CD-ROM drive of a running VM with another medium, or with none. libvirt refuses to change its other settings.
pub fn medium_element(xml: &str, device: &str, chain: &[StableVolume]) -> Option<String> {
    let document = document::parse(xml).ok()?;
    let drive = devices(document.root_element(), "disk")
        .find(|disk| child_attribute(*disk, "target", "dev") == Some(device))?;
    let is_medium = |node: &Node<'_, '_>| ["driver", "source", "backingStore"].iter().any(|name| is(*node, name));
    let kept: String = drive
        .children()
        .filter(|node| node.is_element() && !is_medium(node))
        .map(|node| &document.input_text()[node.range()])
        .collect();
    // This makes libvirt refuse a drive that would read a LUN through the page cache.
    let cache = if chain.iter().any(|layer| layer.block) { " cache='none'" } else { "" };
    let kind = elements::kind(chain.last()).0;
    let layers = elements::layers(chain, cache).concat();
    Some(format!("<disk type='{kind}' device='cdrom'>{layers}{kept}</disk>"))
}
