//! The simulated clients. `host` runs a mix of them until the faults end.
//!
//! - `disk_client`, `disk_op`, `expected_disks`: disk operations and the expected catalog
//! - `domain_client`: enables and disables SANLock, detaches and attaches a domain, adds LUNs
//! - `drill`: kills as many members as the status tolerates, after a partial fault
//! - `lun_changes`, `lun_restore`: replace a domain's LUNs, and accept copies of them; restore them
//! - `job_control`: pauses and rate limits
//! - `machine`, `guest`, `image`, `overlay`: virtual machines that attach disks and write to them
//! - `lease_client`: locks under short leases
//! - `membership_client`: adds and removes members
//! - `operator`: sets up the cluster and runs the final checks
//! - `replica_client`: backs up disks, and checks every kept point
//! - `restore`: restores a backup after all members are lost
//! - `rollback`: works on a cluster whose hosts have returned to an earlier copy
//! - `transfers`: the streams of imports and exports
//! - `vms`: the workload of running VMs, which replaces the clients of `host`

pub(crate) mod disk_client;
pub(crate) mod disk_op;
pub(crate) mod domain_client;
pub(crate) mod drill;
pub(crate) mod expected_disks;
pub(crate) mod guest;
pub(crate) mod image;
pub(crate) mod job_control;
pub(crate) mod lease_client;
pub(crate) mod lun_changes;
mod lun_restore;
pub(crate) mod machine;
pub(crate) mod membership_client;
pub(crate) mod operator;
pub(crate) mod overlay;
pub(crate) mod replica_client;
pub(crate) mod restore;
mod rollback;
pub(crate) mod transfers;
pub(crate) mod vms;

use super::clients::disk_client::DiskClient;
use super::clients::expected_disks::ExpectedDisks;
use super::clients::expected_disks::ExpectedState;
use super::clients::lease_client::LeaseClient;
use super::clients::lease_client::Resources;
use super::clients::lease_client::lease_resources;
use super::hosts::Ended;
use super::hosts::network::SimTransport;
use super::shared::Phase;
use super::shared::Shared;
use crate::sim::clients::replica_client::ReplicaClient;
use crate::workload::ChooseDisk;
use crate::workload::Endpoints;
use crate::workload::LockClient;
use crate::workload::NoopClient;
use crate::workload::ReadClient;
use crate::workload::TxnClient;
use crate::workload::shared_resources;
use rand::RngExt;
use rand::SeedableRng;
use rand::rngs::StdRng;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;

/// Lock clients per host.
pub const LOCK_CLIENTS: usize = 2;

/// Disk clients per host.
const DISK_CLIENTS: usize = 2;

/// A run with block domains has this many instead, and no clients that only take locks.
const BLOCK_DISK_CLIENTS: usize = 5;

/// The longest pause between two operations, so that no client dominates a run.
const PAUSE_MS: u64 = 240;

enum Client {
    Lock(Box<LockClient>),
    Txn(Box<TxnClient>),
    Noop(Box<NoopClient>),
    Lease(Box<LeaseClient>),
    Disk(Box<DiskClient>),
    Replica(Box<ReplicaClient>),
    Read(Box<ReadClient>),
}

impl Client {
    async fn step(&mut self) {
        match self {
            Client::Lock(client) => client.step().await,
            Client::Txn(client) => client.step().await,
            Client::Noop(client) => client.step().await,
            Client::Lease(client) => client.step().await,
            Client::Disk(client) => client.step().await,
            Client::Replica(client) => client.step().await,
            Client::Read(client) => client.step().await,
        }
    }

    async fn finish(&mut self, members: Vec<Endpoints>) {
        match self {
            Client::Replica(client) => client.finish().await,
            Client::Read(client) => client.read_final_state(members).await,
            Client::Disk(client) => client.end_machines().await,
            _ => {}
        }
    }
}

/// The expectations that clients of the same kind share.
#[derive(Clone, Debug, Default)]
pub struct Expectations {
    pub expected_disks: Arc<ExpectedDisks>,
    pub resources: Arc<Resources>,
}

