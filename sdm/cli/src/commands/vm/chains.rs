//! `sdm vm delete-snapshot`, `revert` and `move`, which change all writable disks of a VM.

use super::changes::VmResult;
use super::notes;
use super::vm_of;
use crate::commands::common::JobMutation;
use crate::commands::common::confirm::Confirmation;
use crate::commands::common::feature_level::require_level;
use crate::commands::common::submit::Change;
use crate::commands::common::submit::plan_of;
use crate::commands::status_of;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::values::parse_name;
use crate::values::parse_reference;
use crate::views::TransactionText;
use clap::Args;
use sdm_client::MutationResponse;
use sdm_client::services;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::quoted;
use sdm_proto::text::shell_word;
use sdm_proto::wire::v1;
use serde::Serialize;

#[derive(Args, Debug)]
pub struct DeleteVmSnapshot {
    /// VM name or UUID
    vm: String,
    /// Snapshot name
    snapshot: String,
    #[command(flatten)]
    confirmed: Confirmation,
    #[command(flatten)]
    mutation: JobMutation,
}

#[derive(Args, Debug)]
pub struct RevertVm {
    /// VM name or UUID
    vm: String,
    /// Snapshot name
    snapshot: String,
    /// Allow discarding the snapshots that are newer
    #[arg(long)]
    discard_newer: bool,
    /// Power the VM off first if it runs
    #[arg(long)]
    stop: bool,
    #[command(flatten)]
    confirmed: Confirmation,
    #[command(flatten)]
    change: Change,
}

#[derive(Args, Debug)]
pub struct MoveVm {
    /// VM name or UUID
    vm: String,
    /// Name or id of the target domain
    #[arg(long, value_name = "DOMAIN")]
    to: String,
    /// Also move linked clones, and share their volumes with the disks in the target
    #[arg(long)]
    keep_sharing: bool,
    #[command(flatten)]
    mutation: JobMutation,
}

#[derive(Serialize)]
struct DiskResults {
    transactions: Vec<v1::Transaction>,
}

impl Report for DiskResults {
    fn text(&self) -> String {
        if self.transactions.is_empty() {
            "no disk had to be changed\n".to_owned()
        } else {
            self.transactions.iter().map(|txn| txn.done()).collect()
        }
    }
}

/// The change of one disk, which has passed its dry run.
struct DiskChange<'v> {
    disk: &'v v1::VmDisk,
    header: v1::MutationHeader,
    label: String,
}

/// Runs a transaction for each wanted disk, after a dry run for all of them. Repeating the command finishes the rest.
/// Returns `None` after a dry run.
async fn for_each_disk<A: MutationResponse>(
    context: &Context,
    mutation: &JobMutation,
    vm: &v1::Vm,
    is_wanted: impl Fn(&v1::VmDisk) -> bool,
    send: impl AsyncFn(String, v1::MutationHeader) -> Result<A, sdm_client::Error>,
) -> Result<Option<DiskResults>, Failure> {
    let mut parts = Vec::new();
    let mut transactions = Vec::new();
    for (number, disk) in (0..).zip(&vm.disks).filter(|(_, disk)| !disk.read_only && is_wanted(disk)) {
        let header = mutation.part(number)?.header()?;
        let plan = plan_of(send(disk.disk_id.clone(), v1::MutationHeader { dry_run: true, ..header.clone() }).await?)?;
        parts.push(DiskChange { disk, header, label: plan.summary });
    }
    for DiskChange { disk, header, label } in &parts {
        let ask = send(disk.disk_id.clone(), header.clone());
        transactions.extend(Change::<JobMutation>::default().submit_call(context, header, label, ask).await?);
    }
    let is_dry_run = transactions.len() < parts.len();
    Ok((!is_dry_run).then_some(DiskResults { transactions }))
}

pub(super) fn snapshot_position(vm: &v1::Vm, name: &str) -> Result<usize, Refusal> {
    vm.snapshots.iter().position(|snapshot| snapshot.name == name.trim()).ok_or_else(|| {
        let message = format!("no disk of VM {} has a snapshot {}", quoted(&vm.name), quoted(name));
        Refusal::new(Class::NotFound, Reason::SnapshotNotFound, message)
            .hint(format!("sdm vm snapshots {}", shell_word(&vm.name)))
    })
}

impl DeleteVmSnapshot {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let vm = vm_of(context, &self.vm).await?;
        let v1::VmSnapshot { name, disks, .. } = &vm.snapshots[snapshot_position(&vm, &self.snapshot)?];
        if !self.mutation.header()?.dry_run {
            self.confirmed.ask(&format!("delete snapshot {name} of {}", disks.join(", ")), &[]).await?;
        }
        let send = async |disk, header| {
            let request =
                v1::DeleteSnapshotRequest { header: Some(header), disk, snapshot: name.clone(), in_place: false };
            context.cluster.call(async |link| services::snapshots(link).delete_snapshot(request.clone()).await).await
        };
        let results = for_each_disk(context, &self.mutation, &vm, |disk| disks.contains(&disk.disk), send).await?;
        notes::print(context, results, Vec::new())
    }
}

