//! Writes the libvirt definition for the standard's description of a VM.

use super::Translation;
use super::boot;
use super::drives::Drives;
use super::element::Element;
use super::element::parse_bytes;
use super::interfaces;
use super::platform::Platform;
use super::properties::Properties;
use super::system;
use super::system::System;
use super::system::accept;
use super::system::resource_type;
use crate::transfer::import::invalid_package;
use quick_xml::escape::escape;
use sdm_proto::refusal::Refusal;
use uuid::Uuid;

// Further resource types of CIM, and oVirt's for a display.
const SERIAL_PORT: u64 = 21;
const USB_CONTROLLER: u64 = 23;
const DISPLAYS: [u64; 3] = [24, 26, 32768];

// QEMU's limits.
const SERIAL_PORTS_MAX: usize = 4;
const CPUS_MAX: u64 = 4096;

/// A definition has 96 KiB.
const DESCRIPTION_BYTES_MAX: usize = 8 << 10;

pub fn translate<'a>(system: &'a System<'a>, properties: &'a Properties<'a>) -> Result<Translation, Refusal> {
    let platform = Platform::read(system);
    let mut drives = Drives::read(system, properties, platform)?;
    let mut notes = std::mem::take(&mut drives.notes);
    drives.devices.extend(interfaces::read(system, &mut notes)?);
    let mut devices = drives.controller_elements();
    devices.extend(boot::elements(system, &drives.devices));
    devices.extend(other_devices(system, &mut notes));
    let devices = devices.join("\n    ");

    let uuid = uuid(system);
    let mut head = vec![format!("<name>{}</name>", escape(&system.name))];
    if let Some(uuid) = uuid
        && system.options.keeps_uuid()
    {
        head.push(format!("<uuid>{uuid}</uuid>"));
    }
    head.extend(description(system));
    head.push(format!("<memory unit='MiB'>{}</memory>", memory_bytes(system)?.div_ceil(1 << 20)));
    head.extend(cpu_elements(system, &mut notes)?);
    head.push(platform.os_element());
    head.push(clock(system, platform, &mut notes));
    let head = head.join("\n  ");
    let xml = format!(
        "<domain type='kvm'>
  {head}
  <features><acpi/><apic/></features>
  <devices>
    {devices}
    <console type='pty'/>
    <graphics type='vnc'/>
    <video><model type='vga'/></video>
    <input type='tablet' bus='usb'/>
    <channel type='unix'><target type='virtio' name='org.qemu.guest_agent.0'/></channel>
  </devices>
</domain>
"
    );
    let is_from_ovirt = system.element.child("BiosType").is_some();
    Ok(Translation { xml, uuid, images: drives.images, notes, is_from_ovirt, ..Translation::default() })
}

/// The UUID that the guest sees. oVirt's is the id of the system, or in older exports that of a section.
fn uuid(system: &System<'_>) -> Option<Uuid> {
    let parse = |text: &str| Uuid::try_parse(&text.replace([' ', '-', '{', '}'], "")).ok().filter(|id| !id.is_nil());
    let vmware = ["uuid", "uuid.bios"].iter().find_map(|key| system.element.setting(key, parse));
    let others = [
        (system.virtualbox_part("Hardware"), "uuid"),
        (system.virtualbox, "uuid"),
        (Some(system.element), "id"),
        (system.element.child("OperatingSystemSection"), "id"),
    ];
    vmware.or_else(|| others.into_iter().find_map(|(element, name)| element?.attribute_as(name, parse)))
}

/// The annotation and the product's details.
fn description(system: &System<'_>) -> Option<String> {
    let root = system.element.root();
    let mut fields = vec![(system.element, "Description")];
    fields.extend(root.all("AnnotationSection").map(|section| (section, "Annotation")));
    for section in root.all("ProductSection") {
        let names = ["Product", "Vendor", "Version", "FullVersion", "ProductUrl", "VendorUrl", "AppUrl"];
        fields.extend(names.map(|name| (section, name)));
    }
    let mut text = String::new();
    for (element, name) in fields {
        let fitting = |value: &str| (text.len() + value.len() < DESCRIPTION_BYTES_MAX).then(|| value.to_owned());
        if let Some(value) = element.field_as(name, fitting) {
            text += &format!("{name}: {value}\n");
        }
    }
    (!text.is_empty()).then(|| format!("<description>{}</description>", escape(text.trim_end())))
}

