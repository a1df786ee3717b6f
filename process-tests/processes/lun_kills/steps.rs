//! Holds a command before one of its steps, with the gates of failpoints.

use super::WORKER;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Started;
use sdm_test_cluster::Topology;
use sdm_test_processes::text;
use sdm_test_processes::until;
use std::path::PathBuf;

const GATES: &str = "gates";

#[derive(Clone, Copy, Debug)]
pub enum Step {
    /// The worker flushes a LUN.
    Flush,
    /// A member proposes a log entry of the reconcile.
    ReconcileEntry,
}

/// Starts three members and a worker, which all stop at a [`Gate`].
pub fn start_cluster() -> Cluster {
    let mut cluster = Cluster::prepare(&Topology::three_members());
    let variable = format!("SDM_FAILPOINT_GATES={}", text(&cluster.scratch().dir(GATES)));
    let mut nodes = cluster.member_names();
    nodes.push(WORKER.to_owned());
    for name in nodes {
        cluster.set_launcher(&name, vec!["env".to_owned(), variable.clone()]);
        cluster.start_node(&name);
    }
    cluster.await_members(3);
    cluster.await_worker(WORKER);
    cluster
}

/// Stops each process at one kind of step, until it is dropped.
pub struct Gate {
    armed: PathBuf,
    reached: PathBuf,
}

impl Gate {
    pub fn close(cluster: &Cluster, step: Step) -> Self {
        let failpoint = match step {
            Step::Flush => "storage.fsync",
            Step::ReconcileEntry => "reconcile.step",
        };
        let directory = cluster.path(GATES);
        let gate = Self { armed: directory.join(failpoint), reached: directory.join(format!("{failpoint}.reached")) };
        gate.arm();
        gate
    }

    /// Lets the steps before this one pass. Returns false if the command ends first.
    pub fn hold_at(&self, number: usize, command: &mut Started) -> bool {
        for _ in 1..number {
            if !self.await_step(command) {
                return false;
            }
            self.arm();
            std::fs::remove_file(&self.reached).expect("the gate opens");
        }
        self.await_step(command)
    }

    fn arm(&self) {
        std::fs::write(&self.armed, "").expect("the gate closes");
    }

    fn await_step(&self, command: &mut Started) -> bool {
        until("the command reaches its next step, or ends", || {
            if !command.is_running() {
                return Ok(false);
            }
            if self.reached.exists() { Ok(true) } else { Err("it still runs".to_owned()) }
        })
    }
}

impl Drop for Gate {
    fn drop(&mut self) {
        _ = std::fs::remove_file(&self.armed);
        _ = std::fs::remove_file(&self.reached);
    }
}
