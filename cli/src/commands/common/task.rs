//! Starts a task in the cluster, sends it the data of disks, and reads its results.

use super::feature_level::require_level;
use super::list_all;
use super::submit::begin;
use crate::context::Begun;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::views::TransactionText;
use sdm_client::MutationResponse;
use sdm_client::services;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::wire::v1;
use serde::Serialize;

/// The clocks of the members that begin a task and its steps may differ by this much.
const CLOCK_DIFFERENCE_MAX_MS: u64 = 24 * 3_600_000;

/// `what` is a plural such as "drains".
pub async fn require_tasks(context: &Context, what: &str) -> Result<(), Failure> {
    require_level(context, what, LEVEL_11).await
}

/// Submits a request that is no dry run. The cluster may answer with the open task of an equal request.
pub async fn start<A: MutationResponse>(
    context: &Context,
    header: &v1::MutationHeader,
    call: impl Future<Output = Result<A, sdm_client::Error>>,
) -> Result<v1::Transaction, Failure> {
    let txn = begin(context, header, Begun::Transaction(header.request_id.clone()), call).await?.unwrap_or_default();
    if !txn.id.eq_ignore_ascii_case(&header.request_id) {
        context.in_flight.set(Begun::Transaction(txn.id.clone()));
        let message = format!("task {} of {} already does this, so no other one is started", txn.id, txn.initiator);
        context
            .printer
            .warn(&message, &format!("it keeps its rate limit; to change that: sdm job limit {} RATE", txn.id));
    }
    Ok(txn)
}

/// The import of one disk, for which a task waits.
#[derive(Debug)]
pub struct UploadStep {
    pub task_id: String,
    pub header: v1::MutationHeader,
    pub upload: v1::TaskUpload,
}

/// Sends each disk that the task asks for. `send` returns the committed import. A failure aborts the task.
pub async fn upload_disks(
    context: &Context,
    mutation: &super::Mutation,
    txn: &v1::Transaction,
    mut send: impl AsyncFnMut(UploadStep) -> Result<v1::Transaction, Failure>,
) -> Result<(), Failure> {
    if txn.task.as_ref().is_none_or(|task| task.uploads_left == 0) {
        return Ok(());
    }
    let id = &txn.id;
    context.in_flight.set(Begun::Transfer { id: id.clone(), is_id_given: mutation.is_repetition() });
    let uploads = async {
        let mut revision = 0;
        while let Some(task) = sdm_client::await_upload(&context.cluster, id, revision).await? {
            // An open step is the import that an interrupted command has begun.
            let request_id = if task.step_id.is_empty() { sdm_client::new_request_id() } else { task.step_id };
            let header = v1::MutationHeader { request_id, ..mutation.header()? };
            revision = send(UploadStep { task_id: id.clone(), header, upload: task.upload.unwrap_or_default() })
                .await?
                .revision;
        }
        Ok::<_, Failure>(())
    };
    let result = tokio::select! {
        result = uploads => result,
        never = sdm_client::renew_task(&context.cluster, id) => match never {},
    };
    if let Err(failure) = result {
        if !sdm_client::try_abort(&context.cluster, id, &failure.refusal.reason).await {
            let message = format!(
                "task {id} is still open; unless it has all data, the cluster aborts it soon, and deletes its new disks"
            );
            context.printer.warn(&message, &format!("sdm txn show {id}"));
        }
        // The task's own refusal already says what stays.
        let is_of_task = failure.request_id.as_ref() == Some(id);
        return Err(if is_of_task { failure } else { context.with_remaining_vms(failure.of_request(id), id).await });
    }
    context.in_flight.set(Begun::Transaction(id.clone()));
    Ok(())
}

/// The committed steps of these kinds, oldest first.
pub async fn steps_of(
    context: &Context,
    task: &v1::Transaction,
    kinds: &[&str],
) -> Result<Vec<v1::Transaction>, Failure> {
    let request = v1::ListTransactionsRequest {
        object: format!("txn/{}", task.id),
        since_unix_ms: task.began_unix_ms.saturating_sub(CLOCK_DIFFERENCE_MAX_MS),
        with_history: true,
        ..Default::default()
    };
    let listed = list_all(context, async |link, page| {
        services::transactions(link).list_transactions(v1::ListTransactionsRequest { page, ..request.clone() }).await
    });
    let mut steps = listed.await?.items;
    steps.retain(|step| step.task_id == task.id && step.phase == "committed" && kinds.contains(&step.kind.as_str()));
    Ok(steps)
}

/// The result of `--no-wait`.
#[derive(Serialize)]
struct Started<'t> {
    task_id: &'t str,
    transaction: &'t v1::Transaction,
}

impl Report for Started<'_> {
    fn text(&self) -> String {
        self.transaction.unfinished().unwrap_or_default()
    }
}

/// Prints a task that the command has not waited for.
pub fn print_started(context: &Context, txn: &v1::Transaction) -> Result<ExitCode, Failure> {
    context.printer.print(&Started { task_id: &txn.id, transaction: txn })
}

pub fn is_open(txn: &v1::Transaction) -> bool {
    sdm_client::outcome_of(txn).is_none()
}