fn memory_bytes(system: &System<'_>) -> Result<u64, Refusal> {
    let bytes = system.items_of(&[system::MEMORY]).pop().and_then(|item| {
        accept(item);
        parse_bytes(item.field("VirtualQuantity")?, item.field("AllocationUnits").unwrap_or("MegaBytes"))
    });
    bytes.filter(|bytes| *bytes > 0).ok_or_else(|| invalid_package("it has no valid size of the memory"))
}

fn cpu_elements(system: &System<'_>, notes: &mut Vec<String>) -> Result<[String; 2], Refusal> {
    let item = system.items_of(&[system::CPU]).pop();
    if let Some(item) = item {
        accept(item);
        item.mark_fields(&["AllocationUnits"]);
    }
    let number = |name| item?.number(name).filter(|number| *number > 0);
    let threads = number("threads_per_cpu").unwrap_or(1);
    let cores = number("CoresPerSocket").or(number("cpu_per_socket"));
    let mut cores = cores.or_else(|| system.element.setting("cpuid.coresPerSocket", |text| text.parse().ok()));
    let product = number("num_of_sockets").unwrap_or(1).saturating_mul(cores.unwrap_or(1)).saturating_mul(threads);
    let count = number("VirtualQuantity").unwrap_or(product);
    if !(1..=CPUS_MAX).contains(&count) {
        return Err(invalid_package(format!("its VM has {count} CPUs")));
    }
    // VirtualBox has one socket.
    if system.virtualbox.is_some() {
        cores.get_or_insert(count);
    }
    let mut topology = String::new();
    if let Some(cores) = cores {
        let per_socket = cores.saturating_mul(threads);
        if count.is_multiple_of(per_socket) {
            topology = format!("<topology sockets='{}' cores='{cores}' threads='{threads}'/>", count / per_socket);
        } else {
            notes
                .push(format!("each CPU has its own socket, because {count} CPUs do not fill sockets of {per_socket}"));
        }
    }
    Ok([format!("<vcpu>{count}</vcpu>"), format!("<cpu mode='host-model'>{topology}</cpu>")])
}

fn clock(system: &System<'_>, platform: Platform, notes: &mut Vec<String>) -> String {
    let declared = system.virtualbox_part("RTC").and_then(|clock| clock.attribute("localOrUTC"));
    if declared.is_none() && platform.is_windows {
        notes.push("the clock has the host's local time, as Windows expects".to_owned());
    }
    let is_local = declared.map_or(platform.is_windows, |offset| offset == "local");
    sdm_vm_xml::clock_element(if is_local { "localtime" } else { "utc" })
}

fn other_devices(system: &System<'_>, notes: &mut Vec<String>) -> Vec<String> {
    let mut devices = Vec::new();
    for port in system.items_of(&[SERIAL_PORT]).into_iter().take(SERIAL_PORTS_MAX) {
        accept(port);
        devices.push("<serial type='pty'/>".to_owned());
    }
    let virtualbox_tpm = system.virtualbox_part("TrustedPlatformModule");
    let mut has_tpm =
        virtualbox_tpm.and_then(|tpm| tpm.attribute_as("type", |kind| (kind == "v2_0").then_some(()))).is_some();
    for item in system.items.iter().copied().filter(|item| !item.is_marked()) {
        let kind = item.peek_field("Type").or(item.peek_field("ResourceSubType")).unwrap_or_default();
        if matches!(kind, "tpm" | "vmware.vtpm") {
            has_tpm = true;
        } else if kind == "rng" {
            devices.push("<rng model='virtio'><backend model='random'>/dev/urandom</backend></rng>".to_owned());
        } else if let Some(replacement) = replacement(item, kind) {
            notes.push(format!("{} is replaced by {replacement}", item.label()));
            item.mark_whole();
        } else {
            continue;
        }
        accept(item);
        item.mark_fields(&["ResourceSubType"]);
    }
    if has_tpm {
        devices.push("<tpm><backend type='emulator' version='2.0'/></tpm>".to_owned());
    }
    devices
}

/// What every imported VM has in place of this device.
fn replacement(item: Element<'_>, kind: &str) -> Option<&'static str> {
    if DISPLAYS.contains(&resource_type(item)) || kind == "video" {
        return Some("VGA with VNC");
    }
    let has_default = resource_type(item) == USB_CONTROLLER || matches!(kind, "controller" | "balloon");
    has_default.then_some("libvirt's default")
}
