//! A cluster of real processes, with one loop file system per member.
//!
//! - `node`: one member
//! - `network`: addresses
//! - `lan`, `cgroups`, `late_links`: separate hosts, with network faults and freezing

mod cgroups;
mod lan;
mod late_links;
mod network;
mod node;

pub use cgroups::Cgroup;
pub use lan::Lan;
pub use network::Host;
pub use network::Place;
pub use node::Node;

use crate::harness::daemon::Daemon;
use crate::harness::loop_fs::FsKind;
use crate::harness::program::Program;
use anyhow::Result;
use sdm_test_processes::Scratch;
use sdm_test_processes::free_network;

/// The worker's address number, above those of all members.
const WORKER_NUMBER: usize = 100;

#[derive(Clone, Debug)]
pub struct ClusterConfig {
    pub members: usize,
    pub fs: FsKind,
    pub bytes: u64,
    /// Whether to start a worker. It reaches only its own directory, which never loses power.
    pub worker: bool,
    pub program: Program,
}

/// A cluster. Dropping it kills its members and unmounts their file systems.
#[derive(Debug)]
pub struct Cluster {
    /// Its members, the founder first.
    pub nodes: Vec<Node>,
    pub workers: Vec<Daemon>,
}

impl Cluster {
    /// Creates the file systems and starts all members, without waiting for service. The calling thread must outlive
    /// the cluster.
    pub fn start(run: &Scratch, label: &str, config: &ClusterConfig) -> Result<Self> {
        let network = free_network();
        Self::start_at(run, label, config, |number| Place::on_loopback(network, number))
    }

    /// Like `start`, with each process at `place(number)`. Members count from 0, and the worker is `WORKER_NUMBER`.
    pub fn start_at(
        run: &Scratch,
        label: &str,
        config: &ClusterConfig,
        place: impl Fn(usize) -> Place,
    ) -> Result<Self> {
        let dir = run.dir(label);
        let founder = place(0).address;
        let mut cluster = Self { nodes: Vec::new(), workers: Vec::new() };
        for number in 0..config.members {
            let join = (number > 0).then(|| founder.clone());
            let name = format!("member-{}", number + 1);
            cluster.nodes.push(Node::make(&dir, &name, place(number), join, config)?);
        }
        for node in &mut cluster.nodes {
            node.start()?;
        }
        if config.worker {
            let (address, members) = (place(WORKER_NUMBER).address, cluster.addresses());
            let (name, own) = ("worker-1", dir.join("worker-1"));
            cluster.workers.push(config.program.start_worker(name, &address, &members, &dir, &[&own])?);
        }
        Ok(cluster)
    }

    pub fn addresses(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.address().to_owned()).collect()
    }
}
