//! `sdm replica sync`, `promote` and `delete`. Each starts a task in the cluster, and follows its transactions.

use crate::commands::common::task;
use crate::commands::vm::definitions;
use crate::commands::vm::notes;
use crate::output::detail;
use std::time::Duration;

use clap::Args;
use sdm_client::services;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use serde::Serialize;

use super::replica_of;
use crate::commands::common::confirm::Confirmation;
use crate::commands::common::submit::Change;
use crate::commands::common::wait_for_outcome;
use crate::commands::txn::remembered_transaction;
use crate::context::Begun;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::output::bytes_text;
use crate::values::parse_name;
use crate::views::COLLECTION_PENDING;
use crate::views::TransactionText;

/// How soon the replica is read again while its task is between two transactions.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How long a failed sync waits for the error of its cleanup.
const LAST_LOOK: Duration = Duration::from_secs(2);

#[derive(Args, Debug)]
#[command(
    after_help = "The sync continues if this command is interrupted. To cancel it, abort its transaction, which `sdm txn \
    list --open` shows.\n\nExample: sdm replica sync web"
)]
pub struct SyncReplica {
    /// Replica name
    pub replica: String,
    /// Compare all data instead of trusting the anchor
    #[arg(long)]
    pub compare: bool,
    #[command(flatten)]
    pub change: Change,
}

#[derive(Args, Debug)]
pub struct RemoveReplica {
    /// Replica name
    replica: String,
    #[command(flatten)]
    confirmed: Confirmation,
    #[command(flatten)]
    change: Change,
}

#[derive(Serialize)]
struct SyncResult {
    transaction: v1::Transaction,
    replica: String,
    /// Null with `--no-wait`.
    point: Option<v1::ReplicaPoint>,
    /// The points that the retention or a repair has dropped.
    expired: Vec<String>,
}

impl Report for SyncResult {
    fn text(&self) -> String {
        let Self { replica, .. } = self;
        let Some(v1::ReplicaPoint { name, method, method_reason, allocated_bytes, .. }) = &self.point else {
            return format!("started a sync of replica {replica}\nnext: sdm txn watch {}\n", self.transaction.id);
        };
        let why = if method_reason.is_empty() { String::new() } else { format!(", because {method_reason}") };
        let expired: String = self.expired.iter().map(|name| format!("the retention has dropped {name}\n")).collect();
        format!("backed up {replica} as {name}: {}, {method}{why}\n{expired}", bytes_text(*allocated_bytes))
    }
}

#[derive(Serialize)]
struct RemovalResult {
    transaction: v1::Transaction,
    /// The disks that a promotion has made ordinary disks.
    disks: Vec<v1::ReplicaDisk>,
    /// The VM that it has defined on them.
    vm: Option<String>,
}

impl Report for RemovalResult {
    fn text(&self) -> String {
        if let Some(unfinished) = self.transaction.unfinished() {
            return unfinished;
        }
        let line = |disk: &v1::ReplicaDisk| {
            if disk.standing != "source" {
                format!("disk {} has only older points of {}\n", disk.disk, disk.source)
            } else {
                format!("disk {} has the data of {}, and can be written\n", disk.disk, disk.source)
            }
        };
        self.transaction.done()
            + &self.disks.iter().map(line).collect::<String>()
            + &super::start_hint(self.vm.as_deref())
    }
}

#[derive(Serialize)]
struct DeletionResult {
    #[serde(flatten)]
    removal: RemovalResult,
    #[serde(skip)]
    replica: String,
    #[serde(skip)]
    has_waited: bool,
}

impl Report for DeletionResult {
    fn text(&self) -> String {
        let Self { removal, replica, has_waited } = self;
        let txn = &removal.transaction;
        if let Some(unfinished) = txn.unfinished().filter(|_| txn.phase != "running") {
            return unfinished;
        }
        if *has_waited {
            return txn.done() + &detail(COLLECTION_PENDING);
        }
        format!("started the deletion of replica {replica}{}\nnext: sdm replica show {replica}\n", txn.mark())
    }
}

