//! Hot-plugs a disk, or inserts it as a CD-ROM. The cluster has attached it already, and keeps that attachment unless the
//! outcome is `Unchanged`.

use sdm_host_io::hypervisor::xml::plug_bus;
use sdm_host_io::order::LiveAction;
use sdm_host_io::order::LiveReport;
use sdm_proto::reason::Reason;

use super::Live;
use super::cause;
use super::step;
use super::view::Side;
use crate::execute::classify_error::OrderError;
use sdm_host_io::hypervisor::Call;
use sdm_host_io::hypervisor::HypervisorError;
use sdm_host_io::hypervisor::Vm;
use sdm_host_io::hypervisor::VmDisk;
use sdm_host_io::hypervisor::xml::free_device;
use sdm_host_io::order::LiveDisk;
use sdm_host_io::order::LiveOutcome;
use sdm_host_io::order::Refusal;

impl Live<'_> {
    pub(super) async fn plug(&self) -> Result<LiveReport, OrderError> {
        let disk = self.disk()?;
        self.await_earlier_calls().await?;
        let view = self.view(disk).await?;
        // libvirtd can die between QEMU's answer and its own record.
        if view.device.is_empty() && self.order.repeated && !disk.read_only && self.has_writer(&disk.old).await? {
            return Ok(LiveReport { note: self.hidden_disk().message, ..LiveOutcome::Applied.into() });
        }
        let mut refusal = None;
        if view.device.is_empty() {
            refusal = if self.order.cancel { Some(self.cancelled()) } else { self.try_plug(&view.vm, disk).await? };
        }
        let view = self.view(disk).await?;
        if !view.device.is_empty() {
            let is_ours = view.side == Side::Old;
            let outcome = if is_ours { LiveOutcome::Applied } else { LiveOutcome::Unknown(self.unknown_chain(disk)) };
            return Ok(LiveReport { device: Some(view.device), ..outcome.into() });
        }
        self.settle_leases().await?;
        let removed = || cause(Reason::LibvirtRefused, "the disk was unplugged again at once", "check the guest's log");
        Ok(LiveOutcome::Unchanged(refusal.unwrap_or_else(removed)).into())
    }

    /// The barrier for a disk that has no device yet. libvirt waits for earlier calls before it looks the device up.
    async fn await_earlier_calls(&self) -> Result<(), OrderError> {
        match self.hypervisor()?.block_job(self.order.vm, "vda".to_owned()).await {
            Ok(_) | Err(HypervisorError::Refused { .. }) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    async fn try_insert(&self, vm: &Vm, disk: &LiveDisk) -> Result<Option<Refusal>, OrderError> {
        let wanted = &self.order.device;
        let found =
            vm.cdroms.iter().find(|(device, has_medium)| !**has_medium && (wanted.is_empty() || wanted == *device));
        let Some((device, _)) = found else {
            let message = format!("VM {} has no empty CD-ROM drive {wanted}", vm.name);
            let hint = "eject a medium with `sdm vm eject VM`, or add <disk device='cdrom'/> and start the VM again";
            return Ok(Some(cause(Reason::NoEmptyDrive, message.trim_end(), hint)));
        };
        let refusal =
            self.try_call(Call::ChangeMedium { device: device.clone(), chain: disk.old.layers.clone() }).await?;
        step("live.plug.plugged")?;
        Ok(refusal)
    }

    async fn try_plug(&self, vm: &Vm, disk: &LiveDisk) -> Result<Option<Refusal>, OrderError> {
        if self.order.action == LiveAction::Insert {
            return self.try_insert(vm, disk).await;
        }
        let qemu = self.hypervisor()?.qemu(self.order.vm).await?;
        let (device, bus) = match choose_device(vm, &self.order.device, &self.order.bus) {
            Ok(chosen) => chosen,
            Err(refusal) => return Ok(Some(refusal)),
        };
        let _lock = self.lock_guest().await?;
        if let Some(refusal) = self.hold_leases().await? {
            return Ok(Some(refusal));
        }
        step("live.plug.leased")?;
        let chain = disk.old.layers.clone();
        let read_only = disk.read_only;
        let discards = qemu.discards_safely() && !disk.preallocated && !disk.read_only;
        let element = VmDisk {
            device,
            bus,
            read_only,
            discards,
            chain,
            has_foreign_layer: false,
            overlays: Vec::new(),
            mirror: None,
        };
        let refusal = self.try_call(Call::AttachDisk(element)).await?;
        step("live.plug.plugged")?;
        Ok(refusal)
    }
}

/// Completes the device's name and bus. The cluster has checked that they fit each other.
fn choose_device(vm: &Vm, device: &str, bus: &str) -> Result<(String, String), Refusal> {
    let bus = plug_bus(device, bus);
    let device = if device.is_empty() { free_device(vm, bus) } else { device.to_owned() };
    if vm.other_devices.contains(&device) || vm.disks.iter().any(|disk| disk.device == device) {
        let message = format!("VM {} already has a device named {device}", vm.name);
        let hint = "choose another --device, or omit it to get the first free name";
        return Err(cause(Reason::BadVmDefinition, message, hint));
    }
    Ok((device, bus.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn choose(taken: &[&str], device: &str, bus: &str) -> Result<String, Reason> {
        let other_devices = taken.iter().map(|name| (*name).to_owned()).collect();
        let (id, name) = (uuid::Uuid::nil(), "web".to_owned());
        let vm = Vm {
            id,
            name,
            disks: Vec::new(),
            other_devices,
            foreign_devices: Vec::new(),
            leases: Vec::new(),
            has_agent: false,
            cdroms: [].into(),
            layout: Default::default(),
        };
        choose_device(&vm, device, bus).map(|(device, bus)| format!("{device} {bus}")).map_err(|refusal| refusal.code)
    }

    #[test]
    fn device_and_bus_complete_each_other() {
        assert_eq!(choose(&["vda", "vdc"], "", "").as_deref(), Ok("vdb virtio"));
        assert_eq!(choose(&["vda", "sda"], "", "usb").as_deref(), Ok("sdb usb"));
        assert_eq!(choose(&[], "sdc", "").as_deref(), Ok("sdc scsi"));
        assert_eq!(choose(&["vda"], "vda", ""), Err(Reason::BadVmDefinition));
        let all: Vec<String> = ('a'..='z').map(|letter| format!("vd{letter}")).collect();
        assert_eq!(choose(&all.iter().map(String::as_str).collect::<Vec<_>>(), "", "").as_deref(), Ok("vdaa virtio"));
    }
}
