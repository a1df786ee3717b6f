//! `sdm vm delete-snapshot`, `revert` and `move`, which change all writable disks of a VM.

use super::changes::VmResult;
use super::notes;
use super::vm_of;
use crate::commands::common::JobMutation;
use crate::commands::common::confirm::Confirmation;
use crate::commands::common::confirm::Question;
use crate::commands::common::submit::Change;
use crate::commands::common::submit::plan_of;
use crate::commands::common::task;
use crate::commands::status_of;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::output::detail;
use crate::output::one_line;
use crate::values::parse_name;
use crate::values::parse_reference;
use crate::views::DryRunView;
use crate::views::TransactionText;
use clap::Args;
use sdm_client::MutationResponse;
use sdm_proto::reason::Reason;
use sdm_proto::text::shell_word;
use sdm_proto::wire::v1;
use serde::Serialize;

#[derive(Args, Debug)]
pub struct DeleteVmSnapshot {
    /// VM name or UUID
    pub vm: String,
    /// Snapshot name
    pub snapshot: String,
    #[command(flatten)]
    pub confirmed: Confirmation,
    #[command(flatten)]
    pub change: Change<JobMutation>,
}

#[derive(Args, Debug)]
pub struct RevertVm {
    /// VM name or UUID
    pub vm: String,
    /// Snapshot name
    pub snapshot: String,
    /// Allow discarding the snapshots that are newer
    #[arg(long)]
    pub discard_newer: bool,
    /// Power the VM off first if it runs
    #[arg(long)]
    pub stop: bool,
    #[command(flatten)]
    pub confirmed: Confirmation,
    #[command(flatten)]
    pub change: Change,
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
    change: Change<JobMutation>,
}

#[derive(Serialize)]
struct DiskResults {
    task_id: String,
    transactions: Vec<v1::Transaction>,
    #[serde(skip)]
    summary: String,
}

impl Report for DiskResults {
    fn text(&self) -> String {
        if self.transactions.is_empty() {
            "no disk had to be changed\n".to_owned()
        } else {
            let steps: String = self.transactions.iter().map(TransactionText::done).collect();
            format!("{}done: {}\n", detail(steps), one_line(&self.summary))
        }
    }
}

/// Runs a task that changes each disk with a step of this kind.
async fn change_disks<A: MutationResponse>(
    context: &Context,
    (change, header): (&Change<JobMutation>, &v1::MutationHeader),
    step_kind: &str,
    notes: Vec<String>,
    call: impl Future<Output = Result<A, sdm_client::Error>>,
) -> Result<ExitCode, Failure> {
    if header.dry_run {
        context.printer.print(&DryRunView::from(plan_of(call.await?)?))?;
        notes::warn(context, &notes);
        return Ok(ExitCode::Done);
    }
    let txn = task::start(context, header, call).await?;
    let label = txn.summary.clone();
    let txn = change.outcome(context, txn, &label).await?;
    if task::is_open(&txn) {
        notes::warn(context, &notes);
        return task::print_started(context, &txn);
    }
    let transactions = task::steps_of(context, &txn, &[step_kind]).await?;
    notes::print(context, Some(DiskResults { task_id: txn.id, transactions, summary: txn.summary }), notes)
}

impl DeleteVmSnapshot {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        task::require_tasks(context, "deletions of a VM's snapshots").await?;
        let send = async |header| {
            let request = v1::DeleteVmSnapshotRequest {
                header: Some(header),
                vm: self.vm.clone(),
                snapshot: self.snapshot.clone(),
            };
            context.cluster.delete_vm_snapshot(&request).await
        };
        let question = async |dry_run| {
            let plan = plan_of(send(dry_run).await?)?;
            Ok(Question::unless_repeated(plan.log_entries, plan.summary, plan.steps))
        };
        self.confirmed.review_with(&header, question).await?;
        let code =
            change_disks(context, (&self.change, &header), "snapshot-delete", Vec::new(), send(header.clone())).await?;
        if !header.dry_run && self.change.waits() {
            self.warn_of_remains(context).await;
        }
        Ok(code)
    }

    async fn warn_of_remains(&self, context: &Context) {
        let Ok(vm) = vm_of(context, &self.vm).await else { return };
        let Ok(v1::VmSnapshot { name, detached_disks, .. }) = vm.snapshot_named(&self.snapshot) else { return };
        for disk in detached_disks {
            let message = format!("snapshot {name} stays on disk {disk}, which is in use elsewhere");
            context.printer.warn(&message, &format!("sdm snapshot delete {disk} {name}"));
        }
    }
}

impl MoveVm {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let to = parse_reference("--to", &self.to)?;
        task::require_tasks(context, "moves of VMs").await?;
        let vm = vm_of(context, &self.vm).await?;
        let notes = notes::left_out(&vm, "not moved", |disk| disk.domain != to && disk.domain_id != to);
        let request = v1::MoveVmRequest {
            header: Some(header.clone()),
            vm: self.vm,
            to_domain: to.clone(),
            keep_sharing: self.keep_sharing,
        };
        let call = context.cluster.move_vm(&request);
        change_disks(context, (&self.change, &header), "disk-move", notes, call).await.map_err(|mut failure| {
            if failure.refusal.reason == Reason::SharedVolume && !self.keep_sharing {
                failure.refusal.hint = format!("sdm vm move {} --to {to} --keep-sharing", shell_word(&vm.name)).into();
            }
            failure
        })
    }
}

fn revert_notes(vm: &v1::Vm, name: &str, feature_level: u32) -> Vec<String> {
    let Some(snapshot) = vm.snapshots.iter().find(|snapshot| snapshot.name == name) else { return Vec::new() };
    // Nothing is pending after a revert, because the VM is stopped.
    let stopped = v1::Vm { pending: Vec::new(), ..vm.clone() };
    let mut notes = notes::left_out(&stopped, "not reverted", |_| true);
    notes.extend(snapshot.notes(feature_level));
    for disk in &snapshot.detached_disks {
        notes.push(format!(
            "not reverted: disk {disk}, which the VM had at the snapshot; to revert it too: sdm snapshot revert {disk} {name}"
        ));
    }
    for part in &snapshot.unknown_firmware {
        notes
            .push(format!("not reverted: the firmware's {part} state, which the cluster did not have at the snapshot"));
    }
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
                stop: self.stop,
            };
            context.cluster.revert_vm(&request).await
        };
        // The notes must not prevent the revert.
        let level = status_of(context).await.map_or(0, |status| status.feature_level);
        let vm = vm_of(context, &self.vm).await.ok();
        let notes = vm.as_ref().map(|vm| revert_notes(vm, &snapshot, level)).unwrap_or_default();
        if self.stop && vm.is_some_and(|vm| vm.state != "stopped") {
            task::require_tasks(context, "reverts of running VMs").await?;
        }
        if self.confirmed.prompts() && !header.dry_run {
            notes::warn(context, &notes);
        }
        self.confirmed.review(&header, &send).await?;
        let txn = self.change.submit_call(context, &header, "revert the VM", send(header.clone())).await?;
        notes::print(context, txn.map(VmResult::of), notes)
    }
}
