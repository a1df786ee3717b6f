//! Reports a VM's layout, and its disks that are not in the catalog.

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
        let layout = if run.is_defined { encoded(&vm.layout) } else { Default::default() };
        let report =
            wire::DevicesReport { token: run.token.clone(), foreign_devices: vm.foreign_devices.clone(), layout };
        let is_known = self.known_devices().get(&run.token) == Some(&report);
        if run.is_level_11 && !is_known && self.ask(Request::Devices(report.clone())).await.is_ok() {
            self.known_devices().insert(run.token.clone(), report);
        }
    }
}
