//! `sdm worker`: the options of a storage worker, which the binary runs, and the list of workers. `admin` has the
//! subcommands that show or change one worker.

pub(crate) mod admin;

use super::worker::admin::ChangeWorker;
use super::worker::admin::ConfirmDown;
use super::worker::admin::LimitWorker;
use super::worker::admin::RemoveWorker;
use super::worker::admin::show;
use crate::commands::common::list_all;
use crate::context::Context;
use crate::options::GlobalOptions;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::shutdown::Shutdown;
use crate::views::List;
use crate::views::WorkerView;
use clap::Args;
use clap::Subcommand;
use futures_util::future::LocalBoxFuture;
use sdm_client::services;
use sdm_proto::limits;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::vm::Backport;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::ListWorkersRequest;
use std::path::PathBuf;
use std::time::Duration;
use std::time::Instant;

/// The binary's function that runs a worker.
pub type WorkerRunner = fn(WorkerCommand, &GlobalOptions, Shutdown) -> LocalBoxFuture<'_, Result<ExitCode, Failure>>;

// The options of the worker process. A subcommand needs none of them.
#[derive(Args, Debug)]
#[command(subcommand_negates_reqs = true)]
pub struct WorkerCommand {
    #[command(subcommand)]
    verb: Option<WorkerVerb>,
    /// Name of this worker
    #[arg(long, required = true)]
    pub name: Option<String>,
    /// HOST:PORT to listen on for transfers and other workers
    #[arg(long, value_name = "ADDR", required = true)]
    pub listen: Option<String>,
    /// HOST:PORT for metrics and health probes; requires TLS unless it is a loopback address [default: off]
    #[arg(long, value_name = "ADDR")]
    pub http_listen: Option<String>,
    /// Data directory for the worker's identity and local state; created if missing
    #[arg(long, value_name = "DIR", required = true)]
    pub data_dir: Option<PathBuf>,
    /// Comma-separated HOST:PORT addresses of one or more cluster members
    #[arg(long, value_name = "ADDR,...", value_delimiter = ',', required = true)]
    pub coordinators: Vec<String>,
    /// HOST:PORT at which other hosts reach this worker [default: the --listen address]
    #[arg(long, value_name = "ADDR")]
    pub advertise: Option<String>,
    /// Comma-separated path prefixes under which the worker may access storage [default: all paths]
    #[arg(long, value_name = "PREFIX,...", value_delimiter = ',')]
    pub reach: Vec<String>,
    /// Number of copies and other jobs to run at once, from 1 to 64; each takes up to about 128 MiB of memory, and further jobs are queued
    #[arg(long, value_name = "N", default_value_t = limits::JOB_SLOTS_DEFAULT)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=i64::from(limits::JOB_SLOTS_MAX)))]
    pub max_jobs: u32,
    /// Serve the VMs of this host's libvirt: keep stable paths in /run/sdm, answer the hook, and change disks under guests
    #[arg(long)]
    pub vms: bool,
    /// libvirt's socket, for --vms [default: virtqemud-sock or libvirt-sock in /run/libvirt]
    #[arg(long, value_name = "FILE")]
    pub libvirt_socket: Option<PathBuf>,
    /// Comma-separated builds of QEMU that have the fix of a known fault although their version does not, for --vms; `sdm host check` prints the values
    #[arg(long, value_name = "FAULT=BUILD,...", value_delimiter = ',')]
    pub qemu_backports: Vec<Backport>,
    /// Switch the worker to this cluster, after a restore from a backup
    #[arg(long, value_name = "CLUSTER_ID")]
    pub readmit: Option<String>,
    /// Exit when the parent thread exits, or at once if the parent process is not PID
    #[arg(long, hide = true, value_name = "PID", num_args = 0..=1, require_equals = true)]
    pub die_with_parent: Option<Option<u32>>,
}

#[derive(Subcommand, Debug)]
#[command(defer = true)]
pub enum WorkerVerb {
    /// List workers and the domains that they can access
    List {
        /// Wait up to 30 s until at least N workers are live
        #[arg(long, value_name = "N")]
        wait: Option<usize>,
    },
    /// Show a worker's state, domains, assignments and session
    Show {
        /// Worker name or id
        worker: String,
    },
    /// Stop assigning new work to a worker, and list its host's VMs; running work and VMs continue
    Drain(ChangeWorker),
    /// Resume assigning work to a drained worker
    Undrain(ChangeWorker),
    /// Set or remove the rate limit for the sum of a worker's jobs
    Limit(LimitWorker),
    /// Remove a lost or drained worker that nothing refers to
    Remove(RemoveWorker),
    /// Confirm that a lost worker's host is down, so that its in-place work and its VMs can continue elsewhere
    ConfirmDown(ConfirmDown),
    /// Wait until the worker of a host that was powered off is lost, and confirm it down
    Fence(admin::FenceWorker),
}

impl WorkerCommand {
    /// Whether the command runs a worker, as opposed to a subcommand.
    pub fn is_process(&self) -> bool {
        self.verb.is_none()
    }

    /// Runs a subcommand.
    pub async fn operate(self, context: &Context) -> Result<ExitCode, Failure> {
        match self.verb {
            Some(WorkerVerb::List { wait }) => list(context, wait).await,
            Some(WorkerVerb::Show { worker }) => show(context, &worker).await,
            Some(WorkerVerb::Drain(change)) => change.drain(context).await,
            Some(WorkerVerb::Undrain(change)) => change.undrain(context).await,
            Some(WorkerVerb::Limit(limit)) => limit.run(context).await,
            Some(WorkerVerb::Remove(remove)) => remove.run(context).await,
            Some(WorkerVerb::ConfirmDown(confirm)) => confirm.run(context).await,
            Some(WorkerVerb::Fence(fence)) => fence.run(context).await,
            // The binary runs the worker process.
            None => Ok(ExitCode::Internal),
        }
    }
}

/// A new worker is normally admitted within a second or two.
const WAIT_MAX: Duration = Duration::from_secs(30);

const POLL_INTERVAL: Duration = Duration::from_millis(200);

async fn list(context: &Context, wait: Option<usize>) -> Result<ExitCode, Failure> {
    let begun = Instant::now();
    loop {
        let workers = workers_of(context).await?;
        let live = workers.items.iter().filter(|view| view.worker.state == "live").count();
        let wanted = wait.unwrap_or(0);
        if live >= wanted {
            return context.printer.print(&workers);
        }
        if begun.elapsed() >= WAIT_MAX {
            let message = format!("{live} of {wanted} workers are live after {} s", WAIT_MAX.as_secs());
            let refusal = Refusal::new(Class::Timeout, Reason::TimedOut, message)
                .hint("`sdm worker list` shows the registered workers; a worker's log says why it was not admitted");
            return Err(refusal.into());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

pub async fn all_workers(context: &Context) -> Result<List<v1::Worker>, Failure> {
    list_all(context, async |link, page| services::workers(link).list_workers(ListWorkersRequest { page }).await).await
}

async fn workers_of(context: &Context) -> Result<List<WorkerView>, Failure> {
    let List { items, revision } = all_workers(context).await?.sorted_by(|worker| &worker.name);
    let mut items: Vec<_> = items.into_iter().map(WorkerView::from).collect();
    for namesakes in items.chunk_by_mut(|a, b| a.worker.name == b.worker.name).filter(|namesakes| namesakes.len() > 1) {
        for view in namesakes {
            view.has_namesake = true;
        }
    }
    Ok(List { items, revision })
}
