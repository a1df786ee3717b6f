//! Writes the OVF descriptor of an exported VM. The standard's sections are for other programs, and use devices that those
//! have. An optional section has the whole libvirt definition and the firmware state.

use super::files::DiskFile;
use super::files::FileFormat;
use crate::commands::vm::ovf::select;
use crate::commands::vm::ovf::system;
use quick_xml::escape::escape;
use quick_xml::escape::partial_escape;
use roxmltree::Document;
use roxmltree::Node;
use sdm_proto::vm::UEFI_PART;
use std::collections::BTreeMap;
use std::collections::BTreeSet;

const VMDK_FORMAT: &str = "http://www.vmware.com/interfaces/specifications/vmdk.html#streamOptimized";
const QCOW2_FORMAT: &str = "http://www.gnome.org/~markmc/qcow-image-format.html";

/// `definition` names each disk by [`DiskFile::reference`].
pub fn write(name: &str, definition: &Document<'_>, firmware: &BTreeMap<String, String>, files: &[DiskFile]) -> String {
    let mut references = String::new();
    let mut disks = String::new();
    for DiskFile { id, name, format, capacity, size, .. } in files {
        references += &format!("    <File ovf:id=\"{id}\" ovf:href=\"{name}\" ovf:size=\"{size}\"/>\n");
        let format = match format {
            FileFormat::Vmdk => VMDK_FORMAT,
            FileFormat::Qcow2 => QCOW2_FORMAT,
            FileFormat::Iso => continue,
        };
        disks += &format!(
            "    <Disk ovf:diskId=\"{id}\" ovf:fileRef=\"{id}\" ovf:capacity=\"{capacity}\" ovf:format=\"{format}\"/>\n"
        );
    }
    let root = definition.root_element();
    let mut hardware = Hardware { boot_order: sdm_vm_xml::boot_order(root), ..Hardware::default() };
    hardware.add_cpus_and_memory(root);
    hardware.add_drives(root);
    hardware.add_interfaces(root);
    let items = hardware.items.concat();
    let settings = settings(root);
    let network = |name: &&str| format!("    <Network ovf:name=\"{}\"/>\n", escape(*name));
    let networks: String = hardware.networks.iter().map(network).collect();
    let boot_order: String = hardware.boot_sections.into_values().collect();
    let state = |(part, text)| format!("      <sdm:Firmware sdm:part=\"{part}\">{}</sdm:Firmware>\n", escape(text));
    let firmware: String = firmware.iter().map(state).collect();
    let name = escape(name);
    let domain = partial_escape(definition.input_text());
    format!(
        r#"<?xml version="1.0" encoding="UTF-8"?>
<Envelope xmlns="http://schemas.dmtf.org/ovf/envelope/1" xmlns:ovf="http://schemas.dmtf.org/ovf/envelope/1"
    xmlns:rasd="http://schemas.dmtf.org/wbem/wscim/1/cim-schema/2/CIM_ResourceAllocationSettingData"
    xmlns:vssd="http://schemas.dmtf.org/wbem/wscim/1/cim-schema/2/CIM_VirtualSystemSettingData"
    xmlns:vmw="http://www.vmware.com/schema/ovf" xmlns:sdm="urn:sdm:ovf:1">
  <References>
{references}  </References>
  <DiskSection>
    <Info>Virtual disks</Info>
{disks}  </DiskSection>
  <NetworkSection>
    <Info>Logical networks</Info>
{networks}  </NetworkSection>
  <VirtualSystem ovf:id="{name}">
    <Info>A virtual machine</Info>
    <Name>{name}</Name>
    <OperatingSystemSection ovf:id="102">
      <Info>Another 64-bit system</Info>
    </OperatingSystemSection>
    <VirtualHardwareSection>
      <Info>Virtual hardware</Info>
      <System>
        <vssd:ElementName>Virtual hardware family</vssd:ElementName>
        <vssd:InstanceID>0</vssd:InstanceID>
        <vssd:VirtualSystemType>vmx-13</vssd:VirtualSystemType>
      </System>
{items}{settings}    </VirtualHardwareSection>
{boot_order}    <sdm:DefinitionSection ovf:required="false">
      <Info>The libvirt definition and the firmware state</Info>
      <sdm:Domain>{domain}</sdm:Domain>
{firmware}    </sdm:DefinitionSection>
  </VirtualSystem>
</Envelope>
"#
    )
}

fn attribute<'a>(node: Node<'a, 'a>, path: &str, name: &str) -> Option<&'a str> {
    select(node, path).first()?.attribute(name)
}

/// The standard has no words for these, so other programs read VMware's.
fn settings(root: Node<'_, '_>) -> String {
    let mut settings = Vec::new();
    if sdm_vm_xml::firmware_files(root.document().input_text()).iter().any(|file| file.part == UEFI_PART) {
        settings.push(("firmware", "efi"));
    }
    let enrolls_keys = |feature: &Node<'_, '_>| {
        feature.attribute("name") == Some("enrolled-keys") && feature.attribute("enabled") == Some("yes")
    };
    if select(root, "os/firmware/feature").iter().any(enrolls_keys) {
        settings.push(("bootOptions.efiSecureBootEnabled", "true"));
    }
    if let Some(uuid) = select(root, "uuid").first().and_then(Node::text) {
        settings.push(("uuid", uuid.trim()));
    }
    let line = |(key, value)| {
        format!("      <vmw:Config ovf:required=\"false\" vmw:key=\"{key}\" vmw:value=\"{}\"/>\n", escape(value))
    };
    settings.into_iter().map(line).collect()
}

