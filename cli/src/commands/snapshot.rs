//! `sdm snapshot`: creates, lists, deletes and reverts to snapshots of a disk. It passes a VM on to `sdm vm`.

use super::common::submit::Change;
use super::disk::DiskResult;
use super::disk::Verb;
use crate::commands::common::JobMutation;
use crate::commands::common::confirm::Confirmation;
use crate::commands::common::list_all;
use crate::commands::disk_of;
use crate::commands::vm::DeleteVmSnapshot;
use crate::commands::vm::RevertVm;
use crate::commands::vm::SnapshotVm;
use crate::commands::vm::VmCommand;
use crate::commands::vm::vm_of;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::output::bytes_text;
use crate::output::detail;
use crate::values::parse_name;
use crate::values::parse_reference;
use crate::views::Shown;
use crate::views::TransactionText;
use clap::Args;
use clap::Subcommand;
use sdm_client::services;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::snapshot_service_client::SnapshotServiceClient;
use serde::Serialize;

#[derive(Subcommand, Debug)]
#[command(defer = true)]
pub enum SnapshotCommand {
    /// Create a snapshot of a disk or of all disks of a VM, also while the VM runs
    Create(CreateSnapshot),
    /// List the snapshots of a disk or a VM, oldest first
    List {
        /// Name or id of a disk, or else of a VM
        disk: String,
        /// Also list the anchors, which backups keep for themselves
        #[arg(long)]
        all: bool,
    },
    /// Show a snapshot
    Show {
        /// Disk name or id
        disk: String,
        /// Snapshot name or id
        snapshot: String,
    },
    /// Delete a snapshot by merging it with the layer above; the disk's content is unchanged
    Delete(DeleteSnapshot),
    /// Revert a disk or a stopped VM to a snapshot, discarding everything written since
    Revert(RevertSnapshot),
}

#[derive(Args, Debug)]
#[command(after_help = "Example: sdm snapshot create web-01 before-upgrade")]
pub struct CreateSnapshot {
    /// Name or id of a disk, or else of a VM
    disk: String,
    /// Snapshot name, unique within the disk [default: the current time, such as 20260131-093000-250]
    name: Option<String>,
    /// One-line description
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    description: String,
    #[command(flatten)]
    change: Change,
}

#[derive(Args, Debug)]
#[command(after_help = "Example: sdm snapshot delete web-01 before-upgrade")]
pub struct DeleteSnapshot {
    /// Name or id of a disk, or else of a VM
    disk: String,
    /// Snapshot name or id, or the volume id of a deleted snapshot that is not merged yet
    snapshot: String,
    /// Merge into the layer above instead of a new file, which needs space only for the snapshot's data
    #[arg(long)]
    in_place: bool,
    #[command(flatten)]
    confirmed: Confirmation,
    #[command(flatten)]
    change: Change<JobMutation>,
}

#[derive(Args, Debug)]
#[command(after_help = "Example: sdm snapshot revert web-01 before-upgrade")]
pub struct RevertSnapshot {
    /// Name or id of a disk, or else of a VM
    disk: String,
    /// Snapshot name or id
    snapshot: String,
    /// Also delete the snapshots that are newer
    #[arg(long)]
    discard_newer: bool,
    #[command(flatten)]
    confirmed: Confirmation,
    #[command(flatten)]
    change: Change,
}

#[derive(Serialize)]
struct SnapshotResult {
    transaction: v1::Transaction,
    snapshot: Option<v1::Snapshot>,
}

impl Report for SnapshotResult {
    fn text(&self) -> String {
        let txn = &self.transaction;
        if let Some(unfinished) = txn.unfinished() {
            return unfinished;
        }
        match &self.snapshot {
            Some(snapshot) => format!(
                "created snapshot {} of disk {} ({}){}{}\n",
                snapshot.name,
                snapshot.disk,
                bytes_text(snapshot.virtual_size),
                detail(format!("   id {}", snapshot.id)),
                txn.mark()
            ),
            None => txn.done(),
        }
    }
}