/// Waits until the task that `txn` has started ends; below feature level 12, `txn` commits before that. Returns the
/// replica, unless it is gone.
pub(super) async fn follow(
    context: &Context,
    name: &str,
    txn: &v1::Transaction,
) -> Result<Option<v1::Replica>, Failure> {
    context.in_flight.set(Begun::ReplicaTask(name.to_owned()));
    let mut pause = POLL_INTERVAL;
    loop {
        let replica = match replica_of(context, name).await {
            Err(failure) if failure.refusal.reason == Reason::ReplicaNotFound => return Ok(None),
            replica => replica?,
        };
        let Some(task) = replica.task.as_ref().filter(|task| task.id == txn.id) else {
            let task = replica.last_task.clone().filter(|task| task.id == txn.id).unwrap_or_default();
            let Some(error) = &task.error else { return Ok(Some(replica)) };
            warn_of_cleanup(context, &replica, &txn.id);
            return Err(task_failure(error).of_request(&txn.id));
        };
        if task.transaction_id.is_empty() {
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(Duration::from_secs(1));
        } else if let Some(step) = remembered_transaction(context, &task.transaction_id).await {
            // The replica records the outcome.
            let label = step.summary.clone();
            _ = wait_for_outcome(&context.cluster, step, &label, context.printer.format).await;
            pause = POLL_INTERVAL;
        }
    }
}

/// The replica, if the task of this request was its last one. A cluster that is unavailable is not asked for long.
async fn ended_by(context: &Context, name: &str, request_id: &str) -> Option<v1::Replica> {
    let replica = tokio::time::timeout(LAST_LOOK, replica_of(context, name)).await.ok()?.ok()?;
    replica.last_task.as_ref().is_some_and(|task| task.id == request_id).then_some(replica)
}

/// The task has ended, so the exit codes that suggest a retry at another member do not apply.
pub(super) fn task_failure(error: &v1::Refusal) -> Failure {
    let failure = Failure::from(Refusal::from(error));
    if matches!(failure.refusal.class, Class::Timeout | Class::Unavailable) {
        failure.ending(ExitCode::Aborted)
    } else {
        failure
    }
}

pub(super) fn cleanup_error<'r>(replica: &'r v1::Replica, txn_id: &str) -> Option<&'r v1::Refusal> {
    replica.last_task.as_ref().filter(|task| task.id == txn_id)?.cleanup_error.as_ref()
}

fn warn_of_cleanup(context: &Context, replica: &v1::Replica, txn_id: &str) {
    if let Some(error) = cleanup_error(replica, txn_id) {
        context.printer.warn(&format!("the cleanup failed: {}", error.message), &error.hint);
    }
}

pub(super) fn warn_of_omissions(context: &Context, replica: &v1::Replica) {
    if let Some(split) = &replica.split {
        context.printer.warn(&split.message, &split.hint);
    }
    for omission in &replica.omissions {
        context.printer.warn(&format!("replica {} leaves out {}", replica.name, omission.text), &omission.hint);
    }
}

/// Says what a sync has found in the replica's files, and what its repair has cost below feature level 11.
fn warn_of_damage(context: &Context, before: &v1::Replica, after: &v1::Replica) {
    for garbage in after.held_garbage.iter().filter(|id| !before.held_garbage.contains(id)) {
        let message =
            format!("the replica was repaired; the points that needed its damaged file are in garbage {garbage}");
        context.printer.warn(&message, &format!("to free their space: sdm gc unhold {garbage}"));
    }
    for held in before.points.iter().filter(|point| point.held) {
        let is_unchanged = after.points.iter().any(|point| point.name == held.name && point.disks == held.disks);
        if !is_unchanged && after.held_garbage != before.held_garbage {
            let message = format!("point {} was on hold, but needed the damaged file", held.name);
            context.printer.warn(&message, "keep the garbage on hold for as long as you need that point's intact data");
        }
    }
    if let Some(damage) = &after.damage {
        context.printer.warn(&damage.message, &damage.hint);
    }
}

