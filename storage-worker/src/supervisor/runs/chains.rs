//! Compares the chains of this host's VMs with the catalog's, and reports those that another program has changed.
//! Each round also reports the devices.
//!
//! A chain can change just before the VM ends, so the definition that the hook gets at the end is compared too.

use super::VmHost;
use sdm_host_io::hypervisor::Vm;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::internal::v1 as wire;
use sdm_proto::wire::internal::v1::run_request::Request;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::MutexGuard;
use std::sync::PoisonError;

const INTERVAL_MS: u64 = 2_000;

/// A round describes every VM, so a host with many of them pauses longer.
const INTERVAL_PER_VM_MS: u64 = 100;

pub(super) type KnownChains = BTreeMap<(String, String), KnownChain>;

#[derive(Default)]
pub(super) struct KnownChain {
    /// The device that had the disk when it was last seen.
    device: Option<String>,
    /// The last report that the cluster has accepted.
    accepted: Option<wire::ChainReport>,
    /// The chain with which the VM has ended. It is reported before the end of the run.
    last: Option<wire::ChainReport>,
}

pub(super) async fn compare(host: Arc<VmHost>) {
    loop {
        let count = host.view.borrow().set.runs.len() as u64;
        host.clock.sleep_until(host.clock.now_ms() + INTERVAL_MS.max(count * INTERVAL_PER_VM_MS)).await;
        let view = host.view.borrow().clone();
        host.known_chains().retain(|(token, _), _| view.set.runs.iter().any(|run| run.token == *token));
        host.known_devices().retain(|token, _| view.set.runs.iter().any(|run| run.token == *token));
        if view.offline_since_ms.is_some() {
            continue;
        }
        for run in view.set.runs.iter().filter(|run| is_comparable(run)) {
            let Ok(id) = run.vm_id.parse() else { continue };
            // libvirt does not answer about a VM whose hook runs.
            let described = host.until(host.clock.now_ms() + INTERVAL_MS, host.hypervisor.describe(id)).await;
            let Some(Ok(vm)) = described else { continue };
            host.report_devices(run, &vm).await;
            host.report_missing_disks(run, &vm).await;
            for disk in &run.disks {
                let Some(report) = host.unreported_chain(run, disk, &vm) else { continue };
                // The next round repeats a report that fails.
                if host.ask(Request::Chain(report.clone())).await.is_ok() {
                    host.known_chains().entry(key(run, disk)).or_default().accepted = Some(report);
                }
            }
        }
    }
}

fn is_comparable(run: &wire::HostRun) -> bool {
    !run.migrating && !run.needs_registration
}

fn key(run: &wire::HostRun, disk: &wire::RunDisk) -> (String, String) {
    (run.token.clone(), disk.disk_id.clone())
}

fn differs(report: &wire::ChainReport) -> bool {
    report.volumes != report.expected || !report.overlays.is_empty()
}

impl KnownChain {
    /// `None` for a disk that is read-only, or is being plugged or unplugged.
    fn observe(&mut self, run: &wire::HostRun, disk: &wire::RunDisk, vm: &Vm) -> Option<wire::ChainReport> {
        if disk.read_only {
            return None;
        }
        let found =
            vm.disks.iter().find(|found| found.chain.iter().any(|layer| layer.disk.to_string() == disk.disk_id));
        let (volumes, overlays) = match found {
            Some(found) => {
                self.device = Some(found.device.clone());
                (found.chain.iter().map(|layer| layer.volume.to_string()).collect(), found.overlays.clone())
            }
            // A block copy or a pull has left the device without any of the disk's volumes.
            None if self.device.as_ref().is_some_and(|device| vm.other_devices.contains(device)) => {
                (Vec::new(), Vec::new())
            }
            None => {
                self.device = None;
                return None;
            }
        };
        let expected = disk.chain.iter().map(|layer| layer.volume_id.clone()).collect();
        let (token, disk_id) = key(run, disk);
        Some(wire::ChainReport { token, disk_id, expected, volumes, overlays, at_end: false })
    }
}

impl VmHost {
    fn known_chains(&self) -> MutexGuard<'_, KnownChains> {
        self.chains.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The disk's chain, unless the cluster knows it.
    fn unreported_chain(&self, run: &wire::HostRun, disk: &wire::RunDisk, vm: &Vm) -> Option<wire::ChainReport> {
        let mut chains = self.known_chains();
        let known = chains.entry(key(run, disk)).or_default();
        let report = known.observe(run, disk, vm)?;
        let has_ended = known.last.is_some();
        if has_ended {
            return None;
        }
        let is_known = if disk.has_foreign_chain {
            differs(&report) && known.accepted.as_ref() == Some(&report)
        } else {
            !differs(&report)
        };
        (!is_known).then_some(report)
    }

    /// Call it with the definition of a VM that has ended.
    pub(super) fn keep_last_chains(&self, vm: &Vm) {
        let Some(run) = self.view.borrow().run_of(vm.id).filter(|run| is_comparable(run)).cloned() else { return };
        let mut chains = self.known_chains();
        for disk in &run.disks {
            let known = chains.entry(key(&run, disk)).or_default();
            let is_recorded = disk.has_foreign_chain || known.accepted.as_ref().is_some_and(differs);
            let report = known.observe(&run, disk, vm).filter(|report| {
                // After a failed start, the definition may have the leaf without the layers below it.
                let has_leaf = report.overlays.is_empty() && report.volumes.last() == report.expected.last();
                is_recorded || !has_leaf
            });
            known.last = report.map(|report| wire::ChainReport { at_end: true, ..report });
        }
    }

    pub(super) async fn report_last_chains(&self, run: &wire::HostRun) -> Result<(), Refusal> {
        for disk in &run.disks {
            let last = self.known_chains().get(&key(run, disk)).and_then(|known| known.last.clone());
            let Some(report) = last else { continue };
            // A cluster that cannot record the chain must still end the run.
            if let Err(refusal) = self.ask(Request::Chain(report)).await
                && !refusal.is_any(&[Reason::Locked, Reason::FeatureLevel, Reason::BadMessage])
            {
                return Err(refusal);
            }
        }
        Ok(())
    }
}
