//! `sdm vm`: virtual machines.
//!
//! - `several`: runs a command for each of several VMs. `virsh` runs that program.
//! - `start`: starts a VM through libvirt. `local_host` tells whether this host can.
//! - `definitions`: stores, prints and removes definitions. `import` makes one from an OVA, with `ovf`,
//!   and `export` writes an OVA.
//! - `edit`: changes a definition in an editor. `schema` validates it. `settings` changes one by options.
//! - `create`, `clone`: create VMs from an image or from another VM. `build` runs their task, `seed` reads their options
//!   for cloud-init, and `seed_warnings` finds mistakes in those.
//! - `adopt`: copies a VM of this host's libvirt into the cluster.
//! - `lifecycle`: renames, deletes and acknowledges a VM.
//! - `backups`: backs up and restores VMs through their replicas.
//! - `notes`: what a command leaves out.
//! - `stop`: stops VMs.
//! - `changes`: reboots and resumes a VM, and changes its set of disks.
//! - `chains`: the commands that change the chains of all its disks.
//! - `migration`, `console`: migrate it and open its console, with virsh.
//! - `disks`: looks up chains for libvirt's XML, and `sdm disk xml`.

mod adopt;
mod backups;
mod build;
mod chains;
mod changes;
mod clone;
mod console;
mod create;
pub(super) mod definitions;
mod disks;
mod edit;
mod export;
mod import;
mod lifecycle;
mod local_host;
mod migration;
pub(super) mod notes;
pub mod ovf;
mod schema;
mod seed;
mod seed_warnings;
mod settings;
mod several;
mod start;
mod stop;
mod virsh;

pub use chains::DeleteVmSnapshot;
pub use chains::RevertVm;
pub use changes::SnapshotVm;
pub use disks::DiskXml;

use crate::commands::common::feature_level::require_level;
use crate::commands::common::list_all;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Format;
use crate::values::parse_optional_reference;
use crate::views::List;
use crate::views::Shown;
use clap::Subcommand;
use futures_util::StreamExt;
use sdm_client::services;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::wire::v1;
use std::time::Duration;

/// With a shorter `--timeout`, a host that does not answer would look like a cluster without a quorum.
const ADDRESSES_TIMEOUT_MIN: Duration = Duration::from_secs(5);

/// A list does not wait longer for a guest agent or a host that hangs.
const LISTED_ADDRESSES_WITHIN: Duration = Duration::from_secs(2);

const ADDRESS_CALLS_MAX: usize = 32;

#[derive(Subcommand, Debug)]
#[command(defer = true)]
pub enum VmCommand {
    /// Create a VM from a cloud image or a disk, or for an installer's ISO image
    Create(create::CreateVm),
    /// Copy a stopped VM of this host's libvirt into the cluster
    Adopt(adopt::AdoptVm),
    /// Store a libvirt definition in the cluster, or replace it
    Define(definitions::DefineVm),
    /// Remove the definition and the firmware state of a stopped VM; its disks stay
    Undefine(definitions::UndefineVm),
    /// Print the stored definition of a VM
    Xml(definitions::PrintDefinition),
    /// Change the stored definition of a VM in an editor
    Edit(edit::EditVm),
    /// Change the memory, the CPUs or the networks of a VM
    Set(settings::SetVm),
    /// Create new VMs from a stopped VM, a snapshot or templates
    Clone(clone::CloneVm),
    /// Rename a stopped VM
    Rename(lifecycle::RenameVm),
    /// Delete stopped VMs together with their own disks
    Delete(lifecycle::DeleteVm),
    /// End the warning about a VM that died with its host
    Acknowledge(lifecycle::AcknowledgeVm),
    /// Create disks and a definition from an OVA or OVF file
    Import(import::ImportVm),
    /// Write a stopped VM, or a snapshot of a VM, to an OVA file
    Export(export::ExportVm),
    /// Start VMs on this host or another one, by their names or from libvirt XML files, with their disks filled in from the catalog
    Start(start::StartVm),
    /// List the VMs that run or are defined
    List {
        /// Filter by host
        #[arg(long, value_name = "WORKER")]
        host: Option<String>,
        /// Leave out stopped VMs
        #[arg(long)]
        running: bool,
        /// List only the VMs that have no complete, sound and current backup
        #[arg(long)]
        no_backup: bool,
    },
    /// Show a VM, its devices and its IP addresses
    Show {
        /// VM name or UUID
        vm: String,
    },
    /// Open the serial console of a running VM; Ctrl-] closes it
    Console(console::OpenConsole),
    /// Shut VMs down and release their disks
    Stop(stop::StopVm),
    /// Ask a guest to reboot
    Reboot(changes::RebootVm),
    /// Hot-plug a disk into a running VM, or add it to a stopped one
    Attach(changes::AttachVmDisk),
    /// Hot-unplug a disk from a running VM, or remove it from a stopped one
    Detach(changes::DetachVmDisk),
    /// Take a snapshot of all writable disks of a VM at one instant
    Snapshot(changes::SnapshotVm),
    /// List the snapshots of a VM's disks
    Snapshots {
        /// VM name or UUID
        vm: String,
        /// Also list the anchors, which backups keep for themselves
        #[arg(long)]
        all: bool,
    },
    /// Delete a snapshot from all disks of a VM
    DeleteSnapshot(chains::DeleteVmSnapshot),
    /// Revert all disks and the firmware state of a VM to a snapshot
    Revert(chains::RevertVm),
    /// Back up a VM now, or schedule the backups of one VM or of all
    Backup(backups::BackUpVm),
    /// List the restore points of a VM, or the backups of all VMs
    Backups(backups::ListBackups),
    /// Restore a VM, one of its disks, or a file from its backup
    Restore(backups::RestoreVm),
    /// Move all writable disks of a VM to another domain
    Move(chains::MoveVm),
    /// Migrate a running VM, or all VMs of a host, to other hosts
    Migrate(migration::MigrateVm),
    /// Resume a paused guest
    Resume(changes::ResumeVm),
    /// Insert a disk into an empty CD-ROM drive
    Insert(changes::InsertMedium),
    /// Eject the disk in a CD-ROM drive
    Eject(changes::EjectMedium),
}