pub(super) fn lost_points(before: &v1::Replica, after: &v1::Replica) -> Vec<String> {
    let is_lost = |old: &&v1::ReplicaPoint| after.points.iter().all(|kept| kept.name != old.name);
    before.points.iter().filter(is_lost).map(|old| old.name.clone()).collect()
}

impl SyncReplica {
    pub async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let replica = String::from(parse_name("REPLICA", &self.replica)?);
        let request =
            v1::SyncReplicaRequest { header: Some(header.clone()), replica: replica.clone(), compare: self.compare };
        let before = replica_of(context, &replica).await?;
        let sync = async |link| services::replicas(link).sync_replica(request.clone()).await;
        let submitted = self.change.submit(context, &header, &format!("sync replica {replica}"), sync).await;
        if submitted.is_err()
            && let Some(after) = ended_by(context, &replica, &header.request_id).await
        {
            warn_of_cleanup(context, &after, &header.request_id);
        }
        let Some(transaction) = submitted? else { return Ok(ExitCode::Done) };
        let mut point = None;
        let mut expired = Vec::new();
        if self.change.waits() {
            let after = follow(context, &replica, &transaction).await?.unwrap_or_default();
            warn_of_cleanup(context, &after, &transaction.id);
            warn_of_damage(context, &before, &after);
            warn_of_omissions(context, &after);
            expired = lost_points(&before, &after);
            let message = format!("the sync has ended, but replica {replica} does not have its point");
            let missing = Refusal::new(Class::Aborted, Reason::PointNotFound, message)
                .hint(format!("sdm replica show {replica}"));
            point = Some(after.points.into_iter().find(|point| point.sync_id == transaction.id).ok_or(missing)?);
        }
        context.printer.print(&SyncResult { transaction, replica, point, expired })
    }
}

impl RemoveReplica {
    /// It does not wait for the deletion of the anchors, because the source's storage may be lost.
    pub(super) async fn promote(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let replica = String::from(parse_name("REPLICA", &self.replica)?);
        // A repeated request finds the replica gone.
        let v1::Replica { mut disks, points, .. } = replica_of(context, &replica).await.unwrap_or_default();
        let has_vm = points.last().is_some_and(|point| point.has_vm);
        if has_vm {
            task::require_tasks(context, "promotions of VMs").await?;
        }
        let send = async |header| {
            let request = v1::PromoteReplicaRequest { header: Some(header), replica: replica.clone(), define_vm: true };
            context.cluster.promote_replica(&request).await
        };
        if !self.confirmed.prompts() {
            notes::warn(context, &definitions::warnings(&header, &send).await);
        }
        self.confirmed.review(&header, &send).await?;
        let call = async {
            let response = send(header.clone()).await?;
            if !response.disks.is_empty() {
                disks.clone_from(&response.disks);
            }
            Ok(response)
        };
        let Some(transaction) = self.change.submit_call(context, &header, "promote the replica", call).await? else {
            return Ok(ExitCode::Done);
        };
        let vm = transaction.objects.iter().find_map(|object| object.strip_prefix("vm/")).map(str::to_owned);
        context.printer.print(&RemovalResult {
            transaction,
            vm,
            disks: disks.into_iter().filter(|disk| !disk.disk.is_empty()).collect(),
        })
    }

    pub(super) async fn delete(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let replica = String::from(parse_name("REPLICA", &self.replica)?);
        let send = async |header| {
            let request = v1::DeleteReplicaRequest { header: Some(header), replica: replica.clone() };
            context.cluster.call(async |link| services::replicas(link).delete_replica(request.clone()).await).await
        };
        self.confirmed.review(&header, &send).await?;
        let Some(transaction) =
            self.change.submit_call(context, &header, "delete the replica", send(header.clone())).await?
        else {
            return Ok(ExitCode::Done);
        };
        if self.change.waits() {
            follow(context, &replica, &transaction).await?;
        }
        let removal = RemovalResult { transaction, disks: Vec::new(), vm: None };
        context.printer.print(&DeletionResult { removal, replica, has_waited: self.change.waits() })
    }
}
