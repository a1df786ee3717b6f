//! `sdm vm rename`, `delete` and `acknowledge`.

use super::changes::VmResult;
use super::changes::submit_call;
use super::definitions;
use super::notes;
use super::notes::Noted;
use super::several;
use super::several::Answer;
use super::vm_of;
use crate::commands::common::confirm::Confirmation;
use crate::commands::common::confirm::Question;
use crate::commands::common::feature_level::require_level;
use crate::commands::common::list_all;
use crate::commands::common::submit::Change;
use crate::commands::common::submit::plan_of;
use crate::commands::domain::all_domains;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::output::detail;
use crate::output::plural;
use crate::values::parse_reference;
use crate::views::COLLECTION_PENDING;
use crate::views::TransactionText;
use clap::Args;
use sdm_client::services;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::vm::UEFI_PART;
use sdm_proto::wire::v1;
use serde::Serialize;

#[derive(Args, Debug)]
pub struct RenameVm {
    /// VM name or UUID
    vm: String,
    /// New name
    name: String,
    #[command(flatten)]
    change: Change,
}

#[derive(Args, Debug)]
pub struct DeleteVm {
    /// VM names or UUIDs
    #[arg(required = true, value_name = "VM")]
    vms: Vec<String>,
    /// Do not delete this disk; can be repeated
    #[arg(long, value_name = "DISK", value_delimiter = ',')]
    keep: Vec<String>,
    #[command(flatten)]
    confirmed: Confirmation,
    #[command(flatten)]
    change: Change,
}

#[derive(Args, Debug)]
pub struct AcknowledgeVm {
    /// VM name or UUID
    vm: String,
    #[command(flatten)]
    change: Change,
}

#[derive(Serialize)]
#[serde(transparent)]
struct DeletionResult(VmResult);

impl Report for DeletionResult {
    fn text(&self) -> String {
        let txn = &self.0.transaction;
        txn.unfinished().unwrap_or_else(|| txn.done() + &detail(COLLECTION_PENDING))
    }
}

impl RenameVm {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        require_level(context, "renames of VMs", LEVEL_10).await?;
        let send = async |header| {
            let request =
                v1::RenameVmRequest { header: Some(header), vm: self.vm.clone(), name: self.name.trim().to_owned() };
            context.cluster.call(async |link| services::vms(link).rename_vm(request.clone()).await).await
        };
        let mut notes = definitions::warnings(&header, &send).await;
        notes.push(
            "the disks keep their names; change a Pacemaker resource or an sdm-vm@ unit that has the old name"
                .to_owned(),
        );
        let txn = self.change.submit_call(context, &header, "rename the VM", send(header.clone())).await?;
        notes::print(context, txn.map(VmResult::of), notes)
    }
}

impl DeleteVm {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        several::check_request_id(&self.vms, &self.change.mutation)?;
        several::refuse_for_several(&self.vms, "--keep", !self.keep.is_empty())?;
        let keep: Vec<String> =
            self.keep.iter().map(|disk| parse_reference("--keep", disk)).collect::<Result<_, _>>()?;
        require_level(context, "deletions of VMs", LEVEL_10).await?;
        if let [vm] = &self.vms[..] {
            self.confirmed.review(&header, async |header| send_deletion(context, vm, &keep, header).await).await?;
        } else {
            self.confirmed.review_with(&header, async |_| self.question(context).await.map(Some)).await?;
        }
        let delete = async |position: usize| self.delete(context, &self.vms[position], &keep).await;
        several::for_each(context, &self.vms, delete).await
    }

    async fn question(&self, context: &Context) -> Result<Question, Failure> {
        let mut details = Vec::new();
        for vm in &self.vms {
            let header = v1::MutationHeader { dry_run: true, ..self.change.mutation.header()? };
            let plan = plan_of(send_deletion(context, vm, &[], header).await?)?;
            details.push(plan.summary);
            details.extend(plan.warnings);
        }
        Ok(Question { action: format!("delete {}", plural(self.vms.len() as u64, "VM")), details })
    }

    async fn delete(
        &self,
        context: &Context,
        vm: &str,
        keep: &[String],
    ) -> Result<Answer<Noted<DeletionResult>>, Failure> {
        let header = self.change.mutation.header()?;
        // A repeated request no longer finds the VM.
        let notes = match vm_of(context, vm).await {
            Ok(vm) => [remaining_parts(context, &vm).await?, permanence(context, &vm, keep).await?].concat(),
            Err(_) => Vec::new(),
        };
        let ask = send_deletion(context, vm, keep, header.clone());
        if header.dry_run {
            let plan = plan_of(ask.await?)?;
            notes::warn(context, &notes);
            return Ok(Answer::Planned(Box::new(plan.into())));
        }
        let txn = self.change.submit_call(context, &header, "delete the VM", ask).await?.unwrap_or_default();
        Ok(Answer::Done(Noted { result: DeletionResult(VmResult::of(txn)), notes }))
    }
}

