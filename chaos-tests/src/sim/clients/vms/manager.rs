//! Keeps a VM running, as a cluster manager would. It also makes the mistakes that the hook must refuse.

use super::Definition;
use super::pause;
use super::requests::Client;
use crate::history::Guarantee;
use crate::sim::hypervisor::Guest;
use crate::sim::hypervisor::Libvirtd;
use crate::sim::shared::Shared;
use sdm_client::services::vms;
use sdm_client::services::workers;
use sdm_host_io::hypervisor::Call;
use sdm_host_io::hypervisor::StableVolume;
use sdm_host_io::hypervisor::Vm;
use sdm_host_io::hypervisor::VmDisk;
use sdm_proto::reason::Reason;
use sdm_proto::wire::v1;
use std::sync::Arc;
use uuid::Uuid;

pub struct Manager {
    client: Client,
    shared: Arc<Shared>,
    vm: &'static Definition,
    /// The definition of the last start, as a persistent domain would keep it.
    kept: Option<Vm>,
    /// Whether the VM's last host was confirmed down.
    has_confirmed: bool,
}

/// Resumes a guest that the operator has suspended, or that a full storage has paused.
pub async fn resume_by_hand(shared: Arc<Shared>, vm: &'static Definition) {
    loop {
        pause(200..2_000).await;
        if let Some((host, _)) = vm.find(&shared).filter(|(_, process)| process.awaits_operator) {
            // The next round tries again.
            let _ = host.call_by_hand(vm.id, Call::Resume).await;
        }
    }
}

fn chain_of(disk: &v1::VmDisk) -> Option<Vec<StableVolume>> {
    let (domain, id) = (disk.domain_id.parse().ok()?, disk.disk_id.parse().ok()?);
    let volume = |layer: &v1::VmDiskLayer| {
        Some(StableVolume {
            block: disk.block,
            domain,
            disk: id,
            volume: layer.volume_id.parse().ok()?,
            qcow2: layer.format == "qcow2",
        })
    };
    disk.chain.iter().map(volume).collect()
}

impl Manager {
    pub fn new(client: Client, vm: &'static Definition) -> Self {
        Self { shared: client.shared.clone(), client, vm, kept: None, has_confirmed: false }
    }

    pub async fn run(mut self) {
        while self.shared.works() {
            match self.vm.find(&self.shared) {
                Some((host, process)) => self.disturb(host, process.vm).await,
                None => self.restart().await,
            }
            pause(if self.vm.find(&self.shared).is_some() { 500..2_500 } else { 200..600 }).await;
        }
    }

    fn other_host(&self, than: &str) -> Libvirtd {
        let mut hosts = Libvirtd::all(&self.shared);
        hosts.retain(|host| host.name != than);
        hosts.swap_remove(rand::random_range(0..hosts.len()))
    }

    /// Counts a coverage point if the hook has refused for this reason.
    fn count_refusal(&self, outcome: &Result<(), String>, reason: Reason, what: &str) {
        let is_refused = outcome.as_ref().is_err_and(|why| why.starts_with(&reason.to_string()));
        self.shared.coverage().add(what, is_refused.into());
    }

    /// A wrong start that succeeds shows as a second writer, unless the first has just ended.
    async fn disturb(&mut self, host: Libvirtd, running: Vm) {
        let (id, other, guest) = (self.vm.id, self.other_host(&host.name), Guest::new(self.vm.is_busy));
        match rand::random_range(0..24) {
            0..2 => {
                let outcome = other.start(running, guest).await;
                self.count_refusal(&outcome, Reason::VmRunning, "double-start-refused");
            }
            2..4 => {
                let twin =
                    Vm { id: Uuid::from_bytes(rand::random()), name: format!("{}-twin", running.name), ..running };
                let outcome = host.start(twin.clone(), guest).await;
                self.count_refusal(&outcome, Reason::VmRunning, "start-beside-a-guest-refused");
                host.kill_qemu(twin.id);
            }
            4..10 => {
                let outcome = host.migrate(id, &other).await;
                self.shared.coverage().add("did-migrate", outcome.is_ok().into());
            }
            10 => {
                let has_stopped = self.client.stop(id, rand::random()).await;
                if has_stopped && self.vm.find(&self.shared).is_some() {
                    self.shared.violated(Guarantee::NoPhantom, format!("VM {} runs after its stop", self.vm.name));
                }
            }
            11 => {
                let outcome = host.call_by_hand(id, Call::Suspend).await;
                self.shared.coverage().add("paused-by-hand", outcome.is_ok().into());
            }
            _ => {}
        }
    }

