//! Reports the QEMU that runs each VM, with its known faults, and removes the notes of block jobs that have no run.

use super::VmHost;
use sdm_host_io::hypervisor::QemuBuild;
use sdm_host_io::runs::NoteKind;
use sdm_proto::wire::internal::v1 as wire;
use sdm_proto::wire::internal::v1::run_request::Request;
use std::collections::BTreeSet;
use std::sync::Arc;
use uuid::Uuid;

/// A round makes no call unless a run has begun or changed its disks.
const INTERVAL_MS: u64 = 1_000;

/// What a report depends on.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Subject {
    token: String,
    disks: Vec<String>,
    is_level_11: bool,
}

impl Subject {
    fn of(run: &wire::HostRun) -> Self {
        let disks = run.disks.iter().map(|disk| disk.disk_id.clone()).collect();
        Self { token: run.token.clone(), disks, is_level_11: run.is_level_11 }
    }
}

/// Runs until it is dropped.
pub(super) async fn report(host: Arc<VmHost>) {
    let mut reported = BTreeSet::new();
    loop {
        host.clock.sleep_until(host.clock.now_ms() + INTERVAL_MS).await;
        let view = host.view.borrow().clone();
        if view.offline_since_ms.is_some() {
            continue;
        }
        let mut current = BTreeSet::new();
        for run in &view.set.runs {
            let subject = Subject::of(run);
            if reported.contains(&subject) || report_one(&host, run).await.is_some() {
                current.insert(subject);
            }
        }
        if current != reported {
            remove_old_notes(&host);
        }
        reported = current;
    }
}

/// `None` if the next round must try again.
async fn report_one(host: &VmHost, run: &wire::HostRun) -> Option<()> {
    let vm: Uuid = run.vm_id.parse().ok()?;
    let is_starting = host.starting.lock().is_ok_and(|starting| starting.contains(&vm));
    if is_starting || run.migrating {
        return None;
    }
    let qemu = host.hypervisor.qemu(vm).await.ok()?;
    let disks = host.hypervisor.describe(vm).await.ok()?.disks;
    // The run gets a plugged disk before the VM does.
    if disks.len() < run.disks.len() {
        return None;
    }
    let qemu = qemu.for_disks(&disks);
    if run.is_level_11 {
        host.ask(Request::Qemu(to_wire(run, &qemu))).await.ok()?;
    }
    for fault in &qemu.faults {
        tracing::warn!(vm = run.vm_name, hint = qemu.hint(*fault), "{}", qemu.warning(*fault));
    }
    Some(())
}

fn to_wire(run: &wire::HostRun, qemu: &QemuBuild) -> wire::QemuReport {
    wire::QemuReport {
        token: run.token.clone(),
        release: qemu.release.map(|release| release.to_string()).unwrap_or_default(),
        package: qemu.package.clone(),
        faults: qemu.faults.iter().map(|fault| fault.name().to_owned()).collect(),
    }
}

/// Such a note names its transaction's placement, so an old one is harmless and only takes space.
fn remove_old_notes(host: &VmHost) {
    let view = host.view.borrow().clone();
    if view.offline_since_ms.is_some() {
        return;
    }
    let mut in_use = BTreeSet::new();
    for run in &view.set.runs {
        in_use.insert(run.vm_id.as_str());
        in_use.extend(run.disks.iter().map(|disk| disk.disk_id.as_str()));
    }
    for kind in [NoteKind::Scan, NoteKind::Switched] {
        for id in host.run_dir.noted_vms(kind).unwrap_or_default() {
            if !in_use.contains(id.to_string().as_str()) {
                let _ = host.run_dir.remove_note(kind, id);
            }
        }
    }
}