async fn send_deletion(
    context: &Context,
    vm: &str,
    keep: &[String],
    header: v1::MutationHeader,
) -> Result<v1::DeleteVmResponse, sdm_client::Error> {
    let request = v1::DeleteVmRequest { header: Some(header), vm: vm.to_owned(), keep: keep.to_vec() };
    context.cluster.call(async |link| services::vms(link).delete_vm(request.clone()).await).await
}

/// A note if a disk will not be in the trash. Without a terminal, no prompt has said that.
async fn permanence(context: &Context, vm: &v1::Vm, keep: &[String]) -> Result<Vec<String>, Failure> {
    let is_kept = |disk: &v1::VmDisk| disk.read_only || keep.contains(&disk.disk) || keep.contains(&disk.disk_id);
    let mut domains = all_domains(context).await?.items;
    domains.retain(|domain| vm.disks.iter().any(|disk| disk.domain_id == domain.id && !is_kept(disk)));
    let note = |v1::Domain { name, .. }| {
        format!("domain {name} has no trash; to keep deleted disks: sdm domain set {name} --retention 7d")
    };
    Ok(domains.into_iter().filter(|domain| domain.retention_ms == 0).map(note).collect())
}

async fn remaining_parts(context: &Context, vm: &v1::Vm) -> Result<Vec<String>, Failure> {
    let mut notes = notes::unmanaged(vm, "not deleted");
    if vm.firmware.iter().any(|part| part != UEFI_PART) {
        notes.push(format!(
            "a host on which it ran keeps its TPM's keys in {}/{} until sdm next starts a VM there",
            sdm_vm_xml::TPM_DIRECTORY,
            vm.id
        ));
    }
    let replicas = list_all(context, async |link, page| {
        services::replicas(link).list_replicas(v1::ListReplicasRequest { page }).await
    });
    for replica in replicas.await?.items.iter().filter(|replica| replica.vm_id == vm.id) {
        let what = match replica.points.iter().rfind(|point| point.has_vm && !point.damaged) {
            Some(point) if !point.missing.is_empty() => {
                format!("whose newest sound point {} lacks {}", point.name, point.missing.join(", "))
            }
            Some(point) => format!("from which `sdm vm restore` brings the VM back as of {}", point.name),
            None => "which has no sound point of the whole VM".to_owned(),
        };
        notes.push(format!(
            "not deleted: replica {0}, {what}; to delete its points: sdm replica delete {0}",
            replica.name
        ));
    }
    Ok(notes)
}

impl AcknowledgeVm {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        require_level(context, "acknowledgements", LEVEL_10).await?;
        let request = v1::AcknowledgeVmRequest { header: Some(header.clone()), vm: self.vm };
        let ask = context.cluster.call(async |link| services::vms(link).acknowledge_vm(request.clone()).await);
        submit_call(context, &self.change, &header, "acknowledge the VM", ask).await
    }
}
