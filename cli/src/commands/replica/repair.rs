//! `sdm replica repair`: copies a replica's damaged and absent files back from a mirror.

use super::directory_of;
use super::file_tests;
use super::inspect::Verified;
use super::inspect::verify_in_cluster;
use super::not_mounted;
use super::replica_of;
use super::tool::ToolArgs;
use crate::commands::common::Mutation;
use crate::commands::common::wait_for_outcome;
use crate::commands::disk::disk_of;
use crate::commands::status_of;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::transfer::import::temporary_directory;
use crate::transfer::import::unwritable;
use clap::Args;
use sdm_client::LockSession;
use sdm_mirror::repair::copy_back;
use sdm_mirror::site::Listing;
use sdm_mirror::site::Site;
use sdm_mirror::tool::Tool;
use sdm_mirror::tool::is_remote;
use sdm_proto::feature_level::LEVEL_12;
use sdm_proto::limits::SESSION_TTL;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::runtime::BootClock;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::volume_service_client::VolumeServiceClient;
use serde::Serialize;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// As long as other commands wait for their locks.
const LOCK_WAIT: Duration = Duration::from_secs(5 * 60);
/// The lock also ends with its lease.
const CLOSE_WITHIN: Duration = Duration::from_secs(5);

#[derive(Args, Debug)]
#[command(
    after_help = "Run it on a host that mounts the replica's domain, as a user who may write its files. A remote file needs \
    its space in TMPDIR.\n\nExamples: sdm replica repair web --from site2:/srv/backups/web\n          \
    sdm replica repair web --from s3:backups --rclone"
)]
pub struct RepairReplica {
    /// Replica name
    replica: String,
    /// The mirror, or a directory above it, local or remote
    #[arg(long, value_name = "PLACE")]
    from: String,
    #[command(flatten)]
    tool: ToolArgs,
}

#[derive(Serialize)]
struct Repaired {
    /// The ids of the volumes that were copied back.
    repaired: Vec<String>,
    /// Why the other damaged volumes were not, by their ids.
    failed: BTreeMap<String, String>,
    /// The verification afterwards.
    verification: Verified,
}

impl Report for Repaired {
    fn text(&self) -> String {
        let mut text: String = self.repaired.iter().map(|volume| format!("volume {volume} is copied back\n")).collect();
        if self.repaired.is_empty() && self.failed.is_empty() {
            text += "no file is damaged\n";
        }
        text + &self.verification.text()
    }
}

struct Repair<'r> {
    context: &'r Context,
    tool: Tool,
    listing: Listing,
    replica: v1::Replica,
    /// Whether the workers can create a lost directory again.
    has_recreation: bool,
    repaired: Vec<String>,
    failed: BTreeMap<String, String>,
}

