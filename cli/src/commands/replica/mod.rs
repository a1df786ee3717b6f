//! `sdm replica`: incremental backups of disks.
//!
//! - `settings`: `create`, `set`, `hold`, `unhold` and `drop`.
//! - `tasks`: `sync`, `promote` and `delete`, which wait for the replica's task.
//! - `inspect`: `show` and `verify`.
//! - `restore`: `restore`. `points` prepares what it reads from a directory, and `salvage` reads a damaged point.
//! - `mirror`, `repair`: copy files to and from a mirror. `tool` has their options for rsync and rclone.

mod inspect;
mod mirror;
mod points;
mod repair;
pub(super) mod restore;
mod salvage;
pub(super) mod settings;
pub(super) mod tasks;
mod tool;

use crate::output::Progress;
use crate::output::one_line;
use clap::Subcommand;
use sdm_client::services;
use sdm_mirror::directory::StoredReplica;
use sdm_mirror::directory::read_replica;
use sdm_mirror::stored_files::FileTests;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::shell_word;
use sdm_proto::wire::v1;
use std::path::Path;

use crate::commands::common::list_all;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::values::parse_name;

#[derive(Subcommand, Debug)]
#[command(defer = true)]
pub enum ReplicaCommand {
    /// Create a replica of disks or of a VM, optionally with a schedule
    Create(settings::CreateReplica),
    /// Add a restore point now
    Sync(tasks::SyncReplica),
    /// List replicas with the age of their newest points
    List,
    /// Show a replica with its settings, its points and the checks of its files
    Show(inspect::ShowReplica),
    /// Change a replica's schedule, retention, VM, disks or rate limit
    Set(settings::SetReplica),
    /// Keep a restore point from expiring
    Hold(settings::HoldPoint),
    /// Let a held restore point expire again
    Unhold(settings::HoldPoint),
    /// Verify all points against their recorded checksums
    ///
    /// The exit codes are those of `sdm disk verify`.
    Verify(inspect::InspectReplica),
    /// Copy a replica's points to another site with rsync or rclone
    ///
    /// The mirror loses only expired points, and only after all new ones have arrived. The command exits 10 if the
    /// replica lacks a point's files or has damage; it then copies the other points, and deletes nothing.
    Mirror(mirror::MirrorReplica),
    /// Copy damaged and absent files back from a mirror
    ///
    /// The command verifies the replica before and afterwards, and has the exit codes of `sdm replica verify`.
    Repair(repair::RepairReplica),
    /// Destroy damaged restore points
    Drop(settings::DropPoints),
    /// Copy a restore point to new disks, or restore a VM over itself
    Restore(restore::RestoreReplica),
    /// Make a replica's disks ordinary disks, with the data of the newest point
    Promote(tasks::RemoveReplica),
    /// Delete a replica with all its points
    Delete(tasks::RemoveReplica),
}

impl ReplicaCommand {
    pub async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        match self {
            Self::Create(create) => create.run(context).await,
            Self::Sync(sync) => sync.run(context).await,
            Self::List => {
                let list = list_all(context, async |link, page| {
                    services::replicas(link).list_replicas(v1::ListReplicasRequest { page }).await
                });
                context.printer.print(&list.await?)
            }
            Self::Show(show) => show.run(context).await,
            Self::Set(set) => set.run(context).await,
            Self::Hold(hold) => hold.run(context, true).await,
            Self::Unhold(hold) => hold.run(context, false).await,
            Self::Verify(inspect) => inspect.verify(context).await,
            Self::Mirror(mirror) => mirror.run(context).await,
            Self::Repair(repair) => repair.run(context).await,
            Self::Drop(drop) => drop.run(context).await,
            Self::Restore(restore) => Box::pin(restore.run(context)).await,
            Self::Promote(remove) => remove.promote(context).await,
            Self::Delete(remove) => remove.delete(context).await,
        }
    }
}

pub(super) async fn replica_of(context: &Context, name: &str) -> Result<v1::Replica, Failure> {
    let request = v1::GetReplicaRequest { replica: parse_name("REPLICA", name)?.into() };
    let get = async |link| services::replicas(link).get_replica(request.clone()).await;
    Ok(context.cluster.call(get).await?.replica.unwrap_or_default())
}

/// The directory in which the replica's files have their stable names. This host must have the domain at the same path.
fn directory_of(replica: &v1::Replica) -> Result<&Path, Refusal> {
    if replica.directory.is_empty() {
        let message = format!(
            "replica {} has no directory: it is in a block domain or a forgotten one, or the feature level is below 10",
            replica.name
        );
        return Err(Refusal::new(Class::Precondition, Reason::BadReplica, message)
            .hint("for a copy at another site, create a second replica in a file domain"));
    }
    Ok(Path::new(&replica.directory))
}

fn file_tests(context: &Context) -> FileTests {
    let format = context.printer.format;
    FileTests::new(Box::new(move |volume| {
        let mut progress = Progress::begin(&format!("verify {volume}"), format);
        progress.state("reading the file");
        Box::new(progress)
    }))
}

/// Warns of the files that cannot be read.
async fn read_directory(context: &Context, path: &Path, name: &str, id: &str) -> Result<StoredReplica, Failure> {
    let stored = read_replica(path, name, id).await?;
    for file in &stored.skipped {
        context.printer.warn(&format!("{} is skipped: {}", file.path.display(), file.cause), "");
    }
    Ok(stored)
}

fn not_mounted(path: &Path) -> Refusal {
    let message = format!("this host does not have the replica's directory {}", path.display());
    Refusal::new(Class::NotFound, Reason::FileNotFound, message).hint(
        "run the command on a host that mounts the replica's domain; if this one does: sdm replica verify REPLICA",
    )
}

fn start_hint(vm: Option<&str>) -> String {
    vm.map(|name| format!("next, on the host that is to run it: sdm vm start {}\n", one_line(&shell_word(name))))
        .unwrap_or_default()
}
