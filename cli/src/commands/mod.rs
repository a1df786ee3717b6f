//! The subcommands of `sdm`, one file or directory per noun, each with its options and its API calls.
//!
//! - `server`, `store`: the options of the commands that the binary runs, because they need the coordinator or the state.
//! - `worker`, `mapper`, `demo`: long-running processes. `host` prepares a host for VMs.
//! - `domain`, `disk`, `snapshot`, `template`, `replica`, `volume`, `gc`: storage objects.
//! - `vm`: running virtual machines.
//! - `status`, `member`, `cert`, `settings`, `lock`, `txn`, `job`, `events`, `explain`: cluster state.
//! - `backup`, `offline`, `bench`, `hook`, `generate`, `request_id`, `version`, `exit_codes`: tools.
//! - `common`: code that several commands share.

mod backup;
mod bench;
pub mod cert;
pub mod common;
pub(crate) mod demo;
mod disk;
mod domain;
mod events;
mod exit_codes;
mod explain;
mod gc;
mod generate;
mod hook;
mod host;
mod job;
mod lock;
pub(crate) mod mapper;
mod member;
mod offline;
mod replica;
mod request_id;
pub mod server;
mod settings;
mod snapshot;
mod status;
pub mod store;
mod template;
mod txn;
mod txn_list;
pub(crate) mod version;
pub mod vm;
mod volume;
pub mod worker;

pub(crate) use disk::ExportDisk;
pub(crate) use disk::ImportDisk;
pub(crate) use disk::disk_of;
pub use gc::garbage_of;
pub use hook::HookCommand;
pub use lock::LockCommand;
pub use lock::child::become_command;
pub use status::status_of;

use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use clap::Subcommand;
use futures_util::future::LocalBoxFuture;
use std::future::ready;

#[derive(Subcommand, Debug)]
#[command(defer = true)]
pub enum Command {
    #[command(flatten)]
    Server(server::ServerCommand),
    /// Prepare this host for VMs and SANLock, or check it
    #[command(
        subcommand,
        after_help = "For all hosts: `sdm host list`, `sdm host show`, `sdm host drain`, `sdm host undrain`"
    )]
    Host(host::HostCommand),
    /// Run a storage worker, or manage workers
    Worker(worker::WorkerCommand),
    /// Run a local demo cluster that moves a disk while its leader is killed
    ///
    /// The demo prints each step as text and does not support -o json.
    Demo(demo::args::DemoCommand),
    /// Show the cluster's health, members and object counts
    Status(status::StatusCommand),
    /// Manage cluster members
    #[command(subcommand)]
    Member(member::MemberCommand),
    /// Show and change the cluster's limits and timeouts
    ///
    /// Without a subcommand, this lists all settings.
    Settings(settings::SettingsCommand),
    /// Manage TLS certificates and join tokens
    ///
    /// To move a cluster from a shared secret to TLS, create a CA, and issue an identity for each member, worker and
    /// user with --ca-dir. Restart the members and workers one by one with --tls-dir added, and then once more without
    /// --secret-file.
    #[command(subcommand)]
    Cert(cert::CertCommand),
    /// Manage storage domains
    #[command(subcommand)]
    Domain(domain::DomainCommand),
    /// Manage virtual machine disks
    #[command(subcommand)]
    Disk(disk::DiskCommand),
    /// Start, list, snapshot and stop virtual machines
    #[command(subcommand)]
    Vm(vm::VmCommand),
    /// Manage the snapshots of VMs and disks
    #[command(subcommand)]
    Snapshot(snapshot::SnapshotCommand),
    /// Manage templates (read-only disks shared by linked clones)
    #[command(subcommand)]
    Template(template::TemplateCommand),
    /// Back up disks incrementally to another domain, and restore them
    #[command(subcommand)]
    Replica(replica::ReplicaCommand),
    /// Inspect and repair single volumes of a disk (advanced)
    #[command(subcommand)]
    Volume(volume::VolumeCommand),
    /// Inspect, acquire and break locks
    #[command(subcommand)]
    Lock(lock::LockCommand),
    /// Inspect, retry and abort transactions
    #[command(subcommand)]
    Txn(txn::TxnCommand),
    /// Monitor, pause, limit and cancel jobs (the data-moving part of transactions)
    #[command(subcommand)]
    Job(job::JobCommand),
    /// Manage garbage collection and deleted disks
    #[command(subcommand)]
    Gc(gc::GcCommand),
    /// List or follow cluster events
    ///
    /// Each event carries the index of its log entry. --since INDEX resumes after that index at any member, without
    /// duplicates or gaps. If some of those events are no longer retained, the command fails with COMPACTED and names
    /// the oldest usable index. Other searches warn about each period that no member has. A time without an offset is
    /// local time. With -o jsonl, or with --follow -o json, each event is one line of JSON.
    Events(events::EventsCommand),
    /// Explain any object: its state, holders, blockers, recent events and next commands
    Explain(explain::ExplainCommand),
    /// Back up and restore the cluster's own state; `sdm vm backup` backs up the data of VMs
    #[command(subcommand)]
    Backup(backup::BackupCommand),
    /// Read a stopped member's data directory or a block domain's LUNs, without a cluster
    #[command(subcommand)]
    Offline(offline::OfflineCommand),
    /// Benchmark the cluster
    #[command(subcommand)]
    Bench(bench::BenchCommand),
    /// Register the start or end of a VM; libvirt calls this
    ///
    /// The package installs it as /etc/libvirt/hooks/qemu.d/sdm. It reads the VM's XML from standard input, and asks
    /// this host's worker. It ignores VMs without sdm disks. It prints a refusal on standard error, as one line with
    /// the reason code, the message and a hint. The operations release, reconnect and attach never fail.
    Hook(HookCommand),
    /// Create the devices of block volumes for this host's worker
    ///
    /// The unit sdm-mapper.service runs it as root. Its socket and the nodes in /dev/sdm-volumes get the group of the process.
    /// It maps only LUNs that belong to the caller. The devices stay when it stops, but no thin disk grows meanwhile.
    Mapper,
    /// Generate a timestamped id for --request-id
    ///
    /// The cluster remembers results for 24 hours of its clock, up to 10000 finished transactions. Within that window,
    /// repeating a request with the same id returns the recorded result and changes nothing. After it, an id from this
    /// command is refused (REQUEST_TOO_OLD), so a late retry never runs twice. A plain UUID also works, but repeating
    /// it after the window runs the operation again.
    RequestId(request_id::RequestIdCommand),
    /// Print the completion script for a shell
    Completions(generate::CompletionsCommand),
    /// Write the manual pages or the API's descriptor set
    #[command(subcommand)]
    Generate(generate::GenerateCommand),
    /// Print the version and the commit
    Version(version::VersionCommand),
    /// List the exit codes and their meanings
    #[command(after_help = crate::options::exit_codes_text())]
    ExitCodes(exit_codes::ExitCodesCommand),
}

