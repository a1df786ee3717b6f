//! `sdm replica show` and `verify`, of a replica in the cluster or in a directory.

use super::file_tests;
use super::read_directory;
use super::replica_of;
use crate::commands::disk::VerifyDisk;
use crate::commands::disk::VerifyResult;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::output::Table;
use crate::output::one_line;
use crate::values::parse_name;
use crate::views::ReplicaDetail;
use clap::Args;
use sdm_mirror::directory::StoredReplica;
use sdm_mirror::stored_files::Depth;
use sdm_proto::names::Name;
use sdm_proto::reason::Reason;
use sdm_proto::text::shell_word;
use sdm_proto::values::points::no_point;
use sdm_proto::wire::v1;
use serde::Serialize;
use std::collections::BTreeMap;
use std::path::PathBuf;

// Selects a replica that the cluster need not know.
#[derive(Args, Debug, Default)]
pub struct DirectoryArgs {
    /// Read the replica from this directory instead of from the cluster: a file domain's path, or a mirror
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// The start of the replica's id, if the directory has several replicas of that name
    #[arg(long, value_name = "ID", requires = "dir")]
    id: Option<String>,
}

impl DirectoryArgs {
    /// `None` without `--dir`.
    pub(super) async fn read(&self, context: &Context, replica: &str) -> Result<Option<StoredReplica>, Failure> {
        let Some(directory) = &self.dir else { return Ok(None) };
        read_directory(context, directory, replica, self.id.as_deref().unwrap_or_default()).await.map(Some)
    }
}

#[derive(Args, Debug)]
pub struct InspectReplica {
    /// Replica name
    replica: String,
    #[command(flatten)]
    directory: DirectoryArgs,
}

#[derive(Args, Debug)]
pub struct ShowReplica {
    #[command(flatten)]
    replica: InspectReplica,
    /// Also list the expired points that await their merge
    #[arg(long)]
    all: bool,
}

#[derive(Serialize)]
pub(super) struct Verified {
    replica: String,
    disks: Vec<VerifyResult>,
    /// Null if no point is sound.
    newest_sound_point: Option<String>,
    /// Null if no file is damaged.
    pub damage: Option<v1::Refusal>,
}

impl Report for Verified {
    fn text(&self) -> String {
        let damage = self.damage.as_ref().map(|damage| format!("{}\n{}\n", damage.message, damage.hint));
        self.disks.iter().map(Report::text).chain(damage).collect()
    }
}

#[derive(Serialize)]
struct DirectoryView {
    replica: String,
    id: String,
    /// Whether the digests were compared. Otherwise only the presence and the length of the files were tested.
    verified: bool,
    /// Oldest first.
    points: Vec<PointView>,
    /// The newest point that has all its disks. Null if there is none.
    newest_sound_point: Option<Name>,
    /// The files whose manifest has no digest.
    unverified_files: Vec<PathBuf>,
    /// The files that exist, but are too short or have another digest.
    damaged_files: Vec<PathBuf>,
    /// The replica's manifests and directories that cannot be read, and may have further points.
    unreadable_files: Vec<PathBuf>,
}

#[derive(Serialize)]
struct PointView {
    name: Name,
    created_unix_ms: u64,
    /// The source disks that can be restored.
    disks: Vec<Name>,
    /// Why the others cannot, by their names.
    defects: BTreeMap<Name, String>,
    /// The source disks that the replica itself lacks at this point.
    missing: Vec<Name>,
    /// Whether a file exists with wrong contents. Otherwise a defect is a file that is absent.
    damaged: bool,
    /// Whether a file has no digest in its manifest.
    unverified: bool,
    /// Why its VM cannot be read. Null if it can, or if it has none.
    vm_defect: Option<String>,
}

impl Report for DirectoryView {
    fn text(&self) -> String {
        let mut table = Table::new(&["POINT", "STATE", "RESTORABLE DISKS"]);
        let mut notes = String::new();
        for PointView { name, disks, defects, missing, damaged, unverified, vm_defect, .. } in &self.points {
            let whole = match (self.verified, unverified) {
                (true, false) => "verified",
                (true, true) => "unverified",
                (false, _) => "complete",
            };
            let disks: Vec<&str> = disks.iter().map(Name::as_str).collect();
            let flaw = if *damaged { "damaged" } else { "incomplete" };
            let is_whole = defects.is_empty() && vm_defect.is_none();
            table.row([name.as_str(), if is_whole { whole } else { flaw }, &disks.join(",")]);
            if let Some(defect) = vm_defect {
                notes += &format!("point {name}, VM: {}\n", one_line(defect));
            }
            for (disk, defect) in defects {
                notes += &format!("point {name}, disk {disk}: {}\n", one_line(defect));
            }
            for disk in missing {
                notes += &format!("point {name} has no backup of disk {disk}\n");
            }
        }
        for file in &self.unverified_files {
            notes += &format!("{} has no digest in its manifest\n", one_line(&file.to_string_lossy()));
        }
        for file in &self.unreadable_files {
            let file = file.to_string_lossy();
            notes += &format!(
                "{} cannot be read, so points may be missing; if this is a mirror, mirror again\n",
                one_line(&file)
            );
        }
        for file in &self.damaged_files {
            let [file, aside] = [file.clone(), file.with_added_extension("damaged")]
                .map(|path| one_line(&shell_word(&path.to_string_lossy())).to_string());
            notes += &format!(
                "if this is a mirror and `sdm replica verify {}` passes, run: mv {file} {aside}\n\
                 then mirror again with --no-delete; if that brings no new file, rename the damaged one back\n",
                self.replica
            );
        }
        let newest = match &self.newest_sound_point {
            Some(point) if self.verified => format!("the newest sound point is {point}"),
            Some(point) => format!("the newest complete point is {point}; `sdm replica verify` also reads the data"),
            None => "no point has all its disks".to_owned(),
        };
        format!("{}{notes}replica {} ({}): {newest}\n", table.render(), self.replica, self.id)
    }
}

