//! `sdm vm reboot`, `resume`, `attach`, `detach`, `insert`, `eject` and `snapshot`.

use super::notes;
use crate::commands::common::feature_level::require_level;
use crate::commands::common::submit::Change;
use crate::commands::snapshot::name_of_now;
use crate::commands::snapshot::warn_of_freeze;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::output::one_line;
use crate::output::plural;
use crate::values::milliseconds;
use crate::values::parse_duration;
use crate::values::parse_name;
use crate::values::parse_reference;
use crate::views::TransactionText;
use clap::Args;
use sdm_client::MutationResponse;
use sdm_client::services;
use sdm_proto::feature_level::LEVEL_9;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use serde::Serialize;

#[derive(Args, Debug)]
pub struct RebootVm {
    /// VM name or UUID
    vm: String,
    #[command(flatten)]
    change: Change,
}

#[derive(Args, Debug)]
pub struct AttachVmDisk {
    /// VM name or UUID
    vm: String,
    /// Disk name or id
    disk: String,
    /// Attach read-only, which allows other readers
    #[arg(long)]
    read_only: bool,
    /// The device's name, such as vdb [default: the first free one]
    #[arg(long, value_name = "NAME")]
    device: Option<String>,
    /// The bus: virtio, scsi or usb [default: virtio, or scsi for a device such as sdb]
    #[arg(long, value_name = "BUS")]
    bus: Option<String>,
    /// Also change the stored definition, which is implied for a stopped VM
    #[arg(long)]
    persistent: bool,
    #[arg(skip)]
    cdrom: bool,
    #[command(flatten)]
    change: Change,
}

#[derive(Args, Debug)]
pub struct DetachVmDisk {
    /// VM name or UUID
    vm: String,
    /// Disk name or id
    disk: String,
    /// Also change the stored definition, which is implied for a stopped VM
    #[arg(long)]
    persistent: bool,
    #[command(flatten)]
    change: Change,
}

#[derive(Args, Debug)]
pub struct SnapshotVm {
    /// VM name or UUID
    vm: String,
    /// The snapshot's name on each disk [default: the current time, such as 20260131-093000-250]
    name: Option<String>,
    /// One-line description
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    description: String,
    /// Do not ask the guest agent to freeze the file systems
    #[arg(long)]
    no_freeze: bool,
    /// Fail unless the guest agent freezes the file systems
    #[arg(long, conflicts_with = "no_freeze")]
    require_freeze: bool,
    /// How long to wait for the freeze, from 1s to 2m [default: 45s]
    #[arg(long, value_name = "DURATION", conflicts_with = "no_freeze")]
    freeze_timeout: Option<String>,
    #[command(flatten)]
    change: Change,
}

#[derive(Args, Debug)]
pub struct ResumeVm {
    /// VM name or UUID
    vm: String,
    #[command(flatten)]
    change: Change,
}

#[derive(Args, Debug)]
pub struct InsertMedium {
    /// VM name or UUID
    vm: String,
    /// Name or id of a disk, such as an imported ISO image
    disk: String,
    /// The drive, such as sda [default: the first empty one]
    #[arg(long, value_name = "NAME")]
    device: Option<String>,
    /// Also change the stored definition, which is implied for a stopped VM
    #[arg(long)]
    persistent: bool,
    #[command(flatten)]
    change: Change,
}

#[derive(Args, Debug)]
pub struct EjectMedium {
    /// VM name or UUID
    vm: String,
    /// Disk name or id [default: the only medium]
    disk: Option<String>,
    /// Also change the stored definition, which is implied for a stopped VM
    #[arg(long)]
    persistent: bool,
    #[command(flatten)]
    change: Change,
}

#[derive(Serialize)]
pub(super) struct VmResult {
    pub(super) transaction: v1::Transaction,
    /// The name of the new snapshots; null for other commands.
    snapshot: Option<String>,
}

impl VmResult {
    pub(super) fn of(transaction: v1::Transaction) -> Self {
        Self { transaction, snapshot: None }
    }
}

