//! Changes the disks of one VM, whether or not it runs, and checks their contents after each round.

use super::Definition;
use super::disk_bytes;
use super::pause;
use super::requests::Client;
use crate::sim::clients::disk_op::DISK_BYTES;
use crate::sim::clients::disk_op::GROWTH_BYTES;
use crate::sim::clients::disk_op::Op;
use crate::sim::clients::job_control;
use crate::sim::clients::operator::DOMAINS;
use crate::sim::clients::replica_client;
use crate::sim::invariants::vm_checks;
use futures_util::future::join_all;
use sdm_client::services::transactions;
use sdm_client::services::vms;
use sdm_proto::wire::v1;

/// Limits that keep the checks quick.
const LAYERS_MAX: usize = 4;
const GROWTH_BYTES_MAX: u64 = DISK_BYTES;

/// One transaction in this many is aborted, and one more is paused or limited.
const DISTURB_ONE_OF: u32 = 8;

#[derive(Clone)]
pub struct Operations {
    pub client: Client,
    pub vm: &'static Definition,
}

fn snapshot_name() -> String {
    format!("s{}", rand::random::<u32>())
}

fn choose(disk: &v1::Disk, bytes_max: u64) -> Op {
    let (name, frozen) = (disk.name.clone(), &disk.volumes[..disk.volumes.len().saturating_sub(1)]);
    match (rand::random_range(0..12), frozen.get(rand::random_range(0..frozen.len().max(1)))) {
        (0, _) if disk.virtual_size < bytes_max => Op::Grow { disk: name, bytes: GROWTH_BYTES },
        (0..3, _) => {
            let to = DOMAINS.iter().find(|(domain, _)| *domain != disk.domain).map_or("", |(domain, _)| domain);
            Op::Move { disk: name, to: to.to_owned(), keep_sharing: rand::random() }
        }
        (choice, Some(layer)) if choice < 8 || disk.volumes.len() >= LAYERS_MAX => {
            // An aborted commit leaves a layer without a name.
            let layer = if layer.snapshot.is_empty() { &layer.id } else { &layer.snapshot };
            // Beneath the leaf, `in_place` asks for a pull.
            Op::DeleteSnapshot { disk: name, name: layer.clone(), in_place: rand::random_ratio(1, 3) }
        }
        _ => Op::Snapshot { disk: name, name: snapshot_name() },
    }
}

impl Operations {
    pub async fn run(mut self) {
        let shared = self.client.shared.clone();
        while shared.works() {
            pause(100..1_500).await;
            // Operations without a guest mostly delay its restart.
            if self.vm.find(&shared).is_none() && !rand::random_ratio(1, 8) {
                continue;
            }
            let mut disks = self.vm.all_disks();
            match (rand::random_range(0..12), self.vm.spare) {
                (0, _) => self.snapshot_vm().await,
                (9, _) => self.move_vm().await,
                // The block domain has no extents to spare.
                (10.., _) if !shared.plan.has_luns() => self.sync_repeatedly().await,
                (1..5, Some(spare)) => self.plug_or_unplug(spare).await,
                (1, None) if self.vm.id == super::RESUMED_VM => self.resume().await,
                (2, None) if self.vm.id == super::RESUMED_VM => self.reboot().await,
                (choice, _) => {
                    if choice % 2 == 0 {
                        disks = vec![disks[rand::random_range(0..disks.len())]];
                    }
                    join_all(disks.iter().map(|disk| self.clone().change(disk))).await;
                }
            }
            for disk in disks {
                vm_checks::compare_disk(&mut self.client, disk).await;
            }
        }
        replica_client::delete_sharing(&mut self.client, self.vm.disks[0]).await;
    }

    /// Follows a transaction, and sometimes aborts, pauses or limits it. Returns whether it has committed.
    pub(super) async fn finish(&mut self, what: &str, id: Option<String>) -> bool {
        let Some(id) = id else { return false };
        let (choice, shared) = (rand::random_range(0..DISTURB_ONE_OF), self.client.shared.clone());
        if choice < 2 {
            pause(0..900).await;
        }
        if choice == 0 {
            let abort = |link| {
                shared.lun_writers().aborted_merges.count_abort_request(&id);
                let reason = "aborted by the simulation".to_owned();
                let request = v1::AbortTransactionRequest { id: id.clone(), reason, dry_run: false };
                async move { transactions(link).abort_transaction(request).await }
            };
            let is_accepted = self.client.ask(abort).await.is_ok();
            shared.coverage().add("aborts-asked-for", is_accepted.into());
        } else if choice == 1 {
            let mut random = rand::SeedableRng::seed_from_u64(rand::random());
            job_control::disturb(&mut self.client.members, &shared, &mut random, &id, &job_control::HIGH_RATES).await;
        }
        self.client.finish(what, &id).await
    }

