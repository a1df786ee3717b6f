//! The checks of the workload `vms`: disks and snapshots against the guests' writes, and the VMs at the end of a run.
//!
//! These checks and those in `hypervisor` require the following:
//!
//! - After each transaction, the chain that the catalog names has every acknowledged write.
//! - A snapshot has the writes that were acknowledged before it began, and none from after its end. A snapshot of a VM
//!   shows all disks at one instant.
//! - No disk has two writers, and no worker writes a file that QEMU has open. The stable path of each open file leads
//!   to that file.
//! - sdm stops a guest only on request, and does not resume a guest that an operator has suspended or whose host was
//!   fenced.
//! - After the faults, every transaction ends and no guest is paused or frozen. No run, attachment, link, block job or
//!   garbage is left over.

use super::extents;
use crate::history::Guarantee;
use crate::sim::clients::image;
use crate::sim::clients::operator::DOMAINS;
use crate::sim::clients::operator::POLL_INTERVAL;
use crate::sim::clients::replica_client;
use crate::sim::clients::restore::LostCluster;
use crate::sim::clients::vms::Definition;
use crate::sim::clients::vms::VMS;
use crate::sim::clients::vms::requests::Client;
use crate::sim::hypervisor::Libvirtd;
use crate::sim::shared::Shared;
use crate::verify::first_page;
use sdm_client::services::garbage;
use sdm_client::services::vms;
use sdm_host_io::hypervisor::VmState;
use sdm_proto::wire::v1;
use sdm_raft_store::StateView;
use sdm_state::live::txn_of_disk;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How long the workers may take to put guests, runs and links in order once the faults have ended.
const SETTLE_TIME: Duration = Duration::from_secs(90);

/// Compares the first layers of a disk with the writes that were acknowledged before a time, and returns when their
/// newest write was issued. It reads only the files, and so sees what a kill of QEMU would leave now.
async fn compare(shared: &Shared, disk: &v1::Disk, layers: usize, before: Duration) -> Result<Duration, String> {
    compare_in(shared, shared.applied.newest(), disk, layers, before).await
}

async fn compare_in(
    shared: &Shared,
    view: Option<Arc<StateView>>,
    disk: &v1::Disk,
    layers: usize,
    before: Duration,
) -> Result<Duration, String> {
    let (files, chain) = extents::files_of(shared, view.as_ref().map(|view| &view.state), disk).await?;
    let seen = image::read_chain(&files, chain.get(..layers).ok_or("its chain is too short")?).await?;
    shared.history.record().counts.compared += 1;
    shared.hypervisors.writes().compare(disk.id.parse().map_err(|_| "its id is invalid")?, &seen, before)
}

pub fn layers_of(disk: &v1::Disk, snapshot: &str) -> Option<usize> {
    disk.snapshots.iter().find(|found| found.name == snapshot).map(|found| found.layers as usize)
}