    /// Fills in the definition from the catalog, like `sdm vm start`.
    async fn define(&mut self) -> Option<Vm> {
        let Definition { id, name, has_agent, disks, .. } = *self.vm;
        let call = |link| {
            let request = v1::GetVmDisksRequest {
                disks: disks.iter().map(|name| (*name).to_owned()).collect(),
                ..Default::default()
            };
            async move { vms(link).get_vm_disks(request).await }
        };
        let (disks, other_devices, leases) = (Vec::new(), Vec::new(), Vec::new());
        let mut vm = Vm {
            id,
            name: name.to_owned(),
            disks,
            other_devices,
            foreign_devices: Vec::new(),
            layout: Default::default(),
            leases,
            has_agent,
            cdroms: [("sda".to_owned(), false)].into(),
        };
        for (letter, disk) in ('a'..).zip(self.client.ask(call).await.ok()?.disks) {
            let (chain, device, bus) = (chain_of(&disk)?, format!("vd{letter}"), "virtio".to_owned());
            vm.leases.extend(chain.last().filter(|_| disk.sanlock).map(|leaf| StableVolume {
                qcow2: false,
                block: false,
                ..*leaf
            }));
            vm.disks.push(VmDisk {
                device,
                bus,
                read_only: false,
                discards: false,
                chain,
                has_foreign_layer: false,
                overlays: Vec::new(),
                mirror: None,
            });
        }
        Some(vm)
    }

    /// Starts the VM on any host, without asking whether its last host has been fenced.
    pub async fn restart(&mut self) {
        let Some(current) = self.define().await else { return };
        let definition = self.kept.clone().filter(|_| rand::random_ratio(1, 4)).unwrap_or(current);
        let outcome = self.other_host("").start(definition.clone(), Guest::new(self.vm.is_busy)).await;
        self.count_refusal(&outcome, Reason::StaleDefinition, "stale-start-refused");
        if outcome.is_err() {
            return self.confirm_down().await;
        }
        self.require_current(&definition);
        self.shared.coverage().count("did-start");
        self.kept = Some(definition);
        let has_confirmed = std::mem::take(&mut self.has_confirmed);
        if Libvirtd::all(&self.shared).iter().any(|host| host.has_lost_power_under(self.vm.id)) {
            self.shared.coverage().count(if has_confirmed {
                "restarted-after-confirm-down"
            } else {
                "restarted-after-sanlock"
            });
        }
    }

    /// A guest that has just started must write the catalog's leaves.
    fn require_current(&self, definition: &Vm) {
        let Some(view) = self.shared.applied.newest() else { return };
        for leaf in definition.disks.iter().filter_map(|disk| disk.chain.last()) {
            let row = view.state.disks.values().find(|row| row.id.to_string() == leaf.disk.to_string());
            let known = row.and_then(|row| {
                let domain = view.state.placements.get(&row.placement)?.domain;
                Some((domain.to_string(), row.volumes.last()?.to_string()))
            });
            if known != Some((leaf.domain.to_string(), leaf.volume.to_string())) {
                let what = format!("VM {} started on {leaf:?}, but the catalog has {known:?}", self.vm.name);
                self.shared.violated(Guarantee::Kept, what);
            }
        }
    }

    /// Confirms that the VM's lost host is down, if it has no power and sanlock will not fence it.
    async fn confirm_down(&mut self) {
        let mut hosts = Libvirtd::all(&self.shared).into_iter();
        let Some(host) = hosts.find(|host| host.has_lost_power_under(self.vm.id)) else { return };
        if self.shared.plan.sanlock && self.shared.plan.has_watchdog(&host.name) {
            return;
        }
        let call = |link| {
            let request = v1::GetWorkerRequest { worker: host.name.clone() };
            async move { workers(link).get_worker(request).await }
        };
        let lost = self.client.ask(call).await.ok().and_then(|found| found.worker);
        let Some(lost) = lost.filter(|lost| lost.state == "lost" && host.has_lost_power_under(self.vm.id)) else {
            return;
        };
        let confirm = |link, header| {
            let (worker, session_id) = (host.name.clone(), lost.session_id.clone());
            let request = v1::ConfirmWorkerDownRequest { header, worker, session_id };
            async move { workers(link).confirm_worker_down(request).await }
        };
        self.client.transact("confirm-down", &host.name, confirm).await;
        // Another manager may have been first.
        self.has_confirmed = true;
    }
}
