//! `sdm replica mirror`: copies the points of a replica to another site, and tells the cluster.

use super::directory_of;
use super::file_tests;
use super::not_mounted;
use super::replica_of;
use super::tool::ToolArgs;
use crate::commands::common::Mutation;
use crate::commands::status_of;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::output::one_line;
use clap::Args;
use rustix::fs::Mode;
use rustix::process::umask;
use sdm_client::services;
use sdm_client::transfer::cannot_read;
use sdm_mirror::blocking;
use sdm_mirror::tool::Tool;
use sdm_mirror::tool::is_remote;
use sdm_mirror::tool::join;
use sdm_mirror::transfer::Mirrored;
use sdm_mirror::transfer::Round;
use sdm_mirror::transfer::UnknownPoint;
use sdm_mirror::transfer::present_files;
use sdm_mirror::transfer::remedy;
use sdm_proto::feature_level::LEVEL_12;
use sdm_proto::human::plural;
use sdm_proto::mount_check::Holder;
use sdm_proto::mount_check::holder_of;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::values::points::missing_disk_note;
use sdm_proto::values::points::no_point;
use sdm_proto::wire::v1;
use serde::Serialize;
use std::collections::BTreeMap;
use std::path::Path;

/// A merge or the collector can replace files during a transfer. The next round then copies their successors.
const ROUNDS_MAX: u32 = 3;

#[derive(Args, Debug)]
#[command(after_help = "Run it on a host that mounts the replica's domain.\n\n\
    Examples: sdm replica mirror web --to site2:/srv/backups/web\n          \
    sdm replica mirror web --to s3:backups --rclone -- --bwlimit=10M")]
pub struct MirrorReplica {
    /// Replica name
    replica: String,
    /// A directory, local or remote, as the tool takes it; the mirror is its subdirectory NAME-ID, and nothing else changes
    #[arg(long, value_name = "PLACE")]
    to: String,
    /// Keep the expired files too, as a bucket with object lock requires
    #[arg(long)]
    no_delete: bool,
    /// Omit rsync's --fsync, for an rsync older than 3.2.4; a power cut can then damage the mirror
    #[arg(long)]
    no_fsync: bool,
    #[command(flatten)]
    tool: ToolArgs,
}

#[derive(Serialize)]
struct MirrorResult {
    replica: String,
    mirror: String,
    /// The points whose files were transferred, or existed already. Oldest first.
    points: Vec<String>,
    /// Why the other points were not, by their names.
    skipped: BTreeMap<String, String>,
    /// Whether the mirror has lost its expired files.
    deleted: bool,
    /// The points that the replica has lost, and that the mirror keeps until the retention ends them.
    only_in_mirror: Vec<String>,
}

impl Report for MirrorResult {
    fn text(&self) -> String {
        let count = plural(self.points.len() as u64, "point");
        let newest = self.points.last().map_or("", String::as_str);
        let mut text = format!(
            "mirrored {count} of replica {} to {}; the newest is {newest}\n",
            self.replica,
            one_line(&self.mirror)
        );
        if !self.only_in_mirror.is_empty() {
            let points = self.only_in_mirror.join(", ");
            text += &format!("the mirror keeps these points, which the replica lacks, until they expire: {points}\n");
        }
        text
    }
}

