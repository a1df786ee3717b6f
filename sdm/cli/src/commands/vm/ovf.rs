//! Translates the OVF descriptor of a VMware, VirtualBox or oVirt export into a libvirt definition.

use crate::transfer::import::attribute;
use crate::transfer::import::disk_file;
use quick_xml::escape::escape;
use roxmltree::Document;
use roxmltree::Node;
use roxmltree::ParsingOptions;
use sdm_proto::limits::RUN_DISKS_MAX;
use sdm_vm_xml::free_name;

/// Descriptors of large appliances have a few thousand.
const NODES_MAX: u32 = 50_000;

// The resource types of CIM. oVirt uses 20 for a video card, and others use it for a SATA controller.
const CPU: u64 = 3;
const MEMORY: u64 = 4;
const NETWORK: u64 = 10;
const CD_DRIVE: u64 = 15;
const DVD_DRIVE: u64 = 16;
const DISK: u64 = 17;
/// Disk and USB controllers and displays, for which the definition has its own.
const REPLACED: [u64; 7] = [5, 6, 20, 23, 24, 26, 32768];

#[derive(Default)]
pub struct Translation {
    pub xml: String,
    pub disks: Vec<OvfDisk>,
    /// What was left out or replaced.
    pub notes: Vec<String>,
}

pub struct OvfDisk {
    pub name: String,
    /// `None` for an empty disk of `bytes`.
    pub file: Option<String>,
    pub bytes: u64,
    /// A raw disk can start with any bytes, so its format must not be detected.
    pub is_raw: bool,
}

fn elements<'a, 'i>(node: Node<'a, 'i>, names: &'static [&str]) -> impl Iterator<Item = Node<'a, 'i>> {
    node.descendants().filter(|node| names.contains(&node.tag_name().name()))
}

fn field<'a>(node: Node<'a, '_>, name: &str) -> Option<&'a str> {
    node.children().find(|child| child.tag_name().name() == name)?.text().map(str::trim).filter(|text| !text.is_empty())
}

fn number(node: Node<'_, '_>, name: &str) -> Option<u64> {
    field(node, name)?.parse().ok()
}

/// Units are such as `byte * 2^20` or `MegaBytes`.
fn bytes(quantity: &str, units: &str) -> Option<u64> {
    let exponent = match units.to_ascii_lowercase().replace(' ', "").as_str() {
        "byte" => 0,
        "kilobytes" => 10,
        "megabytes" => 20,
        "gigabytes" => 30,
        other => other.strip_prefix("byte*2^")?.parse().ok()?,
    };
    quantity.parse::<u64>().ok()?.checked_mul(2_u64.checked_pow(exponent)?)
}

/// The VM's name in the descriptor, reduced to ASCII letters and digits with hyphens between its words.
fn default_name(system: Node<'_, '_>) -> String {
    let own_name = field(system, "Name").or_else(|| attribute(system, "id")).unwrap_or_default();
    let words: Vec<&str> =
        own_name.split(|letter: char| !letter.is_ascii_alphanumeric()).filter(|word| !word.is_empty()).collect();
    words.join("-")
}

/// The id of the hardware profile that is marked as the default, or else of the first one.
fn default_profile<'a>(root: Node<'a, '_>) -> Option<&'a str> {
    let profiles: Vec<_> = elements(root, &["Configuration"]).collect();
    let marked = profiles.iter().find(|profile| attribute(**profile, "default") == Some("true"));
    let profile = marked.or(profiles.first())?;
    attribute(*profile, "id")
}

fn cpu_count(item: Node<'_, '_>) -> u64 {
    let topology =
        ["num_of_sockets", "cpu_per_socket", "threads_per_cpu"].into_iter().filter_map(|name| number(item, name));
    number(item, "VirtualQuantity").unwrap_or_else(|| topology.fold(1, u64::saturating_mul))
}

fn memory_bytes(item: Node<'_, '_>) -> Option<u64> {
    let quantity = field(item, "VirtualQuantity").unwrap_or_default();
    let units = field(item, "AllocationUnits").unwrap_or("MegaBytes");
    bytes(quantity, units)
}