impl Report for VmResult {
    fn text(&self) -> String {
        let txn = &self.transaction;
        txn.unfinished().unwrap_or_else(|| txn.done())
    }
}

impl RebootVm {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        require_level(context, "reboots", LEVEL_11).await?;
        let request = v1::RebootVmRequest { header: Some(header.clone()), vm: self.vm };
        let ask = context.cluster.call(async |link| services::vms(link).reboot_vm(request.clone()).await);
        let txn = self.change.submit_call(context, &header, &one_line(&format!("reboot {}", request.vm)), ask).await?;
        let pending = super::vm_of(context, &request.vm).await.map(|vm| vm.pending).unwrap_or_default();
        let notes = pending.iter().map(|change| format!("pending until the VM is stopped and started: {change}"));
        notes::print(context, txn.map(VmResult::of), notes.collect())
    }
}

impl AttachVmDisk {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        if self.persistent || self.cdrom {
            require_level(context, "definitions and CD-ROMs", LEVEL_9).await?;
        }
        let request = v1::AttachVmDiskRequest {
            header: Some(header.clone()),
            vm: self.vm,
            disk: parse_reference("DISK", &self.disk)?,
            read_only: self.read_only,
            persistent: self.persistent,
            cdrom: self.cdrom,
            device: super::disks::device_name(&self.device.unwrap_or_default()),
            bus: self.bus.unwrap_or_default().to_ascii_lowercase(),
        };
        let ask = context.cluster.call(async |link| services::vms(link).attach_vm_disk(request.clone()).await);
        let txn = self.change.submit_call(context, &header, &one_line(&format!("attach {}", self.disk)), ask).await?;
        print_plug(
            context,
            txn,
            &request.vm,
            self.persistent || is_in_definition(context, &request.vm, &request.disk).await,
        )
        .await
    }
}

impl DetachVmDisk {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let disk = parse_reference("DISK", &self.disk)?;
        if self.persistent {
            require_level(context, "definitions", LEVEL_9).await?;
        }
        let is_lasting = self.persistent || !is_in_definition(context, &self.vm, &disk).await;
        let request =
            v1::DetachVmDiskRequest { header: Some(header.clone()), vm: self.vm, disk, persistent: self.persistent };
        let ask = context.cluster.call(async |link| services::vms(link).detach_vm_disk(request.clone()).await);
        let txn = self.change.submit_call(context, &header, &one_line(&format!("detach {}", self.disk)), ask).await?;
        print_plug(context, txn, &request.vm, is_lasting).await
    }
}

/// Whether the VM has the disk now, and also at its next start.
async fn is_in_definition(context: &Context, vm: &str, disk: &str) -> bool {
    let disks = super::vm_of(context, vm).await.map(|vm| vm.disks).unwrap_or_default();
    disks.iter().any(|own| own.persistent && (own.disk == disk || own.disk_id == disk))
}

/// `is_lasting` tells whether the VM's definition agrees with the change.
async fn print_plug(
    context: &Context,
    txn: Option<v1::Transaction>,
    vm: &str,
    is_lasting: bool,
) -> Result<ExitCode, Failure> {
    let is_temporary =
        !is_lasting && super::vm_of(context, vm).await.is_ok_and(|vm| vm.defined && vm.state != "stopped");
    let note = "this change lasts only until the VM stops; to keep it, repeat it with the disk's name and --persistent";
    notes::print(context, txn.map(VmResult::of), Vec::from_iter(is_temporary.then(|| note.to_owned())))
}

impl ResumeVm {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let request = v1::ResumeVmRequest { header: Some(header.clone()), vm: self.vm };
        let ask = context.cluster.call(async |link| services::vms(link).resume_vm(request.clone()).await);
        submit_call(context, &self.change, &header, &format!("resume {}", request.vm), ask).await
    }
}