impl MoveVm {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let to = parse_reference("--to", &self.to)?;
        if self.keep_sharing {
            require_level(context, "moves with --keep-sharing", LEVEL_10).await?;
        }
        let vm = vm_of(context, &self.vm).await?;
        let send = async |disk, header| {
            let request = v1::MoveDiskRequest {
                header: Some(header),
                disk,
                to_domain: to.clone(),
                keep_sharing: self.keep_sharing,
            };
            context.cluster.call(async |link| services::disks(link).move_disk(request.clone()).await).await
        };
        let is_elsewhere = |disk: &v1::VmDisk| disk.domain != to && disk.domain_id != to;
        let results =
            for_each_disk(context, &self.mutation, &vm, is_elsewhere, send).await.map_err(|mut failure| {
                if failure.refusal.reason == Reason::SharedVolume && !self.keep_sharing {
                    failure.refusal.hint =
                        format!("sdm vm move {} --to {to} --keep-sharing", shell_word(&vm.name)).into();
                }
                failure
            })?;
        notes::print(context, results, notes::left_out(&vm, "not moved", is_elsewhere))
    }
}

fn revert_notes(vm: &v1::Vm, name: &str, feature_level: u32) -> Vec<String> {
    let Some(snapshot) = vm.snapshots.iter().find(|snapshot| snapshot.name == name) else { return Vec::new() };
    // Nothing is pending after a revert, because the VM is stopped.
    let stopped = v1::Vm { pending: Vec::new(), ..vm.clone() };
    let mut notes = notes::left_out(&stopped, "not reverted", |_| true);
    notes.extend(notes::of_snapshot(snapshot, feature_level));
    if !snapshot.differences.is_empty() {
        let vm = shell_word(&vm.name);
        notes.push(format!(
            "the VM keeps its current definition; for the snapshot's: sdm vm xml {vm} --snapshot {name}"
        ));
    }
    notes
}

impl RevertVm {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let snapshot = String::from(parse_name("SNAPSHOT", &self.snapshot)?);
        let send = async |header| {
            let request = v1::RevertVmRequest {
                header: Some(header),
                vm: self.vm.clone(),
                snapshot: snapshot.clone(),
                discard_newer: self.discard_newer,
                stop: false,
            };
            context.cluster.call(async |link| services::vms(link).revert_vm(request.clone()).await).await
        };
        // The notes must not prevent the revert.
        let level = status_of(context).await.map_or(0, |status| status.feature_level);
        let notes = vm_of(context, &self.vm).await.map(|vm| revert_notes(&vm, &snapshot, level)).unwrap_or_default();
        if self.confirmed.prompts() && !header.dry_run {
            notes::warn(context, &notes);
        }
        // The cluster reports a running VM only when all disks have the snapshot.
        match send(v1::MutationHeader { dry_run: true, ..header.clone() }).await {
            Err(error) if self.stop && !header.dry_run && error.refusal.reason == Reason::VmRunning => {
                self.power_off(context).await?
            }
            Ok(_) | Err(_) => self.confirmed.review(&header, &send).await?,
        }
        let txn = self.change.submit_call(context, &header, "revert the VM", send(header.clone())).await?;
        notes::print(context, txn.map(VmResult::of), notes)
    }

    async fn power_off(&self, context: &Context) -> Result<(), Failure> {
        let vm = vm_of(context, &self.vm).await?;
        let position = snapshot_position(&vm, &self.snapshot)?;
        if !self.discard_newer
            && let Some(newer) = vm.snapshots.get(position + 1)
        {
            let message = format!("reverting would discard the newer snapshot {}", newer.name);
            return Err(Refusal::new(Class::Precondition, Reason::NewerSnapshots, message)
                .hint("pass --discard-newer")
                .into());
        }
        if let Some(v1::VmDisk { disk, .. }) = vm.disks.iter().find(|disk| !disk.read_only && !disk.persistent) {
            let message = format!("disk {disk} would not be reverted, because the VM's definition does not have it");
            let hint = format!("detach it, or add it: sdm vm attach {} {disk} --persistent", shell_word(&vm.name));
            return Err(Refusal::new(Class::Precondition, Reason::StaleDefinition, message).hint(hint).into());
        }
        let action =
            format!("power off VM {}, and discard all writes since snapshot {}", quoted(&vm.name), self.snapshot);
        self.confirmed.ask(&action, &[]).await?;
        let header = v1::MutationHeader { request_id: sdm_client::new_request_id(), ..self.change.mutation.header()? };
        let request = v1::StopVmRequest { header: Some(header.clone()), vm: vm.id, force: true };
        let stop = async |link| services::vms(link).stop_vm(request.clone()).await;
        <Change>::default().submit(context, &header, "power off the VM", stop).await.map(drop)
    }
}
