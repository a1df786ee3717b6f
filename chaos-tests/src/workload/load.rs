//! Runs a mix of clients against a real cluster, and pauses them while the cluster is verified.

use crate::history::History;
use crate::workload::Endpoints;
use crate::workload::LockClient;
use crate::workload::NoopClient;
use crate::workload::ReadClient;
use crate::workload::TxnClient;
use crate::workload::keep_alive;
use crate::workload::shared_resources;
use anyhow::Result;
use rand::RngExt;
use rand::SeedableRng;
use rand::rngs::StdRng;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OwnedRwLockWriteGuard;
use tokio::sync::RwLock;
use tokio::task::JoinSet;

/// A small fraction of the session lease.
const KEEPALIVE_EVERY: Duration = Duration::from_secs(20);

#[derive(Clone, Copy, Debug)]
pub struct LoadConfig {
    pub lock_clients: usize,
    pub txn_clients: usize,
    /// Clients of no-op transactions, which need a worker.
    pub noop_clients: usize,
    pub read_clients: usize,
    /// A disk that the read clients query in addition to the locks.
    pub disk: Option<&'static str>,
}

enum Client {
    Lock(LockClient),
    Txn(TxnClient),
    Noop(NoopClient),
    Read(ReadClient),
}

impl Client {
    async fn step(&mut self) {
        match self {
            Client::Lock(client) => client.step().await,
            Client::Txn(client) => client.step().await,
            Client::Noop(client) => client.step().await,
            Client::Read(client) => client.step().await,
        }
    }
}

/// The running clients. Dropping this stops them.
pub struct Load {
    history: Arc<History>,
    endpoints: Endpoints,
    gate: Arc<RwLock<()>>,
    _tasks: JoinSet<()>,
}

/// Keeps all clients paused until it is dropped.
pub struct Paused(#[allow(dead_code, reason = "held, not read")] OwnedRwLockWriteGuard<()>);

impl Load {
    /// Starts the clients. Must be called inside a Tokio runtime.
    pub fn start(addresses: &[String], config: LoadConfig, seed: u64) -> Result<Self> {
        let history = Arc::new(History::new(config.lock_clients));
        let gate = Arc::new(RwLock::new(()));
        let mut seeds = StdRng::seed_from_u64(seed);
        let mut next = |number: usize| -> Result<_> {
            Ok((Endpoints::new(addresses, number)?, history.clone(), StdRng::seed_from_u64(seeds.random())))
        };
        let mut clients = Vec::new();
        for number in 0..config.lock_clients {
            let (endpoints, history, random) = next(number)?;
            clients.push(Client::Lock(LockClient::new(number, endpoints, history, random)));
        }
        for number in 0..config.txn_clients {
            let (endpoints, history, random) = next(number)?;
            clients.push(Client::Txn(TxnClient::new(number, endpoints, history, random)));
        }
        for number in 0..config.noop_clients {
            let (endpoints, history, random) = next(number)?;
            clients.push(Client::Noop(NoopClient::new(number, endpoints, history, random)));
        }
        for number in 0..config.read_clients {
            let (endpoints, history, random) = next(number)?;
            let disk = Box::new(move |_: &mut StdRng| config.disk.map(str::to_owned));
            let resources = shared_resources().collect();
            clients.push(Client::Read(ReadClient::new(number, endpoints, history, random, resources, disk)));
        }
        let mut tasks = JoinSet::new();
        for mut client in clients {
            let gate = gate.clone();
            tasks.spawn(async move {
                loop {
                    let _open = gate.read().await;
                    client.step().await;
                }
            });
        }
        let (renewed, mut endpoints) = (history.clone(), Endpoints::new(addresses, 0)?);
        tasks.spawn(async move {
            loop {
                tokio::time::sleep(KEEPALIVE_EVERY).await;
                keep_alive(&mut endpoints, &renewed).await;
            }
        });
        Ok(Self { history, endpoints: Endpoints::new(addresses, 0)?, gate, _tasks: tasks })
    }

    pub fn history(&self) -> &Arc<History> {
        &self.history
    }

    pub fn members(&self) -> Vec<Endpoints> {
        self.endpoints.each()
    }

    /// Waits until every client has finished its current operation, then blocks them all.
    pub async fn pause(&self) -> Paused {
        Paused(self.gate.clone().write_owned().await)
    }
}
