//! `sdm bench`: measures the cluster through its public API, using only names of its own.
//! docs/operate/benchmarks.md describes the method.
//!
//! - `locks`, `txns` and `disks` are the workloads; `load` runs their clients.
//! - `latencies` and `report` collect and print the results.
//!
//! The binary runs `sdm bench fill`.

mod disks;
mod latencies;
mod load;
mod locks;
mod report;
mod txns;

use crate::commands::store;
use crate::commands::store::StoreCommand;
use crate::commands::store::StoreRunner;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use clap::Subcommand;

#[derive(Subcommand, Debug)]
#[command(defer = true)]
pub enum BenchCommand {
    /// Measure the rate of lock operations
    ///
    /// One operation acquires and releases one of 64 uncontended names. Each client has its own session and starts its
    /// next operation when the previous one completes. Clients are spread over all endpoints, with one connection to
    /// each. Sessions are closed at the end, also after Ctrl-C.
    Locks(locks::LocksBench),
    /// Measure the rate of no-op transactions
    ///
    /// One operation is one transaction of kind noop, from request to outcome: it locks an unused name under
    /// user/bench/, a live worker receives its single step, and the worker's report commits it. That takes two log
    /// entries. At least one worker must be live. The last 1,000 stay in the audit log for its retention window. An
    /// operation that is still open 10 s after the run counts as the error UNFINISHED, and the command exits; such
    /// transactions end by themselves.
    Txns(txns::TxnsBench),
    /// Measure the rate of disk creation, then delete the disks
    ///
    /// One operation creates one raw sparse disk, from request to outcome: a worker makes its directory and file
    /// durable, and two log entries add it to the catalog. Disk names start with bench- and are unique to the run.
    /// After the run, or after Ctrl-C, the disks are deleted and their trash is purged. The command waits until the
    /// storage is clean, or reports what is left (exit 8).
    Disks(disks::DisksBench),
    /// Create a member's data directory with a large synthetic catalog
    ///
    /// Use this only to measure the cost of a large catalog. The member is alone in a new cluster, and its domains have
    /// no storage. The directory must be empty or missing. Start the member with the `sdm coordinator` command that is
    /// printed.
    Fill(store::FillBench),
}

impl BenchCommand {
    pub async fn run(self, context: &Context, run_store: StoreRunner) -> Result<ExitCode, Failure> {
        match self {
            Self::Locks(bench) => bench.run(context).await,
            Self::Txns(bench) => bench.run(context).await,
            Self::Disks(bench) => bench.run(context).await,
            Self::Fill(bench) => run_store(StoreCommand::Fill(bench), context).await,
        }
    }
}