/// `network` is the type of libvirt's interfaces, `network` or `bridge`, and the name of their source.
pub fn translate(descriptor: &str, name: Option<&str>, network: (&str, &str)) -> Result<Translation, String> {
    let options = ParsingOptions { nodes_limit: NODES_MAX, ..Default::default() };
    let document = Document::parse_with_options(descriptor, options)
        .map_err(|error| format!("its descriptor is malformed: {error}"))?;
    let root = document.root();
    let systems: Vec<_> = elements(root, &["VirtualSystem", "Content"]).collect();
    let [system] = systems[..] else { return Err(format!("it describes {} VMs instead of one", systems.len())) };
    let name = name.map_or_else(|| default_name(system), str::to_owned);
    let profile = default_profile(root);
    let applies = |item: &Node<'_, '_>| {
        attribute(*item, "configuration").is_none_or(|list| list.split(' ').any(|id| Some(id) == profile))
            && attribute(*item, "bound").is_none_or(|bound| bound == "normal")
    };
    let mut machine = Machine { name: &name, ..Default::default() };
    let mut cpus = 1;
    let mut memory = None;
    let bios_type = number(system, "BiosType");
    machine.is_i440fx = bios_type == Some(0);
    for item in elements(system, &["Item", "StorageItem", "EthernetPortItem"]).filter(applies) {
        let label = ["ElementName", "Caption", "Device", "Type"]
            .iter()
            .find_map(|name| field(item, name))
            .unwrap_or("without a name");
        match number(item, "ResourceType").unwrap_or(0) {
            CPU => cpus = cpu_count(item),
            MEMORY => memory = memory_bytes(item),
            DISK => machine.add_disk(item)?,
            NETWORK => machine.add_interface(item, network),
            CD_DRIVE | DVD_DRIVE => {
                machine.devices.push(format!("<disk device='cdrom'><target bus='{}'/></disk>", machine.legacy_bus()));
                if field(item, "HostResource").is_some() {
                    machine.result.notes.push(format!("the medium in {label:?} is left out"));
                }
            }
            _ if field(item, "ResourceSubType") == Some("vmware.vtpm") || field(item, "Type") == Some("tpm") => {
                machine.devices.push("<tpm><backend type='emulator' version='2.0'/></tpm>".to_owned());
                machine
                    .result
                    .notes
                    .push("the TPM starts empty, so an encrypted guest asks for its recovery key".to_owned());
            }
            kind if REPLACED.contains(&kind) || matches!(field(item, "Type"), Some("controller" | "balloon")) => {}
            _ => machine.result.notes.push(format!("the device {label:?} is left out")),
        }
    }
    let memory = memory.filter(|bytes| *bytes > 0).ok_or("it has no valid size of the memory")?;
    if machine.result.disks.is_empty() {
        return Err("its VM has no disk".to_owned());
    }
    let Machine { mut result, devices, is_i440fx, .. } = machine;
    let is_set = |key, value| {
        elements(system, &["Config"])
            .any(|node| attribute(node, "key") == Some(key) && attribute(node, "value") == Some(value))
    };
    let is_uefi = is_set("firmware", "efi")
        || matches!(bios_type, Some(2 | 3))
        || elements(system, &["Firmware"])
            .any(|node| attribute(node, "type").is_some_and(|kind| kind.starts_with("EFI")));
    let secure_boot =
        if bios_type == Some(3) || is_set("bootOptions.efiSecureBootEnabled", "true") { "yes" } else { "no" };
    let os = if is_uefi {
        format!("<os firmware='efi'><firmware><feature name='enrolled-keys' enabled='{secure_boot}'/></firmware>")
    } else {
        "<os>".to_owned()
    };
    if is_uefi {
        result.notes.push("the UEFI variables are not imported, so the guest may need its boot entry again".to_owned());
    }
    if elements(system, &["Property"]).next().is_some() {
        result.notes.push("the properties of the appliance are not passed to the guest".to_owned());
    }
    if elements(root, &["Disk"]).count() > result.disks.len() {
        result.notes.push("disks that the VM does not use are left out".to_owned());
    }
    let name = escape(&name);
    let chipset = if is_i440fx { "pc" } else { "q35" };
    let devices = devices.join("\n    ");
    result.xml = format!(
        "<domain type='kvm'>
  <name>{name}</name>
  <memory unit='MiB'>{}</memory>
  <vcpu>{cpus}</vcpu>
  {os}<type arch='x86_64' machine='{chipset}'>hvm</type></os>
  <features><acpi/><apic/></features>
  <cpu mode='host-model'/>
  <devices>
    {devices}
    <console type='pty'/>
    <graphics type='vnc'/>
    <video><model type='vga'/></video>
    <input type='tablet' bus='usb'/>
    <channel type='unix'><target type='virtio' name='org.qemu.guest_agent.0'/></channel>
  </devices>
</domain>
",
        memory.div_ceil(1 << 20)
    );
    Ok(result)
}

/// The devices that have been translated so far.
#[derive(Default)]
struct Machine<'a> {
    name: &'a str,
    is_i440fx: bool,
    devices: Vec<String>,
    device_names: Vec<String>,
    result: Translation,
}