impl InsertMedium {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let Self { vm, disk, device, persistent, change } = self;
        AttachVmDisk { vm, disk, read_only: true, device, bus: None, persistent, cdrom: true, change }
            .run(context)
            .await
    }
}

impl EjectMedium {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let Self { vm, disk, persistent, change } = self;
        let disks = super::vm_of(context, &vm).await?.disks;
        let media: Vec<_> = disks.iter().filter(|found| found.cdrom).map(|found| &found.disk).collect();
        let is_hard_disk =
            |name: &String| disks.iter().any(|found| !found.read_only && [&found.disk, &found.disk_id].contains(&name));
        let only_medium = if media.len() == 1 { Some(media[0].clone()) } else { None };
        let Some(disk) = disk.or(only_medium).filter(|disk| !is_hard_disk(disk)) else {
            let message = match media.len() {
                0 => "the VM has no medium now; only its definition may still have one".to_owned(),
                count => {
                    format!("cannot tell which medium to eject; `sdm vm show` lists {}", plural(count as u64, "CD-ROM"))
                }
            };
            return Err(Refusal::new(Class::Precondition, Reason::NotAttached, message)
                .hint("name the disk: sdm vm eject VM DISK")
                .into());
        };
        DetachVmDisk { vm, disk, persistent, change }.run(context).await
    }
}

impl SnapshotVm {
    pub fn new(vm: String, name: Option<String>, description: String, change: Change) -> Self {
        Self { vm, name, description, no_freeze: false, require_freeze: false, freeze_timeout: None, change }
    }

    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let name: String = match &self.name {
            Some(name) => parse_name("NAME", name)?.into(),
            None => name_of_now(self.change.mutation.is_repetition())?,
        };
        let timeout = self.freeze_timeout.map(|text| parse_duration("--freeze-timeout", &text)).transpose()?;
        if self.require_freeze || timeout.is_some() {
            require_level(context, "--require-freeze and --freeze-timeout", LEVEL_9).await?;
        }
        let request = v1::SnapshotVmRequest {
            header: Some(header.clone()),
            vm: self.vm,
            name: name.clone(),
            description: self.description,
            no_freeze: self.no_freeze,
            require_freeze: self.require_freeze,
            // 0 would select the default.
            freeze_timeout_ms: timeout.map_or(0, |timeout| milliseconds(timeout).max(1)),
        };
        let ask = context.cluster.call(async |link| services::vms(link).snapshot_vm(request.clone()).await);
        let label = one_line(&format!("snapshot {name} of {}", request.vm));
        let txn = self.change.submit_call(context, &header, &label, ask).await?;
        let vm = super::vm_of(context, &request.vm).await;
        let notes = vm.map(|vm| notes::left_out(&vm, "not in the snapshot", |_| true)).unwrap_or_default();
        let Some(txn) = txn else { return notes::print(context, None::<VmResult>, notes) };
        // A snapshot that QEMU has taken always commits, even if its worker or the VM died before the result.
        if self.require_freeze && txn.outcome.as_ref().is_some_and(|outcome| !outcome.frozen()) {
            let message =
                format!("snapshot {name} was taken, but the guest's file systems are not known to have been frozen");
            let hint = format!("delete it from each disk, and repeat the command: sdm snapshot delete DISK {name}");
            return Err(Refusal::new(Class::Precondition, Reason::FreezeFailed, message).hint(hint).into());
        }
        warn_of_freeze(context, &txn);
        notes::print(context, Some(VmResult { transaction: txn, snapshot: Some(name) }), notes)
    }
}

pub(super) async fn submit_call<A: MutationResponse>(
    context: &Context,
    change: &Change,
    header: &v1::MutationHeader,
    label: &str,
    ask: impl Future<Output = Result<A, sdm_client::Error>>,
) -> Result<ExitCode, Failure> {
    let Some(txn) = change.submit_call(context, header, &one_line(label), ask).await? else {
        return Ok(ExitCode::Done);
    };
    context.printer.print(&VmResult::of(txn))
}