impl VmCommand {
    pub async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        match self {
            Self::Start(start) => start.run(context).await,
            Self::List { host, running, no_backup } => list(context, host, running, no_backup).await,
            Self::Show { vm } => show(context, &vm).await,
            Self::Create(command) => command.run(context).await,
            Self::Adopt(command) => command.run(context).await,
            Self::Set(command) => command.run(context).await,
            Self::Console(command) => command.run(context).await,
            Self::Reboot(command) => command.run(context).await,
            Self::Xml(command) => command.run(context).await,
            Self::Edit(command) => command.run(context).await,
            Self::Clone(command) => command.run(context).await,
            Self::Rename(command) => command.run(context).await,
            Self::Delete(command) => command.run(context).await,
            Self::Acknowledge(command) => command.run(context).await,
            Self::Snapshots { vm, all } => {
                let v1::GetVmResponse { vm, revision } = get(context, &vm, false).await?;
                let list = List { items: vm.unwrap_or_default().snapshots, revision };
                context.printer.print(&list.without("backup anchor", |snapshot| !snapshot.anchor_of.is_empty(), all))
            }
            Self::Define(command) => command.run(context).await,
            Self::Undefine(command) => command.run(context).await,
            Self::Export(command) => command.run(context).await,
            Self::Import(command) => command.run(context).await,
            Self::DeleteSnapshot(command) => command.run(context).await,
            Self::Revert(command) => command.run(context).await,
            Self::Backup(command) => command.run(context).await,
            Self::Backups(command) => command.run(context).await,
            Self::Restore(command) => Box::pin(command.run(context)).await,
            Self::Move(command) => command.run(context).await,
            Self::Migrate(command) => command.run(context).await,
            Self::Resume(command) => command.run(context).await,
            Self::Insert(command) => command.run(context).await,
            Self::Eject(command) => command.run(context).await,
            Self::Stop(stop) => stop.run(context).await,
            Self::Attach(attach) => attach.run(context).await,
            Self::Detach(detach) => detach.run(context).await,
            Self::Snapshot(snapshot) => snapshot.run(context).await,
        }
    }
}

async fn list(context: &Context, host: Option<String>, running: bool, no_backup: bool) -> Result<ExitCode, Failure> {
    if no_backup {
        // An older member would report no VM.
        require_level(context, "the backups of VMs", LEVEL_11).await?;
    }
    let worker = parse_optional_reference("--host", host.as_deref())?;
    let list = list_all(context, async |link, page| {
        let request = v1::ListVmsRequest { page, worker: worker.clone(), include_stopped: !running };
        services::vms(link).list_vms(request).await
    });
    let mut list = list.await?.sorted_by(|vm| &vm.name);
    list.items.retain(|vm| !no_backup || (!vm.backup.is_empty() && vm.backup != "complete"));
    // Scripts poll the JSON form, which must not wait for guests.
    if context.printer.format == Format::Table && has_time_for_addresses(context) {
        add_addresses(context, &mut list.items).await;
    }
    context.printer.print(&list)
}

/// Adds the addresses that the hosts report in time.
async fn add_addresses(context: &Context, vms: &mut [v1::Vm]) {
    let running = futures_util::stream::iter(vms.iter_mut().filter(|vm| vm.state == "running"));
    let asking = running.for_each_concurrent(ADDRESS_CALLS_MAX, async |vm| {
        if let Ok(answer) = get(context, &vm.id, true).await {
            vm.addresses = answer.vm.unwrap_or_default().addresses;
        }
    });
    _ = tokio::time::timeout(LISTED_ADDRESSES_WITHIN, asking).await;
}

fn has_time_for_addresses(context: &Context) -> bool {
    context.timeout().is_none_or(|timeout| timeout >= ADDRESSES_TIMEOUT_MIN)
}

async fn show(context: &Context, vm: &str) -> Result<ExitCode, Failure> {
    context.printer.print(&Shown(get(context, vm, has_time_for_addresses(context)).await?.vm.unwrap_or_default()))
}

async fn get(context: &Context, vm: &str, with_addresses: bool) -> Result<v1::GetVmResponse, Failure> {
    let request = v1::GetVmRequest { vm: vm.to_owned(), with_addresses };
    Ok(context.cluster.call(async |link| services::vms(link).get_vm(request.clone()).await).await?)
}

pub(super) async fn vm_of(context: &Context, vm: &str) -> Result<v1::Vm, Failure> {
    Ok(get(context, vm, false).await?.vm.unwrap_or_default())
}
