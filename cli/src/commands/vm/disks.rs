//! Looks up the chains of disks for libvirt's XML, and implements `sdm disk xml`.

use crate::commands::host::installed_qemu;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::values::parse_reference;
use clap::Args;
use sdm_client::services;
use sdm_host_io::hypervisor::StableVolume;
use sdm_host_io::hypervisor::VmDisk;
use sdm_host_io::hypervisor::xml;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::quoted;
use sdm_proto::wire::v1;
use serde::Serialize;

/// The prefixes of libvirt's device names, each with its usual bus.
const PREFIXES: [(&str, &str); 3] = [("vd", "virtio"), ("sd", "scsi"), ("hd", "ide")];

#[derive(Args, Debug)]
pub struct DiskXml {
    /// Disk name or id
    disk: String,
    /// The device's name [default: the first one on the bus, such as vda]
    #[arg(long, value_name = "NAME")]
    device: Option<String>,
    /// The bus [default: the usual one for the device's name]
    #[arg(long, value_name = "BUS", value_parser = ["virtio", "scsi", "sata", "usb", "ide"], ignore_case = true)]
    bus: Option<String>,
    /// Make the disk read-only, which allows other readers
    #[arg(long)]
    read_only: bool,
}

#[derive(Serialize)]
struct Elements {
    /// The `<disk>` element, and in a domain with SANLock the `<lease>` of a writable disk.
    xml: String,
}

impl Report for Elements {
    fn text(&self) -> String {
        format!("{}\n", self.xml)
    }
}

impl DiskXml {
    pub async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let (device, bus) = target(self.device.as_deref(), self.bus.as_deref())?;
        let may_discard = installed_qemu(&context.qemu_backports).is_some_and(|qemu| qemu.discards_safely());
        let mut elements = Vec::new();
        for disk in lookup(context, vec![parse_reference("DISK", &self.disk)?]).await? {
            let chain = chain_of(&disk)?;
            let read_only = self.read_only || disk.read_only;
            let needs_lease = disk.sanlock && !read_only;
            let lease = if needs_lease { chain.last().map(xml::lease_element) } else { None };
            let device = device.clone();
            let bus = bus.clone();
            let discards = may_discard && !disk.preallocated && !read_only;
            let disk = VmDisk {
                device,
                bus,
                read_only,
                discards,
                chain,
                has_foreign_layer: false,
                overlays: Vec::new(),
                mirror: None,
            };
            // QEMU gives the disks on other buses a serial number, which the guest may already rely on.
            elements.extend([xml::disk_element(&disk, disk.bus == "virtio")].into_iter().chain(lease));
        }
        context.printer.print(&Elements { xml: elements.join("\n") })
    }
}

/// Accepts a device's name as the guest shows it too.
pub(super) fn device_name(text: &str) -> String {
    text.trim().trim_start_matches("/dev/").to_ascii_lowercase()
}

/// Completes the device's name and its bus from each other.
fn target(device: Option<&str>, bus: Option<&str>) -> Result<(String, String), Refusal> {
    let bus = bus.map(str::to_ascii_lowercase);
    let first = match bus.as_deref() {
        None | Some("virtio") => "vda",
        Some("ide") => "hda",
        Some(_) => "sda",
    };
    let device = device_name(device.unwrap_or(first));
    let is_letters = |rest: &str| !rest.is_empty() && rest.bytes().all(|byte| byte.is_ascii_lowercase());
    match PREFIXES.iter().find(|(prefix, _)| device.strip_prefix(prefix).is_some_and(is_letters)) {
        Some((_, usual)) => Ok((device, bus.unwrap_or_else(|| (*usual).to_owned()))),
        None => {
            let message = format!("--device: {} is not a device name", quoted(&device));
            Err(Refusal::new(Class::Invalid, Reason::BadVmDefinition, message).hint("use a name such as vdb or sdb"))
        }
    }
}

/// Returns the disks in the order of their names or ids.
pub(super) async fn lookup(context: &Context, disks: Vec<String>) -> Result<Vec<v1::VmDisk>, Failure> {
    let request = v1::GetVmDisksRequest { disks, ..Default::default() };
    Ok(context.cluster.call(async |link| services::vms(link).get_vm_disks(request.clone()).await).await?.disks)
}

pub(super) fn chain_of(disk: &v1::VmDisk) -> Result<Vec<StableVolume>, Failure> {
    let volume = |layer: &v1::VmDiskLayer| {
        let block = disk.block;
        let domain = disk.domain_id.parse()?;
        let disk = disk.disk_id.parse()?;
        let volume = layer.volume_id.parse()?;
        Ok(StableVolume { domain, disk, volume, qcow2: layer.format == "qcow2", block })
    };
    disk.chain.iter().map(volume).collect::<Result<_, uuid::Error>>().map_err(|error| {
        Failure::new(Class::Internal, Reason::EmptyAnswer, format!("the member's response has an invalid id: {error}"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn device_and_bus_complete_each_other() {
        let shown = |device, bus| target(device, bus).map(|(device, bus)| format!("{device} {bus}")).ok();
        assert_eq!(shown(None, None).unwrap(), "vda virtio");
        assert_eq!(shown(Some("/dev/SDB"), None).unwrap(), "sdb scsi");
        assert_eq!(shown(None, Some("SATA")).unwrap(), "sda sata");
        for bad in ["", "vd", "vda1", "vd'/>"] {
            assert_eq!(shown(Some(bad), None), None, "{bad}");
        }
    }
}