impl Command {
    /// Whether the command handles signals and `--timeout` itself.
    #[must_use]
    pub fn ends_itself(&self) -> bool {
        matches!(self, Self::Bench(_) | Self::Disk(disk::DiskCommand::Nbd(_)))
    }

    #[must_use]
    pub fn writes_data_to_stdout(&self) -> bool {
        matches!(self, Self::Disk(disk::DiskCommand::Export(export)) if export.is_to_stdout())
    }

    /// Runs a client command.
    pub async fn operate(self, context: &Context, run_store: store::StoreRunner) -> Result<ExitCode, Failure> {
        // Boxing keeps this future from being as large as the largest command.
        let running: LocalBoxFuture<'_, _> = match self {
            Self::Worker(command) => Box::pin(command.operate(context)),
            Self::Status(command) => Box::pin(command.run(context)),
            Self::Member(command) => Box::pin(command.run(context)),
            Self::Settings(command) => Box::pin(command.run(context)),
            Self::Cert(command) => Box::pin(command.run(context)),
            Self::Domain(command) => Box::pin(command.run(context)),
            Self::Disk(command) => Box::pin(command.run(context)),
            Self::Vm(command) => Box::pin(command.run(context)),
            Self::Snapshot(command) => Box::pin(command.run(context)),
            Self::Template(command) => Box::pin(command.run(context)),
            Self::Replica(command) => Box::pin(command.run(context)),
            Self::Volume(command) => Box::pin(command.run(context)),
            Self::Lock(command) => Box::pin(command.operate(context)),
            Self::Txn(command) => Box::pin(command.run(context)),
            Self::Job(command) => Box::pin(command.run(context)),
            Self::Gc(command) => Box::pin(command.run(context)),
            Self::Events(command) => Box::pin(command.run(context)),
            Self::Explain(command) => Box::pin(command.run(context)),
            Self::Backup(command) => Box::pin(command.run(context, run_store)),
            Self::Offline(command) => Box::pin(command.run(context, run_store)),
            Self::Bench(command) => Box::pin(command.run(context, run_store)),
            Self::RequestId(command) => Box::pin(command.run(context)),
            Self::Version(command) => Box::pin(ready(command.run(context))),
            Self::ExitCodes(command) => Box::pin(ready(command.run(context))),
            // `cli` runs these directly.
            Self::Completions(_)
            | Self::Demo(_)
            | Self::Generate(_)
            | Self::Hook(_)
            | Self::Mapper
            | Self::Host(_)
            | Self::Server(_) => Box::pin(ready(Ok(ExitCode::Internal))),
        };
        running.await
    }
}
