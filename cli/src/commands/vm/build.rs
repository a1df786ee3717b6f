//! Runs the task of `sdm vm create` or `sdm vm clone`, and reports the new VMs.

use super::definitions;
use super::notes;
use crate::commands::common::JobMutation;
use crate::commands::common::submit::Change;
use crate::commands::common::task;
use crate::commands::common::task::UploadStep;
use crate::context::Context;
use crate::output::Failure;
use crate::output::bytes_text;
use sdm_client::MutationResponse;
use sdm_proto::reason::Reason;
use sdm_proto::wire::v1;
use serde::Serialize;

#[derive(Serialize)]
pub(super) struct NewVm {
    pub vm: String,
    /// In the order of the source's disks.
    disks: Vec<String>,
    seed: Option<String>,
}

pub(super) struct Built {
    /// `None` after a dry run.
    pub task_id: Option<String>,
    pub vms: Vec<NewVm>,
    /// The space that the new disks would take; `None` unless this is a dry run.
    pub bytes: Option<u64>,
    pub notes: Vec<String>,
}

pub(super) enum BuildOutcome {
    /// The command has not waited.
    Open(Box<v1::Transaction>),
    Ended(Built),
}

impl Built {
    fn new(task: v1::Task, task_id: Option<String>) -> Self {
        let new_vm =
            |v1::TaskVm { name, disks, seed }| NewVm { vm: name, disks, seed: (!seed.is_empty()).then_some(seed) };
        let bytes = task_id.is_none().then_some(task.total_bytes);
        Self { task_id, vms: task.vms.into_iter().map(new_vm).collect(), bytes, notes: task.notes }
    }
}

/// `bytes` is set after a dry run.
pub(super) fn text_of(vms: &[NewVm], bytes: Option<u64>) -> String {
    let verb = if bytes.is_some() { "would create" } else { "created" };
    let mut text = String::new();
    for new in vms {
        let disks: Vec<&str> = new.disks.iter().chain(&new.seed).map(String::as_str).collect();
        let parts = if disks.is_empty() { String::new() } else { format!(" with {}", disks.join(", ")) };
        text += &format!("{verb} VM {}{parts}\n", new.vm);
    }
    if let Some(bytes) = bytes {
        text += &format!("the new disks would take {}\ndry run: nothing was changed\n", bytes_text(bytes));
    }
    text
}

pub(super) fn start_hint(vm: &str) -> String {
    format!("next, on the host that is to run it: sdm vm start {vm}\n")
}

/// `preview` takes the task from the response to a dry run. `upload` sends the data of one disk.
pub(super) async fn run<A: MutationResponse + Clone>(
    context: &Context,
    change: &Change<JobMutation>,
    send: impl AsyncFn(v1::MutationHeader) -> Result<A, sdm_client::Error>,
    preview: fn(A) -> Option<v1::Task>,
    upload: impl AsyncFnMut(UploadStep) -> Result<v1::Transaction, Failure>,
) -> Result<BuildOutcome, Failure> {
    let header = change.mutation.header()?;
    if header.dry_run {
        let response = send(header).await.map_err(|error| with_name_hint(error.into()))?;
        notes::warn(context, &response.clone().into_parts().1.unwrap_or_default().warnings);
        return Ok(BuildOutcome::Ended(Built::new(preview(response).unwrap_or_default(), None)));
    }
    notes::warn(context, &definitions::warnings(&header, &send).await);
    let txn = task::start(context, &header, send(header.clone())).await.map_err(with_name_hint)?;
    task::upload_disks(context, &change.mutation, &txn, upload).await?;
    let label = txn.summary.clone();
    let txn = change.outcome(context, txn, &label).await?;
    if task::is_open(&txn) {
        notes::warn(context, &txn.task.clone().unwrap_or_default().notes);
        return Ok(BuildOutcome::Open(Box::new(txn)));
    }
    Ok(BuildOutcome::Ended(Built::new(txn.task.unwrap_or_default(), Some(txn.id))))
}

fn with_name_hint(mut failure: Failure) -> Failure {
    if failure.refusal.reason == Reason::DiskExists {
        failure.refusal.hint = "choose another name for the VM, or rename that disk: sdm disk rename DISK NAME".into();
    } else if failure.refusal.reason == Reason::VmExists {
        failure.refusal.hint = "choose another name; `sdm vm list` lists the VMs".into();
    }
    failure
}