/// Runs the clients of one host. `number` starts at 0.
pub async fn host(name: String, number: usize, shared: Arc<Shared>, expectations: Expectations) -> Ended {
    if shared.plan.workload.has_vms() {
        return vms::host(name, shared).await;
    }
    shared.wait_for(Phase::Working).await;
    let transport = SimTransport::of(&name, &shared.cuts);
    let mut seeds = StdRng::seed_from_u64(shared.plan.seed.wrapping_mul(31).wrapping_add(number as u64));
    let addresses = shared.plan.addresses();
    let mut clients = Vec::new();
    for local in 0..LOCK_CLIENTS {
        let of_all = number * LOCK_CLIENTS + local;
        let endpoints = Endpoints::over(&transport, &addresses, of_all)?;
        let random = StdRng::seed_from_u64(seeds.random());
        clients.push(Client::Lock(Box::new(LockClient::new(of_all, endpoints, shared.history.clone(), random))));
    }
    let endpoints = Endpoints::over(&transport, &addresses, number)?;
    let random = StdRng::seed_from_u64(seeds.random());
    clients.push(Client::Txn(Box::new(TxnClient::new(100 + number, endpoints, shared.history.clone(), random))));
    let endpoints = Endpoints::over(&transport, &addresses, number)?;
    let random = StdRng::seed_from_u64(seeds.random());
    let resources = expectations.resources.clone();
    clients.push(Client::Lease(Box::new(LeaseClient::new(number, endpoints, shared.clone(), resources, random))));
    if shared.plan.workload.has_disk_clients() {
        let endpoints = Endpoints::over(&transport, &addresses, number)?;
        let random = StdRng::seed_from_u64(seeds.random());
        clients.push(Client::Noop(Box::new(NoopClient::new(200 + number, endpoints, shared.history.clone(), random))));
        if shared.plan.has_luns() {
            clients.clear();
        }
        for local in 0..if shared.plan.has_luns() { BLOCK_DISK_CLIENTS } else { DISK_CLIENTS } {
            let endpoints = Endpoints::over(&transport, &addresses, number + local)?;
            let random = StdRng::seed_from_u64(seeds.random());
            let name = format!("{name}.{local}");
            let client = DiskClient::new(name, endpoints, shared.clone(), expectations.expected_disks.clone(), random);
            clients.push(Client::Disk(Box::new(client)));
        }
        if number == 0 && !shared.plan.apart {
            let client = vms::requests::Client::new(&shared, Endpoints::over(&transport, &addresses, number)?);
            clients.push(Client::Replica(Box::new(ReplicaClient::new(client, &expectations.expected_disks))));
        }
    }
    let endpoints = Endpoints::over(&transport, &addresses, number)?;
    let random = StdRng::seed_from_u64(seeds.random());
    let (resources, disk) = (lease_resources().chain(shared_resources()).collect(), some_disk(&shared, &expectations));
    let client = ReadClient::new(number, endpoints, shared.history.clone(), random, resources, disk);
    clients.push(Client::Read(Box::new(client)));
    let mut tasks = JoinSet::new();
    for mut client in clients {
        let (shared, endpoints) = (shared.clone(), Endpoints::over(&transport, &addresses, 0)?);
        let mut random = StdRng::seed_from_u64(seeds.random());
        tasks.spawn(async move {
            while shared.works() {
                client.step().await;
                tokio::time::sleep(Duration::from_millis(random.random_range(0..PAUSE_MS))).await;
            }
            client.finish(shared.current_members(&endpoints)).await;
        });
    }
    while tasks.join_next().await.is_some() {}
    shared.finished.send_modify(|finished| *finished += 1);
    shared.wait_for(Phase::Over).await;
    Ok(())
}

/// Chooses a disk that some client created, preferring those that should exist.
fn some_disk(shared: &Shared, expectations: &Expectations) -> ChooseDisk {
    let (has_disks, expected_disks) = (shared.plan.workload.has_disk_clients(), expectations.expected_disks.clone());
    Box::new(move |random| {
        if !has_disks {
            return None;
        }
        let there_alone = random.random_range(0..4) > 0;
        let disks = expected_disks.disks();
        let names: Vec<&String> = disks
            .iter()
            .filter(|(_, known)| !there_alone || **known != ExpectedState::Gone)
            .map(|(name, _)| name)
            // The history has no record of the changes of these disks.
            .filter(|name| !name.starts_with(replica_client::SOURCE))
            .collect();
        names.get(random.random_range(0..names.len().max(1))).map(|name| (*name).clone())
    })
}
