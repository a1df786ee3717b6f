//! Runs the tasks for a whole stopped VM. A failed clone or creation must leave only complete VMs, and any other task that commits
//! must have changed all disks.

use super::lifecycle::DISKS;
use super::lifecycle::VM;
use super::operations::Operations;
use super::requests::Client;
use crate::history::Guarantee;
use crate::sim::clients::operator::DOMAINS;
use sdm_client::services::disks;
use sdm_client::services::vms;
use sdm_proto::wire::v1;

const CLONES: [&str; 2] = ["clone-1", "clone-2"];
const CREATED: &str = "created";
const SNAPSHOT: &str = "first";
const GROWTH_BYTES: u64 = 64 << 10;

fn disks_of(vm: &str) -> Vec<String> {
    let suffixes: &[&str] = if vm == CREATED { &["disk1", "seed"] } else { &["disk1", "disk2", "seed"] };
    suffixes.iter().map(|disk| format!("{vm}-{disk}")).collect()
}

pub fn clone_disks() -> impl Iterator<Item = String> {
    CLONES.into_iter().chain([CREATED]).flat_map(disks_of)
}

pub async fn run(operations: &mut Operations) {
    let vm = || VM.to_owned();
    let snapshot = async |link, header| {
        vms(link)
            .snapshot_vm(v1::SnapshotVmRequest { header, vm: vm(), name: SNAPSHOT.to_owned(), ..Default::default() })
            .await
    };
    operations.client.transact("stopped-snapshot", VM, snapshot).await;
    if rand::random_ratio(1, 3) {
        create(operations).await;
    } else {
        clone(operations).await;
    }

    let to = DOMAINS[rand::random_range(0..DOMAINS.len())].0;
    let move_vm = async |link, header| {
        vms(link).move_vm(v1::MoveVmRequest { header, vm: vm(), to_domain: to.to_owned(), keep_sharing: true }).await
    };
    let id = operations.client.submit("vm-move", VM, move_vm).await;
    if operations.finish("vm-move", id).await {
        require_of_all(&mut operations.client, "moved", |disk| disk.domain == to).await;
    }

    let delete = async |link, header| {
        vms(link)
            .delete_vm_snapshot(v1::DeleteVmSnapshotRequest { header, vm: vm(), snapshot: SNAPSHOT.to_owned() })
            .await
    };
    let id = operations.client.submit("vm-delete-snapshot", VM, delete).await;
    if operations.finish("vm-delete-snapshot", id).await {
        require_of_all(&mut operations.client, "merged", |disk| {
            disk.snapshots.iter().all(|kept| kept.name != SNAPSHOT)
        })
        .await;
    }
}

async fn require_of_all(client: &mut Client, what: &str, holds: impl Fn(&v1::Disk) -> bool) {
    for name in DISKS {
        if client.disk(name).await.is_some_and(|disk| !holds(&disk)) {
            client.shared.violated(Guarantee::Kept, format!("a task has committed, but disk {name} is not {what}"));
        }
    }
}

async fn clone(operations: &mut Operations) {
    let request = v1::CloneVmRequest {
        vm: VM.to_owned(),
        names: CLONES.map(str::to_owned).into(),
        snapshot: if rand::random() { SNAPSHOT } else { "" }.to_owned(),
        seed: Some(v1::CloudInitSeed::default()),
        ..Default::default()
    };
    let clone = async |link, header| vms(link).clone_vm(v1::CloneVmRequest { header, ..request.clone() }).await;
    let id = operations.client.submit("vm-clone", VM, clone).await;
    let has_committed = operations.finish("vm-clone", id).await;
    check_and_delete(&mut operations.client, &CLONES, has_committed).await;
}

/// The new disk grows after its copy, in a step of its own.
async fn create(operations: &mut Operations) {
    // The source does not exist if its domain was full.
    let get = async |link| disks(link).get_disk(v1::GetDiskRequest { disk: DISKS[0].to_owned() }).await;
    let Ok(v1::GetDiskResponse { disk: Some(source), .. }) = operations.client.ask(get).await else { return };
    let request = v1::CreateVmRequest {
        name: CREATED.to_owned(),
        disk_size: source.virtual_size + GROWTH_BYTES,
        image: Some(v1::VmImage { disk: source.id, ..Default::default() }),
        ..Default::default()
    };
    let create = async |link, header| vms(link).create_vm(v1::CreateVmRequest { header, ..request.clone() }).await;
    let id = operations.client.submit("vm-create", CREATED, create).await;
    let has_committed = operations.finish("vm-create", id).await;
    let client = &mut operations.client;
    if has_committed
        && let Some(disk) = client.disk(&disks_of(CREATED)[0]).await
        && disk.virtual_size < request.disk_size
    {
        client.shared.violated(Guarantee::Kept, "a creation has committed, but its disk has not grown".to_owned());
    }
    check_and_delete(client, &[CREATED], has_committed).await;
}

async fn check_and_delete(client: &mut Client, names: &[&'static str], has_committed: bool) {
    for &name in names {
        let parts = existing_parts(client, name).await;
        if parts.contains(&false) && (has_committed || parts.contains(&true)) {
            let message = format!("the new VM {name} (committed: {has_committed}) has these parts: {parts:?}");
            client.shared.violated(Guarantee::NoPhantom, message);
        }
        let delete = async |link, header| {
            vms(link).delete_vm(v1::DeleteVmRequest { header, vm: name.to_owned(), keep: Vec::new() }).await
        };
        if parts[0] {
            client.transact("vm-delete", name, delete).await;
        }
    }
}

/// Whether the VM's definition exists, and each of its disks.
async fn existing_parts(client: &mut Client, vm: &str) -> Vec<bool> {
    let request = || v1::GetVmDefinitionRequest { vm: vm.to_owned(), ..Default::default() };
    let mut parts = vec![client.ask(async |link| vms(link).get_vm_definition(request()).await).await.is_ok()];
    for disk in disks_of(vm) {
        let get = async |link| disks(link).get_disk(v1::GetDiskRequest { disk: disk.clone() }).await;
        parts.push(client.ask(get).await.is_ok());
    }
    parts
}