impl Repair<'_> {
    fn is_damaged(&self, volume: &v1::Volume) -> bool {
        self.replica.files.iter().any(|file| file.volume_id == volume.id && file.result == "damaged")
    }

    /// Has a worker write all that the disk's directory has apart from its points.
    async fn rewrite_records(&self, disk: &str) -> Result<(), Failure> {
        let context = self.context;
        let request =
            v1::RepairProjectionRequest { header: Some(Mutation::default().header()?), disk: disk.to_owned() };
        let repair = async |link| VolumeServiceClient::new(link).repair_projection(request.clone()).await;
        let txn = context.cluster.call(repair).await?.transaction.unwrap_or_default();
        wait_for_outcome(&context.cluster, txn, "repair the directory", context.printer.format).await.map(drop)
    }

    /// Holds the disk's lock meanwhile, so that no sync or merge reads or replaces the files.
    async fn repair_locked(&mut self, disk: &str) -> Result<(), Failure> {
        let mut session = LockSession::open(&self.context.cluster, SESSION_TTL, Arc::new(BootClock)).await?;
        let lost = session.lost();
        let resource = v1::LockedResource { resource: format!("disk/{disk}"), mode: "X".to_owned() };
        let repair = async {
            session.acquire(vec![resource], LOCK_WAIT, format!("repair of replica {}", self.replica.name)).await?;
            self.repair_files(disk).await
        };
        let result = tokio::select! {
            result = repair => result,
            cause = lost => Err(cause.hint("repeat the command").into()),
        };
        _ = session.close(CLOSE_WITHIN).await;
        result
    }

    async fn repair_files(&mut self, disk: &str) -> Result<(), Failure> {
        let printer = self.context.printer;
        let v1::Disk { name, volumes, .. } = disk_of(self.context, disk).await?;
        let leaf = volumes.last().map(|volume| volume.id.clone());
        for volume in &volumes {
            let has_new_leaf = self.has_recreation && leaf.as_ref() == Some(&volume.id) && volume.digest.is_empty();
            if !self.is_damaged(volume) || has_new_leaf {
                continue;
            }
            let scratch = tempfile::tempdir_in(temporary_directory()).map_err(|error| unwritable(&error))?;
            let mut tests = file_tests(self.context);
            if let Some(cause) = copy_back(&self.tool, &self.listing, volume, scratch.path(), &mut tests).await? {
                printer.warn(&format!("volume {} of {name} is not repaired: {cause}", volume.id), "");
                self.failed.insert(volume.id.clone(), cause);
                continue;
            }
            self.repaired.push(volume.id.clone());
            if !volume.legal {
                let hint = format!("sdm volume set-legal {} --reason TEXT", volume.id);
                printer.warn(&format!("volume {} is still marked illegal", volume.id), &hint);
            }
        }
        Ok(())
    }

    /// Returns the disks that have damage.
    async fn repair_disks(&mut self) -> Result<Vec<String>, Failure> {
        let mut disks = Vec::new();
        for own in self.replica.disks.clone().into_iter().filter(|own| !own.disk_id.is_empty()) {
            let volumes = disk_of(self.context, &own.disk_id).await?.volumes;
            if !volumes.iter().any(|volume| self.is_damaged(volume)) {
                continue;
            }
            if self.has_recreation {
                self.rewrite_records(&own.disk_id).await?;
            }
            self.repair_locked(&own.disk_id).await?;
            disks.push(own.disk_id);
        }
        Ok(disks)
    }
}

impl RepairReplica {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let tool = self.tool.at(&self.from)?;
        if !is_remote(&self.from)
            && let Err(error) = std::fs::read_dir(Path::new(&self.from))
        {
            let message = format!("--from: {:?} cannot be read: {error}", self.from);
            let hint = "name the mirror's directory; a remote place has the form HOST:PATH";
            return Err(Refusal::new(Class::NotFound, Reason::FileNotFound, message).hint(hint).into());
        }
        let replica = replica_of(context, &self.replica).await?;
        let directory = directory_of(&replica)?;
        if !directory.ancestors().nth(2).is_some_and(Path::is_dir) {
            return Err(not_mounted(directory).into());
        }
        let (mut verification, mut exit_code) = verify_in_cluster(context, &replica.name).await?;
        let replica = replica_of(context, &replica.name).await?;
        let listing = if replica.damage.is_some() { tool.list().await? } else { Listing::new() };
        let has_recreation = status_of(context).await?.feature_level >= LEVEL_12;
        let mut repair =
            Repair { context, tool, listing, replica, has_recreation, repaired: Vec::new(), failed: BTreeMap::new() };
        let disks = repair.repair_disks().await?;
        if !disks.is_empty() {
            (verification, exit_code) = verify_in_cluster(context, &repair.replica.name).await?;
        }
        // Only files that are verified get the names by which mirrors find them.
        if has_recreation && !disks.is_empty() && exit_code != ExitCode::Done {
            for disk in &disks {
                repair.rewrite_records(disk).await?;
            }
            (verification, exit_code) = verify_in_cluster(context, &repair.replica.name).await?;
        }
        context.printer.print(&Repaired { repaired: repair.repaired, failed: repair.failed, verification })?;
        Ok(exit_code)
    }
}
