//! Hot-plugs a disk. The cluster has attached it already, and keeps that attachment unless the outcome is `Unchanged`.

use sdm_proto::reason::Reason;

use super::Live;
use super::cause;
use super::step;
use super::view::Side;
use crate::execute::classify_error::OrderError;
use crate::hypervisor::Call;
use crate::hypervisor::HypervisorError;
use crate::hypervisor::Vm;
use crate::hypervisor::VmDisk;
use crate::hypervisor::xml::free_device;
use crate::order::LiveDisk;
use crate::order::LiveOutcome;
use crate::order::Refusal;

impl Live<'_> {
    pub(super) async fn plug(&self) -> Result<LiveOutcome, OrderError> {
        let disk = self.disk()?;
        self.await_earlier_calls().await?;
        let view = self.view(disk).await?;
        let mut refusal = None;
        if view.device.is_empty() {
            refusal = if self.order.cancel { Some(self.cancelled()) } else { self.try_plug(&view.vm, disk).await? };
        }
        let view = self.view(disk).await?;
        if !view.device.is_empty() {
            let is_ours = view.side == Side::Old;
            return Ok(if is_ours { LiveOutcome::Applied } else { LiveOutcome::Unknown(self.unknown_chain(disk)) });
        }
        self.settle_leases().await?;
        let removed = || cause(Reason::LibvirtRefused, "the disk was unplugged again at once", "check the guest's log");
        Ok(LiveOutcome::Unchanged(refusal.unwrap_or_else(removed)))
    }

    /// The barrier for a disk that has no device yet. libvirt waits for earlier calls before it looks the device up.
    async fn await_earlier_calls(&self) -> Result<(), OrderError> {
        match self.hypervisor()?.block_job(self.order.vm, "vda".to_owned()).await {
            Ok(_) | Err(HypervisorError::Refused { .. }) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    async fn try_plug(&self, vm: &Vm, disk: &LiveDisk) -> Result<Option<Refusal>, OrderError> {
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
        let (read_only, discards) = (disk.read_only, !disk.preallocated && !disk.read_only);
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
    let bus = match bus {
        "" if device.starts_with("sd") => "scsi",
        "" => "virtio",
        bus => bus,
    };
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
        let vm = Vm { id, name, disks: Vec::new(), other_devices, leases: Vec::new(), has_agent: false };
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