/// The disk, once no transaction changes its chain. The cluster itself begins the merge that an aborted move has left,
/// and QEMU changes a header before that merge commits.
async fn idle_disk(client: &mut Client, name: &str) -> Option<v1::Disk> {
    loop {
        let disk = client.disk(name).await?;
        let (id, view) = (disk.id.parse().ok()?, client.shared.applied.newest()?);
        let is_current = view.state.disks.get(&id).is_none_or(|row| row.volumes.len() == disk.volumes.len());
        if is_current && txn_of_disk(&view.state, id).is_none() {
            return Some(disk);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Checks the chain that the catalog names, and each snapshot.
pub async fn compare_disk(client: &mut Client, name: &str) {
    let Some(disk) = idle_disk(client, name).await else { return };
    let shared = &client.shared;
    shared.coverage().count("contents-compared");
    if let Err(why) = compare(shared, &disk, disk.volumes.len(), Duration::MAX).await {
        shared.violated(Guarantee::Kept, format!("disk {name}: {why}"));
    }
    let snapshots = shared.hypervisors.writes().snapshots.clone();
    for ((_, snapshot), taken) in snapshots.iter().filter(|((of, _), _)| of == name) {
        shared.coverage().count("snapshots-compared");
        let why = match layers_of(&disk, snapshot) {
            None => "it is missing".to_owned(),
            Some(layers) => match compare(shared, &disk, layers, taken.start).await {
                Ok(newest) if newest <= taken.end => continue,
                Ok(newest) => format!("it has a write from {newest:?}"),
                Err(why) => why,
            },
        };
        shared.violated(Guarantee::Kept, format!("snapshot {snapshot} of disk {name}, taken in {taken:?}: {why}"));
    }
}

/// Syncs a replica of a VM's disks, and checks that every kept point has the writes of its time.
pub async fn compare_points(client: &mut Client, vm: &Definition) {
    let Some(first) = client.disk(vm.disks[0]).await else { return };
    let (shared, began) = (client.shared.clone(), client.shared.now());
    let to = DOMAINS.iter().find(|(domain, _)| *domain != first.domain).map_or("", |(domain, _)| domain);
    let name = &replica_client::replica_names(vm.disks[0])[rand::random_range(0..2)];
    let Some((id, replica)) = replica_client::sync(client, name, vm.disks, to).await else { return };
    shared.hypervisors.writes().syncs.insert(id, began..shared.now());
    for (point, copy) in replica.points.iter().flat_map(|point| replica.disks.iter().map(move |copy| (point, copy))) {
        let Some(disk) = client.disk(&copy.disk).await else { return };
        let taken = shared.hypervisors.writes().syncs.get(&point.sync_id).cloned().unwrap_or_default();
        let layers = layers_of(&disk, &point.name).unwrap_or(usize::MAX);
        shared.coverage().count("points-compared");
        match compare(&shared, &v1::Disk { id: copy.source_id.clone(), ..disk }, layers, taken.start).await {
            Ok(newest) if newest <= taken.end => {}
            found => {
                shared.violated(Guarantee::Kept, format!("{point:?} of {}, taken in {taken:?}: {found:?}", copy.disk))
            }
        }
    }
}

/// Records a snapshot of all disks at one instant: each must have what was acknowledged before the newest write in any.
pub async fn record_vm_snapshot(client: &mut Client, vm: &Definition, snapshot: &str, began: Duration) {
    let (shared, mut disks) = (client.shared.clone(), vm.disks.to_vec());
    let mut taken = began..shared.now();
    for name in vm.all_disks() {
        let Some(disk) = client.disk(name).await else { return };
        let Some(layers) = layers_of(&disk, snapshot) else { continue };
        disks.push(name);
        // `compare_disk` reports an error.
        taken.start = taken.start.max(compare(&shared, &disk, layers, began).await.unwrap_or_default());
    }
    let recorded = disks.into_iter().map(|disk| ((disk.to_owned(), snapshot.to_owned()), taken.clone()));
    shared.hypervisors.writes().snapshots.extend(recorded);
}

/// Why the guests, the runs and the hosts' directories are not in order.
async fn disorder(client: &mut Client) -> Option<String> {
    let list = |link| {
        let request = v1::ListVmsRequest { page: first_page(), ..Default::default() };
        async move { vms(link).list_vms(request).await }
    };
    let listed = client.ask(list).await.unwrap_or_default().items;
    let mut processes = BTreeSet::new();
    for host in Libvirtd::all(&client.shared) {
        for vm in host.vms() {
            match host.process(vm) {
                Some(found) if found.state == VmState::Running && !found.is_frozen => {
                    processes.insert((vm.to_string(), host.name.clone(), "running".to_owned(), found.vm.disks.len()));
                }
                found => return Some(format!("a guest on {} is paused or frozen: {found:?}", host.name)),
            }
        }
        if let Some(what) = host.leftover() {
            return Some(format!("{} is left with {what}", host.name));
        }
    }
    let runs: BTreeSet<_> = listed.into_iter().map(|vm| (vm.id, vm.worker, vm.state, vm.disks.len())).collect();
    (runs != processes).then(|| format!("the runs are {runs:?}, but the processes are {processes:?}"))
}

async fn await_order(client: &mut Client) {
    let begun = Instant::now();
    while let Some(why) = disorder(client).await {
        if begun.elapsed() >= SETTLE_TIME {
            return client.shared.violated(Guarantee::Serves, format!("after the faults ended, {why}"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn stop_all(client: &mut Client) {
    await_order(client).await;
    for vm in &VMS {
        if vm.find(&client.shared).is_some() && !client.stop(vm.id, rand::random()).await {
            client.shared.violated(Guarantee::Serves, format!("VM {} cannot be stopped", vm.name));
        }
    }
    await_order(client).await;
}

/// Checks that a restored cluster has found the guests that ran through the restore, stops them, and checks their disks.
pub async fn finish_restored(client: &mut Client, lost: &LostCluster) {
    let shared = client.shared.clone();
    let running = VMS.iter().filter(|vm| vm.find(&shared).is_some()).count();
    shared.coverage().add("guests-ran-through-restore", running as u64);
    stop_all(client).await;
    for name in VMS.iter().flat_map(Definition::all_disks) {
        let Some(disk) = client.disk(name).await else { continue };
        let is_legal = disk.volumes.iter().all(|volume| volume.legal);
        shared.coverage().add("guest-disks-legal-after-restore", is_legal.into());
        // An illegal disk waits for an operator, so its data must be where the old cluster had it.
        let found = if is_legal { Some(&disk) } else { lost.disks.iter().find(|old| old.id == disk.id) };
        let view = if is_legal { shared.applied.newest() } else { Some(lost.view.clone()) };
        let Some(found) = found else { continue };
        if let Err(why) = compare_in(&shared, view, found, found.volumes.len(), Duration::MAX).await {
            shared.violated(Guarantee::Kept, format!("disk {name} after the restore (legal: {is_legal}): {why}"));
        }
    }
}

/// Checks the running VMs, stops them, and checks their disks. It then releases the chains that lost without a living
/// QEMU, so that the final checks can require an empty storage.
pub async fn finish(client: &mut Client) {
    stop_all(client).await;
    for name in VMS.iter().flat_map(Definition::all_disks) {
        compare_disk(client, name).await;
        if let Some(disk) = client.disk(name).await.filter(|disk| !disk.attachments.is_empty()) {
            client.shared.violated(Guarantee::NoPhantom, format!("disk {name} is left with {:?}", disk.attachments));
        }
    }
    let list = |link| {
        let request = v1::ListGarbageRequest { page: first_page(), ..Default::default() };
        async move { garbage(link).list_garbage(request).await }
    };
    for held in client.ask(list).await.unwrap_or_default().items.iter().filter(|row| row.state == "held") {
        let unhold = |link, header| {
            let request = v1::UnholdGarbageRequest { header, id: held.id.clone() };
            async move { garbage(link).unhold_garbage(request).await }
        };
        client.transact("unhold", &held.id, unhold).await;
    }
}
