//! Reports a VM's layout, its disks that are not in the catalog, and those that it has lost.

use super::VmHost;
use sdm_host_io::hypervisor::Vm;
use sdm_proto::order::wire::encoded;
use sdm_proto::wire::internal::v1 as wire;
use sdm_proto::wire::internal::v1::run_request::Request;
use std::collections::BTreeMap;
use std::sync::MutexGuard;
use std::sync::PoisonError;

/// The last report that the cluster has accepted, by the token of its run.
pub(super) type KnownDevices = BTreeMap<String, wire::DevicesReport>;

impl VmHost {
    pub(super) fn known_devices(&self) -> MutexGuard<'_, KnownDevices> {
        self.devices.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends what has changed. The next call repeats a report that fails.
    pub(super) async fn report_devices(&self, run: &wire::HostRun, vm: &Vm) {
        let mut layout = vm.layout.clone();
        layout.loader.take_if(|_| !run.records_loader);
        let layout = if run.is_defined { encoded(&layout) } else { Default::default() };
        let report =
            wire::DevicesReport { token: run.token.clone(), foreign_devices: vm.foreign_devices.clone(), layout };
        let is_known = self.known_devices().get(&run.token) == Some(&report);
        if run.is_level_11 && !is_known && self.ask(Request::Devices(report.clone())).await.is_ok() {
            self.known_devices().insert(run.token.clone(), report);
        }
    }

    /// `vm` must be newer than `run`. The next call repeats a report until the run no longer expects the disk.
    pub(super) async fn report_missing_disks(&self, run: &wire::HostRun, vm: &Vm) {
        for disk in run.disks.iter().filter(|disk| !disk.attachment.is_empty() && is_missing(disk, vm)) {
            _ = self.ask(Request::MissingDisk(disk.attachment.clone())).await;
        }
    }
}

/// A device that another program has switched to another file has a foreign chain instead.
fn is_missing(disk: &wire::RunDisk, vm: &Vm) -> bool {
    let mut layers = vm.disks.iter().flat_map(|found| &found.chain);
    let is_shown = layers.any(|layer| layer.disk.to_string() == disk.disk_id);
    let has_other_file = vm.other_devices.contains(&disk.device) && vm.cdroms.get(&disk.device) != Some(&false);
    !is_shown && !has_other_file && !disk.has_foreign_chain
}