impl SnapshotCommand {
    pub async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        match self {
            Self::Create(CreateSnapshot { disk, name, description, change }) if is_vm(context, &disk).await? => {
                run_for_vm(context, VmCommand::Snapshot(SnapshotVm::new(disk, name, description, change))).await
            }
            Self::List { disk, all } if is_vm(context, &disk).await? => {
                run_for_vm(context, VmCommand::Snapshots { vm: disk, all }).await
            }
            Self::Delete(DeleteSnapshot { disk, snapshot, in_place: false, confirmed, change })
                if is_vm(context, &disk).await? =>
            {
                run_for_vm(
                    context,
                    VmCommand::DeleteSnapshot(DeleteVmSnapshot { vm: disk, snapshot, confirmed, change }),
                )
                .await
            }
            Self::Revert(RevertSnapshot { disk, snapshot, discard_newer, confirmed, change })
                if is_vm(context, &disk).await? =>
            {
                let revert = RevertVm { vm: disk, snapshot, discard_newer, stop: false, confirmed, change };
                run_for_vm(context, VmCommand::Revert(revert)).await
            }
            Self::Create(create) => create.run(context).await,
            Self::List { disk, all } => list(context, &parse_reference("DISK", &disk)?, all).await,
            Self::Show { disk, snapshot } => {
                let disk = parse_reference("DISK", &disk)?;
                let snapshot = snapshot_of(context, &disk, &parse_reference("SNAPSHOT", &snapshot)?).await?;
                context.printer.print(&Shown(snapshot))
            }
            Self::Delete(delete) => delete.run(context).await,
            Self::Revert(revert) => revert.run(context).await,
        }
    }
}

/// A disk comes before a VM of the same name.
async fn is_vm(context: &Context, name: &str) -> Result<bool, Failure> {
    if let Ok(reference) = parse_reference("DISK", name) {
        match disk_of(context, &reference).await {
            Err(failure) if failure.refusal.reason == Reason::DiskNotFound => {}
            Err(failure) if failure.refusal.class == Class::Unavailable => return Err(failure),
            Ok(_) | Err(_) => return Ok(false),
        }
    }
    Ok(vm_of(context, name).await.is_ok())
}

async fn run_for_vm(context: &Context, command: VmCommand) -> Result<ExitCode, Failure> {
    Box::pin(command.run(context)).await
}

impl CreateSnapshot {
    async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let name = match &self.name {
            Some(name) => parse_name("NAME", name)?.into(),
            None => name_of_now(self.change.mutation.is_repetition())?,
        };
        let disk = parse_reference("DISK", &self.disk)?;
        let request = v1::CreateSnapshotRequest {
            header: Some(header.clone()),
            disk: disk.clone(),
            name: name.clone(),
            description: self.description.clone(),
        };
        let create = async |link| SnapshotServiceClient::new(link).create_snapshot(request.clone()).await;
        let label = format!("snapshot {name} of {}", self.disk);
        let Some(txn) = self.change.submit(context, &header, &label, create).await? else { return Ok(ExitCode::Done) };
        warn_of_freeze(context, &txn);
        let snapshot = if txn.outcome.is_some() { snapshot_of(context, &disk, &name).await.ok() } else { None };
        context.printer.print(&SnapshotResult { transaction: txn, snapshot })
    }
}

/// Prints what went wrong with the freeze of a guest's file systems.
pub(super) fn warn_of_freeze(context: &Context, txn: &v1::Transaction) {
    let Some(outcome) = txn.outcome.as_ref().filter(|outcome| !outcome.warning.is_empty()) else { return };
    let hint = if outcome.frozen() {
        "check qemu-guest-agent and its freeze hooks in the guest"
    } else {
        "the snapshot may be only crash-consistent; `sdm vm snapshot VM --require-freeze` fails instead"
    };
    context.printer.warn(&outcome.warning, hint);
}