    async fn change(mut self, name: &str) {
        let Some(disk) = self.client.disk(name).await else { return };
        let shared = self.client.shared.clone();
        if shared.plan.drains() && shared.plan.is_block(&disk.domain) && rand::random() {
            let op = Op::Move { disk: disk.name, to: disk.domain, keep_sharing: true };
            let id = self.client.submit("drain", name, |link, header| op.clone().ask(link, header)).await;
            self.finish("drain", id).await;
            return;
        }
        let op = choose(&disk, disk_bytes(&shared.plan) + GROWTH_BYTES_MAX);
        if let Op::DeleteSnapshot { name: snapshot, .. } = &op {
            shared.hypervisors.writes().snapshots.remove(&(name.to_owned(), snapshot.clone()));
        }
        let began = shared.now();
        let id = self.client.submit(op.as_str(), name, |link, header| op.clone().ask(link, header)).await;
        if let (true, Op::Snapshot { name: snapshot, .. }) = (self.finish(op.as_str(), id).await, &op) {
            shared.hypervisors.writes().snapshots.insert((name.to_owned(), snapshot.clone()), began..shared.now());
        }
    }

    /// Only a sync that finds its anchors directly below the leaves renews them by active commits.
    async fn sync_repeatedly(&mut self) {
        for _ in 0..rand::random_range(1..4) {
            vm_checks::compare_points(&mut self.client, self.vm).await;
            pause(100..800).await;
        }
    }

    async fn snapshot_vm(&mut self) {
        let (vm, name, no_freeze) = (self.vm.name, snapshot_name(), rand::random_ratio(1, 4));
        let snapshot = |link, header| {
            let (vm, name) = (vm.to_owned(), name.clone());
            let request = v1::SnapshotVmRequest { header, vm, name, no_freeze, ..Default::default() };
            async move { vms(link).snapshot_vm(request).await }
        };
        let began = self.client.shared.now();
        let id = self.client.submit("vm-snapshot", vm, snapshot).await;
        if self.finish("vm-snapshot", id).await {
            vm_checks::record_vm_snapshot(&mut self.client, self.vm, &name, began).await;
        }
    }

    async fn move_vm(&mut self) {
        let (vm, to) = (self.vm.name, DOMAINS[rand::random_range(0..DOMAINS.len())].0);
        let move_vm = async |link, header| {
            vms(link)
                .move_vm(v1::MoveVmRequest { header, vm: vm.to_owned(), to_domain: to.to_owned(), keep_sharing: true })
                .await
        };
        let id = self.client.submit("vm-move", vm, move_vm).await;
        self.finish("vm-move", id).await;
    }

    async fn resume(&mut self) {
        let vm = self.vm.name;
        let resume =
            |link, header| async move { vms(link).resume_vm(v1::ResumeVmRequest { header, vm: vm.to_owned() }).await };
        let id = self.client.submit("vm-resume", vm, resume).await;
        self.finish("vm-resume", id).await;
    }

    async fn reboot(&mut self) {
        let vm = self.vm.name;
        let reboot =
            |link, header| async move { vms(link).reboot_vm(v1::RebootVmRequest { header, vm: vm.to_owned() }).await };
        let id = self.client.submit("vm-reboot", vm, reboot).await;
        self.finish("vm-reboot", id).await;
    }

    /// Returns whether the cluster has detached the disk by itself, while the VM still runs.
    async fn eject(&mut self, disk: &str, id: &str) -> bool {
        let shared = self.client.shared.clone();
        if !self.vm.find(&shared).is_some_and(|(host, _)| host.eject(self.vm.id, id)) {
            return false;
        }
        shared.history.record().released.insert(format!("disk/{disk}"));
        for _ in 0..10 {
            pause(500..1_000).await;
            if self.client.disk(disk).await.is_some_and(|found| found.attachments.is_empty()) {
                return self.vm.find(&shared).is_some();
            }
        }
        false
    }

    async fn plug_or_unplug(&mut self, disk: &str) {
        let (vm, read_only) = (self.vm.name, rand::random_ratio(1, 3));
        let cdrom = read_only && rand::random();
        let Some(found) = self.client.disk(disk).await else { return };
        if found.attachments.is_empty() {
            let plug = |link, header| {
                let (vm, disk) = (vm.to_owned(), disk.to_owned());
                let request = v1::AttachVmDiskRequest { header, vm, disk, read_only, cdrom, ..Default::default() };
                async move { vms(link).attach_vm_disk(request).await }
            };
            let id = self.client.submit("plug", disk, plug).await;
            self.finish("plug", id).await;
        } else if rand::random_ratio(1, 3) && self.eject(disk, &found.id).await {
            self.client.shared.coverage().count("ejected-disk-detached");
        } else {
            let unplug = |link, header| {
                let request =
                    v1::DetachVmDiskRequest { header, vm: vm.to_owned(), disk: disk.to_owned(), persistent: false };
                async move { vms(link).detach_vm_disk(request).await }
            };
            let id = self.client.submit("unplug", disk, unplug).await;
            // After a failed request the guest may still release the disk, and the cluster then detaches it.
            if !self.finish("unplug", id).await {
                self.client.shared.history.record().released.insert(format!("disk/{disk}"));
            }
            while self.client.disk(disk).await.is_some_and(|found| !found.attachments.is_empty()) {
                pause(100..1_000).await;
                self.client.transact("unplug", disk, unplug).await;
            }
        }
    }
}
