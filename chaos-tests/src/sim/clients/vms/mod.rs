//! The workloads `vms` and `block-vms`: guests keep writing while their disks are changed and they move between hosts.
//!
//! There are two busy guests and an idle one. During some migrations of `block-vms`, a guest fills its thin disks while
//! the source or the target is cut off from the members. After a migration, the guest reads its disks again.
//!
//! - `manager`: starts, stops, migrates and restarts a VM, as a cluster manager would
//! - `operations`: snapshots, growth, merges, moves and hot-plugging
//! - `requests`: sends a request and follows its transaction
//! - `definitions`: defines, snapshots and reverts a stopped VM
//! - `lifecycle`, `tasks`, `backup_policy`: define, clone, move, back up, change and delete another one.

mod backup_policy;
mod definitions;
mod lifecycle;
mod manager;
mod operations;
pub(crate) mod requests;
mod tasks;

use self::manager::Manager;
use self::operations::Operations;
use self::requests::Client;
use super::disk_op::DISK_BYTES;
use super::expected_disks::ExpectedDisks;
use super::expected_disks::ExpectedState;
use super::operator::DOMAINS;
use crate::sim::clients::replica_client::replica_names;
use crate::sim::clients::replica_client::target_name;
use crate::sim::hosts::Ended;
use crate::sim::hosts::network::SimTransport;
use crate::sim::hypervisor;
use crate::sim::hypervisor::Libvirtd;
use crate::sim::hypervisor::Process;
use crate::sim::plan::Plan;
use crate::sim::shared::Phase;
use crate::sim::shared::Shared;
use crate::workload::Endpoints;
use sdm_client::services::disks;
use sdm_proto::wire::v1;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use uuid::Uuid;

/// A VM's definition, without what the catalog fills in.
#[derive(Debug)]
pub struct Definition {
    pub id: Uuid,
    pub name: &'static str,
    pub is_busy: bool,
    pub has_agent: bool,
    pub disks: &'static [&'static str],
    /// A disk that is only ever hot-plugged.
    pub spare: Option<&'static str>,
}

/// The only VM that a client asks sdm to resume. sdm must not end an operator's pause of another one.
pub const RESUMED_VM: Uuid = Uuid::from_u128(3);

pub static VMS: [Definition; 3] = [
    Definition {
        id: Uuid::from_u128(1),
        name: "db",
        is_busy: true,
        has_agent: true,
        disks: &["db-a", "db-b"],
        spare: None,
    },
    Definition {
        id: Uuid::from_u128(2),
        name: "web",
        is_busy: true,
        has_agent: false,
        disks: &["web-a"],
        spare: Some("web-b"),
    },
    Definition { id: RESUMED_VM, name: "idle", is_busy: false, has_agent: true, disks: &["idle-a"], spare: None },
];

impl Definition {
    pub fn all_disks(&self) -> Vec<&'static str> {
        self.disks.iter().copied().chain(self.spare).collect()
    }

    /// The host that has the guest, and its process.
    pub fn find(&self, shared: &Arc<Shared>) -> Option<(Libvirtd, Process)> {
        Libvirtd::all(shared).into_iter().find_map(|host| host.process(self.id).map(|process| (host, process)))
    }
}

async fn pause(ms: Range<u64>) {
    tokio::time::sleep(Duration::from_millis(rand::random_range(ms))).await;
}

/// The size of a new disk. A thin one must outgrow the extents that it gets at a start.
fn disk_bytes(plan: &Plan) -> u64 {
    if plan.has_luns() { 4 * DISK_BYTES } else { DISK_BYTES }
}

/// Creates the disks of all VMs, in random formats and domains.
pub async fn create_disks(client: &mut Client, expected_disks: &ExpectedDisks) {
    let stopped = (!client.shared.plan.has_luns()).then_some(&definitions::STOPPED_VM);
    for name in VMS.iter().chain(stopped).flat_map(Definition::all_disks) {
        let request = v1::CreateDiskRequest {
            name: name.to_owned(),
            domain: DOMAINS[rand::random_range(0..DOMAINS.len())].0.to_owned(),
            size: disk_bytes(&client.shared.plan),
            format: if rand::random() { v1::DiskFormat::Raw } else { v1::DiskFormat::Qcow2 }.into(),
            ..Default::default()
        };
        let create = |link, header| {
            let request = v1::CreateDiskRequest { header, ..request.clone() };
            async move { disks(link).create_disk(request).await }
        };
        // The simulated NFS server can fail an attempt before the faults begin.
        while !client.transact("create", name, create).await {}
        // `guest_writes` checks the contents.
        expected_disks.disks().insert(name.to_owned(), ExpectedState::Anything);
    }
    expected_disks.disks().extend(lifecycle::DISKS.map(|name| (name.to_owned(), ExpectedState::Anything)));
    expected_disks.disks().extend(tasks::clone_disks().map(|name| (name, ExpectedState::Anything)));
    for vm in &VMS {
        for replica in replica_names(vm.disks[0]) {
            let targets = vm.disks.iter().map(|disk| target_name(&replica, disk));
            expected_disks.disks().extend(targets.map(|name| (name, ExpectedState::Anything)));
        }
    }
}

/// Starts the VMs once more, and lets their guests write.
pub async fn start_all(client: Client) {
    for vm in &VMS {
        Manager::new(client.clone(), vm).restart().await;
    }
    pause(500..2_000).await;
}

/// Runs the hypervisors and the clients of all VMs.
pub async fn host(name: String, shared: Arc<Shared>) -> Ended {
    shared.wait_for(Phase::Working).await;
    tokio::task::spawn_local(hypervisor::run(shared.clone()));
    let transport = SimTransport::of(&name, &shared.cuts);
    let mut tasks = tokio::task::JoinSet::new();
    for (number, vm) in VMS.iter().enumerate() {
        let client = Client::new(&shared, Endpoints::over(&transport, &shared.plan.addresses(), number)?);
        tokio::task::spawn_local(manager::resume_by_hand(shared.clone(), vm));
        tasks.spawn_local(Manager::new(client.clone(), vm).run());
        tasks.spawn_local(Operations { client, vm }.run());
    }
    // The block domain has no extents to spare.
    if !shared.plan.has_luns() {
        let client = Client::new(&shared, Endpoints::over(&transport, &shared.plan.addresses(), 0)?);
        tasks.spawn_local(definitions::run(client.clone()));
        tasks.spawn_local(lifecycle::run(Operations { client, vm: &definitions::STOPPED_VM }));
    }
    while tasks.join_next().await.is_some() {}
    shared.finished.send_modify(|finished| *finished += 1);
    shared.wait_for(Phase::Over).await;
    Ok(())
}