/// Generates a name from the current time. With `--request-id` this is refused, because a retry would get another name.
pub(super) fn name_of_now(is_repetition: bool) -> Result<String, Failure> {
    if is_repetition {
        let message = "--request-id requires a snapshot NAME, because the default name changes with each retry";
        return Err(Failure::new(Class::Invalid, Reason::NameMissing, message));
    }
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    Ok(name_at(u64::try_from(since.as_millis()).unwrap_or_default()))
}

/// Includes milliseconds, because scripts take several snapshots per second.
fn name_at(unix_ms: u64) -> String {
    let text = crate::output::utc_text(unix_ms);
    let digits = |part: &str| part.chars().filter(char::is_ascii_digit).collect::<String>();
    let (date, time) = text.split_once('T').unwrap_or((text.as_str(), ""));
    format!("{}-{}-{:03}", digits(date), digits(time), unix_ms % 1000)
}

impl DeleteSnapshot {
    async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let request = v1::DeleteSnapshotRequest {
            header: None,
            disk: parse_reference("DISK", &self.disk)?,
            snapshot: parse_reference("SNAPSHOT", &self.snapshot)?,
            in_place: self.in_place,
        };
        let send = async |header| {
            let request = v1::DeleteSnapshotRequest { header: Some(header), ..request.clone() };
            context
                .cluster
                .call(async |link| SnapshotServiceClient::new(link).delete_snapshot(request.clone()).await)
                .await
        };
        self.confirmed.review(&header, &send).await?;
        let label = format!("delete snapshot {} of {}", self.snapshot, self.disk);
        let ask = send(header.clone());
        let txn = self.change.submit_call(context, &header, &label, ask).await?;
        DiskResult::print(context, Verb::Change, txn).await
    }
}

impl RevertSnapshot {
    async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let request = v1::RevertSnapshotRequest {
            header: None,
            disk: parse_reference("DISK", &self.disk)?,
            snapshot: parse_reference("SNAPSHOT", &self.snapshot)?,
            discard_newer: self.discard_newer,
        };
        let send = async |header| {
            let request = v1::RevertSnapshotRequest { header: Some(header), ..request.clone() };
            context
                .cluster
                .call(async |link| SnapshotServiceClient::new(link).revert_snapshot(request.clone()).await)
                .await
        };
        self.confirmed.review(&header, &send).await?;
        let label = format!("revert {} to {}", self.disk, self.snapshot);
        let ask = send(header.clone());
        let txn = self.change.submit_call(context, &header, &label, ask).await?;
        DiskResult::print(context, Verb::Change, txn).await
    }
}

async fn list(context: &Context, disk: &str, all: bool) -> Result<ExitCode, Failure> {
    let list = list_all(context, async |link, page| {
        let request = v1::ListSnapshotsRequest { page, disk: disk.to_owned() };
        services::snapshots(link).list_snapshots(request).await
    });
    context.printer.print(&list.await?.without("backup anchor", |snapshot| !snapshot.anchor_of.is_empty(), all))
}

async fn snapshot_of(context: &Context, disk: &str, snapshot: &str) -> Result<v1::Snapshot, Failure> {
    let request = v1::GetSnapshotRequest { disk: disk.to_owned(), snapshot: snapshot.to_owned() };
    let get = async |link| SnapshotServiceClient::new(link).get_snapshot(request.clone()).await;
    let answer = context.cluster.call(get).await?;
    let missing =
        || Failure::new(Class::NotFound, Reason::SnapshotNotFound, format!("disk {disk} has no snapshot {snapshot}"));
    answer.snapshot.ok_or_else(missing)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshots_in_the_same_second_have_different_names() {
        let first = 1_769_852_730_009;
        assert_eq!(name_at(first), "20260131-094530-009");
        assert_ne!(name_at(first), name_at(first + 1));
        assert!(parse_name("NAME", &name_at(first)).is_ok());
    }
}
