//! The cluster under test: members with a file system each, started, killed, cut off their power and
//! started again on the same folders.

mod cgroups;
mod lan;
mod late_links;
mod network;
mod node;

pub use cgroups::Cgroup;
pub use lan::Lan;
pub use network::Host;
pub use network::Network;
pub use network::Place;
pub use node::Node;

use crate::harness::loop_fs::FsKind;
use crate::harness::process::Process;
use crate::harness::process::Program;
use crate::harness::run_dir::RunFolder;
use anyhow::Result;

/// The worker's number in the network, beyond those of members.
const WORKER_NUMBER: usize = 100;

/// Shape of a cluster.
#[derive(Clone, Debug)]
pub struct Shape {
    /// How many members.
    pub members: usize,
    /// The file system of each.
    pub fs: FsKind,
    /// Bytes of each file system.
    pub bytes: u64,
    /// Whether there is a worker, which reaches its own folder alone; that is never cut.
    pub worker: bool,
    /// What runs as a member.
    pub program: Program,
}

/// A cluster. Dropping it kills its members and unmounts their file systems.
#[derive(Debug)]
pub struct Cluster {
    /// Its members, the founder first.
    pub nodes: Vec<Node>,
    /// Its workers.
    pub workers: Vec<Process>,
}

impl Cluster {
    /// Makes the file systems and starts all members. They may not serve yet. To be called on a thread
    /// that lives as long as the cluster.
    ///
    /// # Errors
    /// A tool fails, or a member cannot be started.
    pub fn start(run: &RunFolder, label: &str, shape: &Shape) -> Result<Self> {
        let network = Network::free()?;
        Self::start_at(run, label, shape, |number| network.place(number))
    }

    /// The same, each process in its place by its number: members from 0, the worker at `WORKER_NUMBER`.
    ///
    /// # Errors
    /// As `start`.
    pub fn start_at(run: &RunFolder, label: &str, shape: &Shape, place: impl Fn(usize) -> Place) -> Result<Self> {
        let folder = run.folder(label)?;
        let founder = place(0).address;
        let mut cluster = Self { nodes: Vec::new(), workers: Vec::new() };
        for number in 0..shape.members {
            let join = (number > 0).then(|| founder.clone());
            let name = format!("member-{}", number + 1);
            cluster.nodes.push(Node::make(&folder, &name, place(number), join, shape)?);
        }
        for node in &mut cluster.nodes {
            node.start()?;
        }
        if shape.worker {
            let (address, members) = (place(WORKER_NUMBER).address, cluster.addresses());
            let (name, own) = ("worker-1", folder.join("worker-1"));
            cluster.workers.push(shape.program.start_worker(name, &address, &members, &folder, &[&own])?);
        }
        Ok(cluster)
    }

    /// Where the members listen.
    pub fn addresses(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.address().to_owned()).collect()
    }
}
