//! `sdm vm`: running virtual machines.
//!
//! - `start`: starts a VM through this host's libvirt.
//! - `changes`: the transactions on a running VM, which work from any machine.
//! - `disks`: looks up chains for libvirt's XML, and `sdm disk xml`.

mod changes;
mod disks;
mod start;

pub use disks::DiskXml;

use crate::commands::common::list_all;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::values::parse_optional_reference;
use crate::views::Shown;
use clap::Subcommand;
use sdm_client::services;
use sdm_proto::wire::v1;

#[derive(Subcommand, Debug)]
pub enum VmCommand {
    /// Start a VM on this host from a libvirt XML file, with its disks filled in from the catalog
    Start(start::StartVm),
    /// List the running VMs
    List {
        /// Filter by host
        #[arg(long, value_name = "WORKER")]
        host: Option<String>,
    },
    /// Show a running VM and its disks
    Show {
        /// VM name or UUID
        vm: String,
    },
    /// Shut a VM down and release its disks
    Stop(changes::StopVm),
    /// Hot-plug a disk into a running VM
    Attach(changes::AttachVmDisk),
    /// Hot-unplug a disk from a running VM
    Detach(changes::DetachVmDisk),
    /// Take a snapshot of all writable disks of a running VM at one instant
    Snapshot(changes::SnapshotVm),
}

impl VmCommand {
    pub async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        match self {
            Self::Start(start) => start.run(context).await,
            Self::List { host } => list(context, host).await,
            Self::Show { vm } => show(context, vm).await,
            Self::Stop(stop) => stop.run(context).await,
            Self::Attach(attach) => attach.run(context).await,
            Self::Detach(detach) => detach.run(context).await,
            Self::Snapshot(snapshot) => snapshot.run(context).await,
        }
    }
}

async fn list(context: &Context, host: Option<String>) -> Result<ExitCode, Failure> {
    let worker = parse_optional_reference("--host", host.as_deref())?;
    let list = list_all(context, async |link, page| {
        let request = v1::ListVmsRequest { page, worker: worker.clone() };
        services::vms(link).list_vms(request).await
    });
    context.printer.print(&list.await?.sorted_by(|vm| &vm.name))
}

async fn show(context: &Context, vm: String) -> Result<ExitCode, Failure> {
    let request = v1::GetVmRequest { vm };
    let answer = context.cluster.call(async |link| services::vms(link).get_vm(request.clone()).await).await?;
    context.printer.print(&Shown(answer.vm.unwrap_or_default()))
}
