//! Writes disks, leases and the XML arguments of libvirt's calls.

use quick_xml::escape::escape;
use sdm_proto::vm::StableVolume;
use sdm_proto::vm::Vm;
use sdm_proto::vm::VmDisk;
use sdm_proto::vm::paths;

/// Without it, libvirt changes the owner of the whole chain, and restores only that of the leaf.
pub(crate) const NO_RELABEL: &str = "<seclabel model='dac' relabel='no'/>";

/// Removes [`NO_RELABEL`] from XML of this module, for a VM whose files libvirt does not relabel.
pub fn fit_labels(xml: String, relabels: bool) -> String {
    if relabels { xml } else { xml.replace(NO_RELABEL, "") }
}

/// A `<disk>` element that names the whole chain, so that libvirt probes no file.
pub fn disk_element(disk: &VmDisk, has_serial: bool) -> String {
    let mut lines = layers(&disk.chain, &driver_options(disk.discards));
    lines.push(target(&disk.device, &disk.bus));
    if has_serial && let Some(leaf) = disk.chain.last() {
        lines.push(serial_element(leaf.disk));
    }
    lines.extend(disk.read_only.then(|| "<readonly/>".to_owned()));
    element(&format!("<disk type='{}' device='disk'>", kind(disk.chain.last()).0), lines, "</disk>").join("\n")
}

pub(crate) fn driver_options(discards: bool) -> String {
    format!(" cache='none' error_policy='stop'{}", if discards { " discard='unmap'" } else { "" })
}

/// A `<lease>` device for a volume's sanlock lease.
pub fn lease_element(volume: &StableVolume) -> String {
    let lines = vec![
        format!("<lockspace>{}</lockspace>", volume.domain),
        format!("<key>{}</key>", volume.volume),
        format!("<target path='{}'/>", paths::lease(volume)),
    ];
    element("<lease>", lines, "</lease>").join("\n")
}

/// The first device name on this bus that the VM does not use.
pub fn free_device(vm: &Vm, bus: &str) -> String {
    free_name(bus, |name| vm.disks.iter().map(|disk| &disk.device).chain(&vm.other_devices).any(|used| used == name))
}

/// The first device name on this bus that is not in use.
pub fn free_name(bus: &str, is_used: impl Fn(&str) -> bool) -> String {
    (0..).map(|index| device_name(bus, index)).find(|name| !is_used(name)).unwrap_or_default()
}

pub(crate) fn device_name(bus: &str, index: usize) -> String {
    let prefix = match bus {
        "" | "virtio" => "vd",
        "ide" => "hd",
        "fdc" => "fd",
        _ => "sd",
    };
    format!("{prefix}{}", letters(index))
}

/// The bus of a hot-plugged disk. Either argument may be empty.
pub fn plug_bus<'a>(device: &str, bus: &'a str) -> &'a str {
    match bus {
        "" if device.starts_with("sd") => "scsi",
        "" => "virtio",
        bus => bus,
    }
}

/// The start of the disk's id, as the guests of oVirt see it. virtio allows 20 characters.
pub fn serial_element(disk: uuid::Uuid) -> String {
    format!("<serial>{:.20}</serial>", disk.to_string())
}

/// Whether a disk in the XML has the serial number that this disk would get. A restored VM keeps the serial numbers of
/// its original's disks, so a guest could mistake such a disk for its copy.
pub fn has_serial_of(xml: &str, disk: uuid::Uuid) -> bool {
    xml.contains(serial_element(disk).trim_end_matches("</serial>"))
}

/// a to z, then aa, ab and so on.
fn letters(index: usize) -> String {
    let mut name = (index / 26).checked_sub(1).map(letters).unwrap_or_default();
    name.push(char::from(b'a' + (index % 26) as u8));
    name
}

/// The destination of a block copy.
pub fn copy_target(chain: &[StableVolume]) -> String {
    element(&format!("<disk type='{}'>", kind(chain.last()).0), layers(chain, ""), "</disk>").concat()
}

/// Enough of a disk to detach it.
pub fn device_reference(device: &str) -> String {
    format!("<disk type='file' device='disk'>{}</disk>", target(device, ""))
}

/// An external snapshot. It excludes all other devices by name, because libvirt would create files for them.
pub fn snapshot(devices: &[String], leaves: &[(String, StableVolume)]) -> String {
    let included = leaves.iter().map(|(device, leaf)| {
        let name = escape(device);
        let format = format_name(leaf);
        let source = source(leaf).concat();
        let (kind, _) = kind(Some(leaf));
        format!("<disk name='{name}' snapshot='external' type='{kind}'><driver type='{format}'/>{source}</disk>")
    });
    let others = devices.iter().filter(|device| leaves.iter().all(|(included, _)| included != *device));
    let excluded = others.map(|device| format!("<disk name='{}' snapshot='no'/>", escape(device)));
    format!("<domainsnapshot><disks>{}</disks></domainsnapshot>", included.chain(excluded).collect::<String>())
}

/// libvirt's type of a layer, and the attribute that has its path.
pub(crate) fn kind(volume: Option<&StableVolume>) -> (&'static str, &'static str) {
    if volume.is_some_and(|volume| volume.block) { ("block", "dev") } else { ("file", "file") }
}

pub(crate) fn format_name(volume: &StableVolume) -> &'static str {
    if volume.qcow2 { "qcow2" } else { "raw" }
}

/// libvirt derives an omitted bus from the device's name.
pub(crate) fn target(device: &str, bus: &str) -> String {
    let bus = if bus.is_empty() { String::new() } else { format!(" bus='{}'", escape(bus)) };
    format!("<target dev='{}'{bus}/>", escape(device))
}

/// The lines of a disk's driver, source and backing stores.
pub(crate) fn layers(chain: &[StableVolume], driver_options: &str) -> Vec<String> {
    let Some((leaf, below)) = chain.split_last() else { return Vec::new() };
    let driver = format!("<driver name='qemu' type='{}'{driver_options}/>", format_name(leaf));
    [vec![driver], source(leaf), backing_store(below)].concat()
}

/// The lines that name the layers below a leaf. The innermost, empty element ends the chain.
pub(crate) fn backing_store(below: &[StableVolume]) -> Vec<String> {
    below.iter().fold(vec!["<backingStore/>".to_owned()], |inner, layer| {
        let format = format!("<format type='{}'/>", format_name(layer));
        element(
            &format!("<backingStore type='{}'>", kind(Some(layer)).0),
            [vec![format], source(layer), inner].concat(),
            "</backingStore>",
        )
    })
}

fn source(volume: &StableVolume) -> Vec<String> {
    element(
        &format!("<source {}='{}'>", kind(Some(volume)).1, paths::volume(volume)),
        vec![NO_RELABEL.to_owned()],
        "</source>",
    )
}

fn element(start: &str, content: Vec<String>, end: &str) -> Vec<String> {
    let content = content.into_iter().map(|line| format!("  {line}"));
    [start.to_owned()].into_iter().chain(content).chain([end.to_owned()]).collect()
}