#[derive(Default)]
struct Hardware<'a> {
    items: Vec<String>,
    networks: BTreeSet<&'a str>,
    boot_order: Vec<Node<'a, 'a>>,
    /// By their place in the boot order.
    boot_sections: BTreeMap<usize, String>,
}

impl<'a> Hardware<'a> {
    /// Returns the item's id. `extension` has lines of other namespaces.
    fn add_item(&mut self, kind: u64, name: &str, fields: &[(&str, &str)], extension: &str) -> String {
        let id = (self.items.len() + 1).to_string();
        let kind = kind.to_string();
        // The schema wants the alphabetical order.
        let mut sorted = BTreeMap::from([("ElementName", name), ("InstanceID", &id), ("ResourceType", &kind)]);
        sorted.extend(fields.iter().copied().filter(|(_, value)| !value.is_empty()));
        let line = |(field, value)| format!("        <rasd:{field}>{}</rasd:{field}>\n", escape(value));
        let lines: String = sorted.into_iter().map(line).collect();
        self.items.push(format!("      <Item>\n{lines}{extension}      </Item>\n"));
        id
    }

    fn add_boot_section(&mut self, device: Node<'a, 'a>, id: &str, kind: &str) {
        let Some(place) = self.boot_order.iter().position(|booted| *booted == device) else { return };
        let attributes = format!("ovf:required=\"false\" vmw:instanceId=\"{id}\" vmw:type=\"{kind}\"");
        let section =
            format!("    <vmw:BootOrderSection {attributes}><Info>A boot device</Info></vmw:BootOrderSection>\n");
        self.boot_sections.insert(place, section);
    }

    fn add_cpus_and_memory(&mut self, root: Node<'a, 'a>) {
        let (cpus, memory_bytes) = sdm_vm_xml::cpus_and_memory(root.document().input_text());
        let count = |name| attribute(root, "cpu/topology", name).and_then(|text| text.parse().ok()).unwrap_or(1_u32);
        let cores = count("cores").saturating_mul(count("threads")).min(cpus);
        let topology = format!("        <vmw:CoresPerSocket ovf:required=\"false\">{cores}</vmw:CoresPerSocket>\n");
        self.add_item(system::CPU, "CPUs", &[("VirtualQuantity", &cpus.to_string())], &topology);
        let memory = memory_bytes.div_ceil(1 << 20).to_string();
        self.add_item(
            system::MEMORY,
            "Memory",
            &[("AllocationUnits", "byte * 2^20"), ("VirtualQuantity", &memory)],
            "",
        );
    }

    fn add_drives(&mut self, root: Node<'a, 'a>) {
        let mut drives = sdm_vm_xml::sorted_drives(root);
        // Many programs ignore the boot order, and boot from the first port.
        drives.sort_by_key(|drive| drive.attribute("device") == Some("cdrom") || !self.boot_order.contains(drive));
        drives
            .retain(|drive| drive.attribute("device") == Some("cdrom") || attribute(*drive, "source", "sdm").is_some());
        let (ide, others): (Vec<_>, Vec<_>) =
            drives.into_iter().partition(|drive| attribute(*drive, "target", "bus") == Some("ide"));
        let buses = [
            (ide, system::IDE_CONTROLLER, "IDE", "PIIX4", 2),
            (others, system::OTHER_CONTROLLER, "SATA", "vmware.sata.ahci", 30),
        ];
        for (drives, kind, bus, model, ports) in buses {
            for (address, drives) in drives.chunks(ports).enumerate() {
                let address = address.to_string();
                let fields = [("Address", address.as_str()), ("ResourceSubType", model)];
                let controller = self.add_item(kind, &format!("{bus} controller {address}"), &fields, "");
                for (port, drive) in drives.iter().enumerate() {
                    self.add_drive(*drive, &controller, &port.to_string());
                }
            }
        }
    }

    fn add_drive(&mut self, drive: Node<'a, 'a>, controller: &str, port: &str) {
        let is_cdrom = drive.attribute("device") == Some("cdrom");
        let (kind, word) = if is_cdrom { (system::CD_DRIVE, "cdrom") } else { (system::DISK, "disk") };
        let resource = attribute(drive, "source", "sdm").unwrap_or_default();
        let is_connected = if resource.is_empty() { "false" } else { "true" };
        let fields = [
            ("AddressOnParent", port),
            ("AutomaticAllocation", is_connected),
            ("HostResource", resource),
            ("Parent", controller),
        ];
        let id = self.add_item(kind, attribute(drive, "target", "dev").unwrap_or(word), &fields, "");
        self.add_boot_section(drive, &id, word);
    }

    fn add_interfaces(&mut self, root: Node<'a, 'a>) {
        for (number, interface) in (1..).zip(select(root, "devices/interface")) {
            let network = ["network", "bridge", "dev"].iter().find_map(|name| attribute(interface, "source", name));
            let network = network.unwrap_or("default");
            self.networks.insert(network);
            let model = match attribute(interface, "model", "type") {
                Some("vmxnet3") => "VmxNet3",
                Some("e1000e") => "E1000E",
                Some("pcnet") => "PCNet32",
                _ => "E1000",
            };
            let is_down = attribute(interface, "link", "state") == Some("down");
            let fields = [
                ("Address", attribute(interface, "mac", "address").unwrap_or_default()),
                ("AutomaticAllocation", if is_down { "false" } else { "true" }),
                ("Connection", network),
                ("ResourceSubType", model),
            ];
            let id = self.add_item(system::INTERFACE, &format!("Network adapter {number}"), &fields, "");
            self.add_boot_section(interface, &id, "net");
        }
    }
}
