//! Prepares the sanlock leases of a starting VM, and tells the cluster when QEMU holds them.
//!
//! Without `lock_manager = "sanlock"`, libvirt accepts `<lease>` devices and ignores them. Nothing would then stop the
//! guest of a dead host, so only the sanlock daemon's answer makes a run count as leased.

use super::VmHost;
use super::links::View;
use crate::assignment::refusal_by_storage;
use crate::process::OrderEnd;
use sdm_host_io::hypervisor::VmState;
use sdm_host_io::lease::Membership;
use sdm_host_io::order::InitLeases;
use sdm_host_io::order::LeaseFiles;
use sdm_host_io::order::Order;
use sdm_host_io::order::Outcome;
use sdm_proto::limits::VM_LEASES_MAX;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::internal::v1 as wire;
use sdm_proto::wire::internal::v1::run_request::Request;
use std::collections::BTreeSet;
use std::sync::Arc;
use uuid::Uuid;

/// How often the daemon is asked while a run's leases are unconfirmed.
const CONFIRM_INTERVAL_MS: u64 = 500;

/// The domain and the leaf of each disk that has a lease device.
fn leased_leaves(run: &wire::HostRun) -> impl Iterator<Item = (&wire::RunDisk, Uuid, Uuid)> {
    let leased = run.disks.iter().filter(|disk| disk.leased);
    leased.filter_map(|disk| Some((disk, disk.domain_id.parse().ok()?, disk.chain.last()?.volume_id.parse().ok()?)))
}

fn is_unconfirmed(run: &wire::HostRun) -> bool {
    !run.leases_confirmed && run.disks.iter().any(|disk| disk.leased)
}

/// Runs until it is dropped.
pub(super) async fn confirm(host: Arc<VmHost>) {
    let mut views = host.view.clone();
    let mut warned = BTreeSet::new();
    let has_work = |view: &View| view.offline_since_ms.is_none() && view.set.runs.iter().any(is_unconfirmed);
    while views.wait_for(has_work).await.is_ok() {
        host.clock.sleep_until(host.clock.now_ms() + CONFIRM_INTERVAL_MS).await;
        let set = Arc::clone(&views.borrow().set);
        warned.retain(|token| set.runs.iter().any(|run| run.token == *token));
        let held = host.sanlock.held_volumes().await.unwrap_or_default();
        for run in set.runs.iter().filter(|run| is_unconfirmed(run)) {
            // libvirt acquires all of a VM's leases or none.
            if leased_leaves(run).any(|(_, _, leaf)| held.contains(&leaf)) {
                // The next round repeats a request that failed.
                let _ = host.ask(Request::ConfirmLeases(run.token.clone())).await;
            } else if !warned.contains(&run.token) && host.runs_without_leases(run).await {
                warned.insert(run.token.clone());
                tracing::warn!(
                    vm = run.vm_name,
                    hint = "set lock_manager = \"sanlock\" in /etc/libvirt/qemu.conf, restart libvirtd, and start the VM again",
                    "libvirt ignores the VM's sanlock leases, so sanlock cannot fence it"
                );
            }
        }
    }
}

impl VmHost {
    /// A guest that is starting or paused holds no leases, so the state must be read first.
    async fn runs_without_leases(&self, run: &wire::HostRun) -> bool {
        let Ok(vm) = run.vm_id.parse() else { return false };
        // libvirt does not answer about a VM whose hook runs.
        let state = self.until(self.clock.now_ms() + CONFIRM_INTERVAL_MS, self.hypervisor.state(vm)).await;
        if state != Some(Ok(VmState::Running)) {
            return false;
        }
        let held = self.sanlock.held_volumes().await.unwrap_or_default();
        !leased_leaves(run).any(|(_, _, leaf)| held.contains(&leaf))
    }

    /// Creates the lease files of volumes that are older than their lockspace, and waits until the host has joined it.
    /// libvirt would otherwise fail with "No such file or directory" or "No space left on device".
    pub(super) async fn prepare_leases(&self, view: &View, vm: Uuid, deadline_ms: u64) -> Result<(), Refusal> {
        let Some(run) = view.run_of(vm) else { return Ok(()) };
        if leased_leaves(run).count() > VM_LEASES_MAX {
            let message = format!("VM {} has more than {VM_LEASES_MAX} sanlock leases", run.vm_name);
            return Err(Refusal::new(Class::Invalid, Reason::BadVmDefinition, message)
                .hint("remove <lease> elements, or use `sdm vm start`, which adds no more than libvirt can hold"));
        }
        for (disk, domain, volume) in leased_leaves(run) {
            let link =
                view.set.links.iter().find(|link| (&link.domain_id, &link.disk_id) == (&disk.domain_id, &disk.disk_id));
            let placement = link.and_then(|link| link.placement_id.parse().ok());
            let (Some(placement), Some((root, process))) = (placement, view.domains.get(&domain)) else {
                // On a LUN, each volume is created with its lease.
                self.await_lockspace(run, domain, deadline_ms).await?;
                continue;
            };
            let files = LeaseFiles::Volume { placement, volume };
            let attempt = run.token.clone();
            let _slot = process.slot().await;
            let order = Order::InitLeases(InitLeases { domain: root.clone(), files, attempt });
            // After any other failure libvirt finds out whether the file is usable.
            if let Ok(mut running) = process.run(order).await
                && let OrderEnd::Outcome(Outcome::Refused(refusal)) = running.ended().await
            {
                return Err(refusal_by_storage(refusal));
            }
            self.await_lockspace(run, domain, deadline_ms).await?;
        }
        Ok(())
    }

    /// Without a daemon it succeeds, because libvirt then either reports that or uses no leases.
    async fn await_lockspace(&self, run: &wire::HostRun, domain: Uuid, deadline_ms: u64) -> Result<(), Refusal> {
        while let Ok(Membership::Absent | Membership::Changing) = self.sanlock.membership(domain).await {
            if self.clock.now_ms() + 2 * CONFIRM_INTERVAL_MS >= deadline_ms {
                let message = format!(
                    "VM {} needs a sanlock lease, but this host has not joined the lockspace of domain {domain}",
                    run.vm_name
                );
                return Err(Refusal::new(Class::Unavailable, Reason::SanlockUnavailable, message)
                    .hint(format!("start the VM again when `sdm domain show {domain}` lists this host as joined")));
            }
            self.clock.sleep_until(self.clock.now_ms() + CONFIRM_INTERVAL_MS).await;
        }
        Ok(())
    }
}
