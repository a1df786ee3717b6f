//! `sdm vm`: virtual machines.
//!
//! - `start`: starts a VM through this host's libvirt.
//! - `definitions`: stores, prints and removes definitions. `import` makes one from an OVA, with `ovf`,
//!   and `export` writes an OVA.
//! - `edit`: changes a definition in an editor. `schema` validates it.
//! - `clone`: creates VMs from another one.
//! - `lifecycle`: renames, deletes and acknowledges a VM.
//! - `notes`: what a command leaves out.
//! - `changes`: stops and resumes a VM, and changes its set of disks.
//! - `chains`: the commands that change the chains of all its disks.
//! - `migration`: migrates it with virsh.
//! - `disks`: looks up chains for libvirt's XML, and `sdm disk xml`.

mod chains;
mod changes;
mod clone;
pub(super) mod definitions;
mod disks;
mod edit;
mod export;
mod import;
mod lifecycle;
mod migration;
pub(super) mod notes;
pub mod ovf;
mod schema;
mod start;

pub use disks::DiskXml;

use crate::commands::common::feature_level::require_level;
use crate::commands::common::list_all;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::values::parse_optional_reference;
use crate::views::List;
use crate::views::Shown;
use clap::Subcommand;
use sdm_client::services;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::wire::v1;

#[derive(Subcommand, Debug)]
#[command(defer = true)]
pub enum VmCommand {
    /// Store a libvirt definition in the cluster, or replace it
    Define(definitions::DefineVm),
    /// Remove the definition and the firmware state of a stopped VM; its disks stay
    Undefine(definitions::UndefineVm),
    /// Print the stored definition of a VM
    Xml(definitions::PrintDefinition),
    /// Change the stored definition of a VM in an editor
    Edit(edit::EditVm),
    /// Create new VMs from a stopped VM, a snapshot or templates
    Clone(clone::CloneVm),
    /// Rename a stopped VM
    Rename(lifecycle::RenameVm),
    /// Delete a stopped VM together with the disks that it writes
    Delete(lifecycle::DeleteVm),
    /// End the warning about a VM that died with its host
    Acknowledge(lifecycle::AcknowledgeVm),
    /// Create disks and a definition from an OVA or OVF file
    Import(import::ImportVm),
    /// Write a stopped VM, or a snapshot of a VM, to an OVA file
    Export(export::ExportVm),
    /// Start a VM on this host, by its name or from a libvirt XML file, with its disks filled in from the catalog
    Start(start::StartVm),
    /// List the VMs that run or are defined
    List {
        /// Filter by host
        #[arg(long, value_name = "WORKER")]
        host: Option<String>,
        /// Leave out stopped VMs
        #[arg(long)]
        running: bool,
        /// List only the VMs of which the replicas have no complete, sound point
        #[arg(long)]
        no_backup: bool,
    },
    /// Show a VM and its devices
    Show {
        /// VM name or UUID
        vm: String,
    },
    /// Shut a VM down and release its disks
    Stop(changes::StopVm),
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
    },
    /// Delete a snapshot from all disks of a VM
    DeleteSnapshot(chains::DeleteVmSnapshot),
    /// Revert all disks and the firmware state of a VM to a snapshot
    Revert(chains::RevertVm),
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
            Self::Show { vm } => context.printer.print(&Shown(vm_of(context, &vm).await?)),
            Self::Xml(command) => command.run(context).await,
            Self::Edit(command) => command.run(context).await,
            Self::Clone(command) => command.run(context).await,
            Self::Rename(command) => command.run(context).await,
            Self::Delete(command) => command.run(context).await,
            Self::Acknowledge(command) => command.run(context).await,
            Self::Snapshots { vm } => {
                let v1::GetVmResponse { vm, revision } = get(context, &vm).await?;
                context.printer.print(&List { items: vm.unwrap_or_default().snapshots, revision })
            }
            Self::Define(command) => command.run(context).await,
            Self::Undefine(command) => command.run(context).await,
            Self::Export(command) => command.run(context).await,
            Self::Import(command) => command.run(context).await,
            Self::DeleteSnapshot(command) => command.run(context).await,
            Self::Revert(command) => command.run(context).await,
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
    list.items.retain(|vm| !no_backup || (!vm.backup.is_empty() && vm.backup_age_ms.is_none()));
    context.printer.print(&list)
}

async fn get(context: &Context, vm: &str) -> Result<v1::GetVmResponse, Failure> {
    let request = v1::GetVmRequest { vm: vm.to_owned() };
    Ok(context.cluster.call(async |link| services::vms(link).get_vm(request.clone()).await).await?)
}

pub(super) async fn vm_of(context: &Context, vm: &str) -> Result<v1::Vm, Failure> {
    Ok(get(context, vm).await?.vm.unwrap_or_default())
}