impl MirrorReplica {
    /// Refuses a place that is no directory of this host, is not mounted, or is in the replica's own domain.
    fn check_local_target(&self, context: &Context, directory: &Path) -> Result<(), Failure> {
        let invalid = |message: String, hint: &str| {
            Failure::from(Refusal::new(Class::Invalid, Reason::BadPath, message).hint(hint))
        };
        let Some(target) = Path::new(&self.to).canonicalize().ok().filter(|path| path.is_dir()) else {
            let message = format!("--to: {:?} is not a directory", self.to);
            return Err(invalid(message, "mount or create it; a remote place has the form HOST:PATH"));
        };
        let domain = directory.ancestors().nth(2).and_then(|path| path.canonicalize().ok());
        if domain.is_some_and(|domain| target.starts_with(domain)) {
            let message = format!("--to: {} is in the replica's own domain", target.display());
            return Err(invalid(message, "choose a directory on other storage"));
        }
        match holder_of(&target).map_err(|error| cannot_read(&target, &error))? {
            Holder::MountedStorage => {}
            Holder::System => {
                let message = format!("{} is on this host's own file system", target.display());
                context.printer.warn(&message, "if other storage belongs there, mount it and mirror again");
            }
            Holder::MissingMount(point) => {
                return Err(invalid(
                    format!("--to: {} is not mounted", point.display()),
                    "mount it, as /etc/fstab lists it",
                ));
            }
        }
        Ok(())
    }

    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let mut tool = Tool { fsync: !self.no_fsync, ..self.tool.at(&self.to)? };
        // Other users must not read a guest's data.
        umask(umask(Mode::RWXO) | Mode::RWXO);
        for _ in 0..ROUNDS_MAX {
            let replica = replica_of(context, &self.replica).await?;
            let directory = directory_of(&replica)?.to_owned();
            if replica.points.is_empty() {
                return Err(no_point(&replica.name).into());
            }
            let source = directory.clone();
            if blocking(move || present_files(&source)).await?.is_empty() {
                return Err(not_mounted(&directory).into());
            }
            if !is_remote(&self.to) {
                self.check_local_target(context, &directory)?;
            }
            tool.place = join(&self.to, &directory.file_name().unwrap_or_default().to_string_lossy());
            let status = status_of(context).await?;
            let round =
                Round { site: &tool, replica: &replica, cluster_id: &status.cluster_id, may_delete: !self.no_delete };
            let reread = async || replica_of(context, &replica.name).await.map_err(|failure| (*failure.refusal).into());
            let Some(mirrored) = round.run(&mut file_tests(context), reread).await? else { continue };
            if mirrored.skipped.is_empty() && status.feature_level >= LEVEL_12 {
                record(context, &replica.name, mirrored.points.last().cloned().unwrap_or_default()).await?;
            }
            return report(context, &replica, tool.place, mirrored);
        }
        Err(Refusal::new(
            Class::Aborted,
            Reason::MirrorFailed,
            "files of the replica keep vanishing during the transfer",
        )
        .hint("the mirror has lost nothing; repeat the command, or raise the replica's --keep-replaced")
        .into())
    }
}

/// A viewer may mirror but not record, and the mirror is whole in any case.
async fn record(context: &Context, replica: &str, point: String) -> Result<(), Failure> {
    let request =
        v1::RecordMirrorRequest { header: Some(Mutation::default().header()?), replica: replica.to_owned(), point };
    let recorded = context.cluster.call(async |link| services::replicas(link).record_mirror(request.clone()).await);
    if let Err(error) = recorded.await {
        let message = format!("the status does not know of this run: {}", error.refusal.message);
        context.printer.warn(&message, error.refusal.hint.as_str());
    }
    Ok(())
}

fn report(context: &Context, replica: &v1::Replica, mirror: String, mirrored: Mirrored) -> Result<ExitCode, Failure> {
    let Mirrored { points, skipped, deleted, last_copies, unknown } = mirrored;
    if let Some(UnknownPoint { name, marker }) = &unknown {
        let message = format!(
            "the mirror keeps all its files, because it has point {name}, which this restored cluster does not know"
        );
        let hint =
            format!("restore what you need with --dir; to let such points expire, remove {}", join(&mirror, marker));
        context.printer.warn(&message, &hint);
    }
    for (point, cause) in &skipped {
        context.printer.warn(&format!("point {point} is not mirrored: {cause}"), "");
    }
    if let Some(newest) = replica.points.last() {
        for disk in &newest.missing {
            context.printer.warn(&missing_disk_note(&newest.name, disk), "");
        }
    }
    if !skipped.is_empty() {
        context.printer.warn("the mirror keeps all its files, because it may have those points", &remedy(replica));
    }
    let exit_code = if skipped.is_empty() && unknown.is_none() { ExitCode::Done } else { ExitCode::HealthWarning };
    let replica = replica.name.clone();
    context.printer.print(&MirrorResult { replica, mirror, points, skipped, deleted, only_in_mirror: last_copies })?;
    Ok(exit_code)
}