async fn directory_view(
    context: &Context,
    name: &str,
    stored: &StoredReplica,
    depth: Depth,
) -> Result<DirectoryView, Failure> {
    let mut tests = file_tests(context);
    let mut points = Vec::new();
    for point in &stored.points {
        let defects = tests.defects(&point.disks, depth).await?;
        let damaged = defects.iter().any(|(_, defect)| defect.reason == Reason::HashMismatch);
        let defects: BTreeMap<Name, String> =
            defects.into_iter().map(|(disk, defect)| (disk.clone(), defect.message)).collect();
        let disks = point.disks.iter().map(|disk| disk.source.clone()).filter(|disk| !defects.contains_key(disk));
        let mut unverified = false;
        for disk in &point.disks {
            if let Ok(chain) = tests.intact_chain(disk, depth).await? {
                unverified |= chain.files.iter().any(|file| file.digest.is_none());
            }
        }
        points.push(PointView {
            name: point.name.clone(),
            created_unix_ms: point.created_unix_ms,
            disks: disks.collect(),
            defects,
            missing: point.missing.clone(),
            damaged,
            unverified,
            vm_defect: point.vm_defect.clone(),
        });
    }
    Ok(DirectoryView {
        replica: name.to_owned(),
        id: stored.id.to_string(),
        verified: depth == Depth::Digest,
        newest_sound_point: points.iter().rfind(|point| point.defects.is_empty()).map(|point| point.name.clone()),
        points,
        unverified_files: tests.unverified.into_iter().collect(),
        damaged_files: tests.damaged.into_iter().collect(),
        unreadable_files: stored.skipped.iter().filter(|file| file.is_own).map(|file| file.path.clone()).collect(),
    })
}

impl ShowReplica {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let name = String::from(parse_name("REPLICA", &self.replica.replica)?);
        match self.replica.directory.read(context, &name).await? {
            Some(stored) => context.printer.print(&directory_view(context, &name, &stored, Depth::Presence).await?),
            None => {
                let replica = replica_of(context, &name).await?;
                context.printer.print(&ReplicaDetail { replica, shows_expired: self.all })
            }
        }
    }
}

impl InspectReplica {
    pub(super) async fn verify(self, context: &Context) -> Result<ExitCode, Failure> {
        let name = String::from(parse_name("REPLICA", &self.replica)?);
        let Some(stored) = self.directory.read(context, &name).await? else {
            let (verified, exit_code) = verify_in_cluster(context, &name).await?;
            return context.printer.print(&verified).map(|_| exit_code);
        };
        let view = directory_view(context, &name, &stored, Depth::Digest).await?;
        context.printer.print(&view)?;
        let has_defects = view.points.iter().any(|point| !point.defects.is_empty() || point.vm_defect.is_some());
        Ok(if view.points.is_empty() || has_defects || !view.unreadable_files.is_empty() {
            ExitCode::Aborted
        } else if view.unverified_files.is_empty() {
            ExitCode::Done
        } else {
            ExitCode::HealthWarning
        })
    }
}

/// Has workers read all files. The cluster records the results.
pub(super) async fn verify_in_cluster(context: &Context, name: &str) -> Result<(Verified, ExitCode), Failure> {
    let replica = replica_of(context, name).await?;
    if replica.points.is_empty() {
        return Err(no_point(&replica.name).into());
    }
    let mut disks = Vec::new();
    let mut exit_code = ExitCode::Done;
    for v1::ReplicaDisk { disk, .. } in replica.disks.into_iter().filter(|disk| !disk.disk.is_empty()) {
        let (result, disk_exit_code) = VerifyDisk { disk }.verify(context, true).await?;
        disks.push(result);
        if disk_exit_code != ExitCode::Done && exit_code != ExitCode::Aborted {
            exit_code = disk_exit_code;
        }
    }
    let v1::Replica { name, points, damage, .. } = replica_of(context, name).await?;
    // Below level 10, the cluster does not know which points are damaged.
    let is_known = exit_code != ExitCode::Aborted || damage.is_some();
    let newest_sound_point =
        if is_known { points.into_iter().rfind(|point| !point.damaged).map(|point| point.name) } else { None };
    Ok((Verified { replica: name, disks, newest_sound_point, damage }, exit_code))
}
