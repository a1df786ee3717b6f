//! Writes the definition of a new VM.

use crate::elements::free_name;
use crate::stored::source_element;
use quick_xml::escape::escape;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Boot {
    Bios,
    Uefi,
    /// UEFI with Secure Boot and the distribution's keys.
    Secure,
}

pub struct NewVm<'v> {
    pub name: &'v str,
    /// The name or id of its disk.
    pub disk: &'v str,
    /// virtio, scsi or sata.
    pub bus: &'v str,
    /// The names or ids of its installer and of a medium with drivers.
    pub installer: Option<&'v str>,
    pub drivers: Option<&'v str>,
    pub boot: Boot,
    pub has_tpm: bool,
    pub is_emulated: bool,
}

/// With these timers, a guest's clock does not drift on a busy host.
#[must_use]
pub fn clock_element(offset: &str) -> String {
    format!(
        "<clock offset='{offset}'><timer name='rtc' tickpolicy='catchup'/><timer name='pit' tickpolicy='delay'/>\
         <timer name='hpet' present='no'/></clock>"
    )
}

fn os_start(boot: Boot) -> &'static str {
    match boot {
        Boot::Bios => "<os>",
        Boot::Uefi => "<os firmware='efi'><firmware><feature name='enrolled-keys' enabled='no'/></firmware>",
        Boot::Secure => {
            "<os firmware='efi'><firmware><feature name='enrolled-keys' enabled='yes'/>\
             <feature name='secure-boot' enabled='yes'/></firmware>"
        }
    }
}

fn drives(vm: &NewVm<'_>) -> Vec<String> {
    let mut devices: Vec<String> = Vec::new();
    let mut drives = Vec::new();
    for (source, kind, bus, boot) in [
        (Some(vm.disk), "", vm.bus, "<boot order='1'/>"),
        (vm.installer, " device='cdrom'", "sata", "<boot order='2'/>"),
        (vm.drivers, " device='cdrom'", "sata", ""),
    ] {
        let Some(source) = source.map(source_element) else { continue };
        let device = free_name(bus, |name| devices.iter().any(|used| used == name));
        drives.push(format!("<disk{kind}>{source}<target dev='{device}' bus='{bus}'/>{boot}</disk>"));
        devices.push(device);
    }
    drives
}

/// libvirt's default CPU lacks x86-64-v2. `host-model` has the features of the host that can migrate. The CPUs are cores
/// of one socket, because desktop Windows uses only two sockets.
/// Debian's cloud images do not boot without a video device, and a running VM cannot get libvirt's default SCSI controller.
pub fn new_definition(vm: &NewVm<'_>) -> String {
    let name = escape(vm.name);
    let kind = if vm.is_emulated { "qemu" } else { "kvm" };
    let os = os_start(vm.boot);
    let clock = clock_element("utc");
    let mut devices = drives(vm);
    if vm.has_tpm {
        devices.push("<tpm model='tpm-crb'><backend type='emulator' version='2.0'/></tpm>".to_owned());
    }
    let devices = devices.join("\n    ");
    format!(
        "<domain type='{kind}'>
  <name>{name}</name>
  <memory unit='GiB'>2</memory>
  <vcpu>2</vcpu>
  <cpu mode='host-model'><topology sockets='1' cores='2' threads='1'/></cpu>
  {os}<type arch='x86_64' machine='q35'>hvm</type></os>
  <features><acpi/><apic/></features>
  {clock}
  <pm><suspend-to-mem enabled='no'/><suspend-to-disk enabled='no'/></pm>
  <devices>
    {devices}
    <controller type='scsi' model='virtio-scsi'/>
    <interface type='network'><source network='default'/><model type='virtio'/></interface>
    <console type='pty'/>
    <channel type='unix'><target type='virtio' name='org.qemu.guest_agent.0'/></channel>
    <graphics type='vnc'/>
    <video><model type='vga'/></video>
    <input type='tablet' bus='usb'/>
    <rng model='virtio'><backend model='random'>/dev/urandom</backend></rng>
  </devices>
</domain>
"
    )
}
