//! `sdm replica`: incremental backups of disks.
//!
//! - `settings`: `create`, `set`, `hold` and `unhold`.
//! - `tasks`: `sync`, `promote` and `delete`, which wait for the replica's task.
//! - `inspect`: `show` and `verify`.
//! - `restore`: `restore`. `points` selects what it reads from a directory.
//! - `directory`, `stored_files`: the manifests and the files of a replica in a directory.

pub mod directory;
mod inspect;
mod points;
mod restore;
mod settings;
mod stored_files;
mod tasks;

use crate::output::one_line;
use clap::Subcommand;
use sdm_client::services;
use sdm_proto::text::shell_word;
use sdm_proto::wire::v1;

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
    Show(inspect::InspectReplica),
    /// Change a replica's schedule, retention, disks or rate limit
    Set(settings::SetReplica),
    /// Keep a restore point from expiring
    Hold(settings::HoldPoint),
    /// Let a held restore point expire again
    Unhold(settings::HoldPoint),
    /// Verify all points against their recorded checksums
    ///
    /// The exit codes are those of `sdm disk verify`.
    Verify(inspect::InspectReplica),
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
            Self::Show(inspect) => inspect.show(context).await,
            Self::Set(set) => set.run(context).await,
            Self::Hold(hold) => hold.run(context, true).await,
            Self::Unhold(hold) => hold.run(context, false).await,
            Self::Verify(inspect) => inspect.verify(context).await,
            Self::Restore(restore) => Box::pin(restore.run(context)).await,
            Self::Promote(remove) => remove.promote(context).await,
            Self::Delete(remove) => remove.delete(context).await,
        }
    }
}

async fn replica_of(context: &Context, name: &str) -> Result<v1::Replica, Failure> {
    let request = v1::GetReplicaRequest { replica: parse_name("REPLICA", name)?.into() };
    let get = async |link| services::replicas(link).get_replica(request.clone()).await;
    Ok(context.cluster.call(get).await?.replica.unwrap_or_default())
}

fn start_hint(vm: Option<&str>) -> String {
    vm.map(|name| format!("the VM is defined; start it on a host: sdm vm start {}\n", one_line(&shell_word(name))))
        .unwrap_or_default()
}
