//! `sdm replica`: incremental backups of disks.
//!
//! - `settings`: `create` and `set`.
//! - `tasks`: `sync`, `promote` and `delete`, which wait for the replica's task.
//! - `restore`, `directory`: `restore`, from the cluster's catalog or from the manifests in a directory.
//! - `vm`: the definition of a restored or promoted VM.

pub mod directory;
mod restore;
mod settings;
mod tasks;
mod vm;

use clap::Subcommand;
use sdm_client::services;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use serde::Serialize;

use crate::commands::common::list_all;
use crate::commands::disk::VerifyDisk;
use crate::commands::disk::VerifyResult;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::values::parse_name;
use crate::views::ReplicaDetail;

#[derive(Subcommand, Debug)]
#[command(defer = true)]
pub enum ReplicaCommand {
    /// Create a replica of disks or of a running VM, optionally with a schedule
    Create(settings::CreateReplica),
    /// Add a restore point now
    Sync(tasks::SyncReplica),
    /// List replicas with the age of their newest points
    List,
    /// Show a replica with its settings, its last error and its points
    Show {
        /// Replica name
        replica: String,
    },
    /// Change a replica's schedule, retention or rate limit
    Set(settings::SetReplica),
    /// Verify all points against their recorded checksums
    ///
    /// The exit codes are those of `sdm disk verify`.
    Verify {
        /// Replica name
        replica: String,
    },
    /// Copy a restore point to new disks
    Restore(restore::RestoreReplica),
    /// Make a replica's disks ordinary disks, with the data of the newest point
    Promote(tasks::RemoveReplica),
    /// Delete a replica with all its points
    Delete(tasks::RemoveReplica),
}

#[derive(Serialize)]
struct Verified {
    replica: String,
    disks: Vec<VerifyResult>,
}

impl Report for Verified {
    fn text(&self) -> String {
        self.disks.iter().map(Report::text).collect()
    }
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
            Self::Show { replica } => context.printer.print(&ReplicaDetail(replica_of(context, &replica).await?)),
            Self::Set(set) => set.run(context).await,
            Self::Verify { replica } => verify(context, &replica).await,
            Self::Restore(restore) => Box::pin(restore.run(context)).await,
            Self::Promote(remove) => remove.promote(context).await,
            Self::Delete(remove) => remove.delete(context).await,
        }
    }
}

async fn replica_of(context: &Context, name: &str) -> Result<v1::Replica, Failure> {
    let request = v1::GetReplicaRequest { replica: parse_name("REPLICA", name)?.into() };
    Ok(context
        .cluster
        .call(async |link| services::replicas(link).get_replica(request.clone()).await)
        .await?
        .replica
        .unwrap_or_default())
}

fn no_point(replica: &str) -> Refusal {
    Refusal::new(Class::NotFound, Reason::PointNotFound, format!("replica {replica} has no restore point"))
        .hint(format!("sdm replica sync {replica}"))
}

async fn verify(context: &Context, name: &str) -> Result<ExitCode, Failure> {
    let replica = replica_of(context, name).await?;
    if replica.points.is_empty() {
        return Err(no_point(&replica.name).into());
    }
    let (mut disks, mut exit_code) = (Vec::new(), ExitCode::Done);
    for v1::ReplicaDisk { disk, .. } in replica.disks {
        let (result, own) = VerifyDisk { disk }.verify(context, true).await?;
        disks.push(result);
        if own != ExitCode::Done && exit_code != ExitCode::Aborted {
            exit_code = own;
        }
    }
    context.printer.print(&Verified { replica: replica.name, disks })?;
    Ok(exit_code)
}