impl Machine<'_> {
    /// The bus for which a guest needs no virtio driver.
    fn legacy_bus(&self) -> &'static str {
        if self.is_i440fx { "ide" } else { "sata" }
    }

    fn add_disk(&mut self, item: Node<'_, '_>) -> Result<(), String> {
        let resource = field(item, "HostResource").unwrap_or_default();
        let is_named = |disk: &Node<'_, '_>| {
            ["diskId", "fileRef"]
                .iter()
                .filter_map(|key| attribute(*disk, key))
                .any(|id| id == resource || resource.ends_with(&format!("/{id}")))
        };
        let disk = elements(item.document().root(), &["Disk"])
            .find(is_named)
            .ok_or_else(|| format!("it lacks the disk {resource:?}"))?;
        if attribute(disk, "parentRef").is_some_and(|parent| !parent.is_empty()) {
            return Err(format!("the disk {resource:?} is a snapshot; export the VM without snapshots"));
        }
        if self.result.disks.len() == RUN_DISKS_MAX {
            return Err(format!("its VM has more than {RUN_DISKS_MAX} disks"));
        }
        let number = self.result.disks.len() + 1;
        let interface = attribute(disk, "disk-interface");
        let name = format!("{}-disk{number}", self.name);
        let bus = match interface {
            Some("VirtIO") => "virtio",
            Some("VirtIO_SCSI") => "scsi",
            Some("SATA") => "sata",
            _ => self.legacy_bus(),
        };
        if interface.is_none() {
            self.result.notes.push(format!("{name} is on a {bus} controller instead of its original one"));
        }
        let controller = "<controller type='scsi' model='virtio-scsi'/>".to_owned();
        if bus == "scsi" && !self.devices.contains(&controller) {
            self.devices.push(controller);
        }
        let device = free_name(bus, |name| self.device_names.iter().any(|used| used == name));
        let is_bootable = attribute(disk, "boot").is_none_or(|boots| boots.eq_ignore_ascii_case("true"));
        let order = if is_bootable { number } else { number + RUN_DISKS_MAX };
        // oVirt's guests see the disk's id as its serial number.
        let id = interface.and(attribute(disk, "diskId")).and_then(|id| uuid::Uuid::try_parse(id).ok());
        let serial = id.map(|id| format!("<serial>{id}</serial>")).unwrap_or_default();
        self.devices.push(format!(
            "<disk><source sdm='{}'/><target dev='{device}' bus='{bus}'/>{serial}<boot order='{order}'/></disk>",
            escape(&name)
        ));
        self.device_names.push(device);
        let bytes = bytes(
            attribute(disk, "capacity").unwrap_or_default(),
            attribute(disk, "capacityAllocationUnits").unwrap_or("byte"),
        );
        // oVirt names the format that the disk had in its domain, although it exports qcow2.
        let is_raw = attribute(disk, "volume-format") == Some("RAW")
            && !attribute(disk, "format").is_some_and(|format| format.contains("qcow"));
        self.result.disks.push(OvfDisk { name, file: disk_file(disk)?, bytes: bytes.unwrap_or(0), is_raw });
        Ok(())
    }

    fn add_interface(&mut self, item: Node<'_, '_>, (kind, source): (&str, &str)) {
        let subtype = field(item, "ResourceSubType").unwrap_or_default().to_ascii_lowercase();
        // oVirt numbers the models.
        let model = match subtype.as_str() {
            "0" | "3" | "virtio" => "virtio",
            "1" => "rtl8139",
            "2" => "e1000",
            "pcnet32" => "pcnet",
            known @ ("e1000" | "e1000e" | "vmxnet3") => known,
            _ => "e1000e",
        };
        let is_mac = |text: &&str| {
            text.split(':').count() == 6 && text.split(':').all(|byte| u8::from_str_radix(byte, 16).is_ok())
        };
        let address = field(item, "MACAddress").or_else(|| field(item, "Address")).filter(is_mac);
        let mac = address.map(|address| format!("<mac address='{address}'/>")).unwrap_or_default();
        self.devices.push(format!(
            "<interface type='{kind}'><source {kind}='{}'/><model type='{model}'/>{mac}</interface>",
            escape(source)
        ));
        let connection = field(item, "Connection").unwrap_or_default();
        let new_mac = if address.is_none() { ", with a new MAC address" } else { "" };
        let note =
            format!("the interface on {connection:?} is now of the model {model}, on the {kind} {source:?}{new_mac}");
        self.result.notes.push(note);
    }
}
