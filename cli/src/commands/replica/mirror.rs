//! `sdm replica mirror`: copies the points of a replica to another site.
//!
//! ```text
//!  find each point's files ─▶ verify the new ones ─▶ copy them ─▶ list and sync the mirror ─▶ delete its other files
//! ```
//! The deletion spares the copied files whatever happens to the source meanwhile, so the mirror always has whole points.

use super::directory::StoredPoint;
use super::directory::blocking;
use super::directory::read_replica;
use super::directory::read_vm;
use super::directory_of;
use super::manifest_copies;
use super::not_mounted;
use super::replica_of;
use super::stored_files::Depth;
use super::stored_files::FileTests;
use super::tool::Comparison;
use super::tool::Tool;
use super::tool::is_remote;
use super::tool::join;
use crate::commands::status_of;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::output::one_line;
use clap::Args;
use rustix::fs::Mode;
use rustix::process::umask;
use sdm_client::transfer::cannot_read;
use sdm_proto::human::plural;
use sdm_proto::mount_check::Holder;
use sdm_proto::mount_check::holder_of;
use sdm_proto::order::MANIFEST_FILE;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::values::points::missing_disk_note;
use sdm_proto::values::points::no_point;
use sdm_proto::wire::v1;
use serde::Serialize;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::fs::File;
use std::path::Path;
use std::path::PathBuf;

/// A merge or the collector can replace files during a transfer. The next round then copies their successors.
const ROUNDS_MAX: u32 = 3;

/// Precedes the id of a cluster that has written the mirror, in the name of an empty file.
const CLUSTER_MARKER: &str = ".cluster-";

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
    /// Keep the files that the replica no longer has, as a bucket with object lock requires
    #[arg(long)]
    no_delete: bool,
    /// Omit rsync's --fsync, for an rsync older than 3.2.4; a power cut can then damage the mirror
    #[arg(long)]
    no_fsync: bool,
    #[command(flatten)]
    tool: Tool,
}

#[derive(Serialize)]
struct Mirrored {
    replica: String,
    mirror: String,
    /// The points whose files were transferred, or existed already. Oldest first.
    points: Vec<String>,
    /// Why the other points were not, by their names.
    skipped: BTreeMap<String, String>,
    /// Whether the mirror has lost the files that the replica no longer has.
    deleted: bool,
}

impl Report for Mirrored {
    fn text(&self) -> String {
        let count = plural(self.points.len() as u64, "point");
        let newest = self.points.last().map_or("", String::as_str);
        format!("mirrored {count} of replica {} to {}; the newest is {newest}\n", self.replica, one_line(&self.mirror))
    }
}

/// What one round transfers.
#[derive(Default)]
struct Transfer {
    points: Vec<String>,
    skipped: BTreeMap<String, String>,
    files: BTreeSet<PathBuf>,
    /// The files of the mirror afterwards, with their lengths.
    mirrored: BTreeMap<PathBuf, u64>,
}

/// A point that an earlier cluster has mirrored. The replica may never have had it, so its absence does not mean that it has
/// expired.
struct UnknownPoint {
    name: String,
    /// That of the earlier cluster.
    marker: String,
}

impl UnknownPoint {
    fn find(replica: &v1::Replica, marker: &str, mirrored: &BTreeMap<PathBuf, u64>, kept: &[String]) -> Option<Self> {
        let paths = || mirrored.keys().filter_map(|path| path.to_str());
        let other = paths().find(|path| path.starts_with(CLUSTER_MARKER) && *path != marker)?;
        let manifests = paths().filter(|path| path.ends_with(MANIFEST_FILE) && !kept.iter().any(|own| own == path));
        // A manifest is named after its newest point.
        let mut names = manifests.filter_map(|path| path.rsplit('/').next()?.split('.').next());
        let name = names.rfind(|name| replica.points.iter().all(|point| point.name != *name))?;
        Some(Self { name: name.to_owned(), marker: other.to_owned() })
    }
}

/// The files of a mirror.
struct Listing<'d> {
    /// The replica's directory.
    directory: &'d Path,
    lengths: BTreeMap<PathBuf, u64>,
}

impl Listing<'_> {
    /// Whether the mirror has this file of the replica, with its length.
    fn has(&self, path: &Path) -> bool {
        let listed = path.strip_prefix(self.directory).ok().and_then(|relative| self.lengths.get(relative));
        listed.is_some_and(|bytes| path.metadata().is_ok_and(|found| found.len() == *bytes))
    }
}

/// The files that restore the point, or what it lacks. A damaged file must not replace the mirror's sound ones, so the
/// manifest and each file that the mirror lacks are verified.
async fn files_of(
    point: Option<&StoredPoint>,
    newest_point: &str,
    listing: &Listing<'_>,
    tests: &mut FileTests,
) -> Result<Result<Vec<PathBuf>, String>, Failure> {
    let Some(point) = point else { return Ok(Err("no manifest in the directory has it".to_owned())) };
    let mut files = Vec::new();
    for disk in &point.disks {
        let chain = match tests.intact_chain(disk, Depth::Presence).await? {
            Ok(chain) => chain,
            Err(defect) => return Ok(Err(format!("disk {}: {}", disk.source, defect.message))),
        };
        for file in &chain.files {
            // No sync rewrites the manifest of a chain that has ended.
            if file.digest.is_none() && chain.newest_point.as_str() == newest_point {
                return Ok(Err(format!("{} has no digest until the next sync", file.path.display())));
            }
            if !listing.has(&file.path)
                && let Some(defect) = tests.defect(file, Depth::Digest).await?
            {
                return Ok(Err(format!("disk {}: {}", disk.source, defect.message)));
            }
            files.push(file.path.clone());
        }
        if let Some(Err(cause)) = chain.vm_file.as_deref().map(read_vm) {
            return Ok(Err(cause));
        }
        let manifest = chain.manifest.clone();
        if let Some(cause) = blocking(move || manifest_copies::difference(&manifest)).await? {
            return Ok(Err(cause));
        }
        files.extend(chain.vm_file.iter().chain([&chain.manifest]).cloned());
    }
    Ok(Ok(files))
}

async fn plan(context: &Context, replica: &v1::Replica, listing: &Listing<'_>) -> Result<Transfer, Failure> {
    let mut stored = read_replica(listing.directory, &replica.name, &replica.id, context.printer).await?;
    // The manifest of a running sync also lists a point that is not whole yet.
    for disk in stored.points.iter_mut().flat_map(|point| &mut point.disks) {
        disk.chains.sort_by_key(|chain| replica.points.iter().all(|point| point.name != chain.newest_point.as_str()));
    }
    let mut tests = FileTests::new(context.printer);
    let mut transfer = Transfer::default();
    let newest_point = replica.points.last().map_or("", |point| point.name.as_str());
    for point in &replica.points {
        let found = stored.points.iter().find(|found| found.name.as_str() == point.name);
        let files = if point.damaged {
            Err("it is damaged".to_owned())
        } else {
            files_of(found, newest_point, listing, &mut tests).await?
        };
        match files {
            Ok(files) => {
                transfer.points.push(point.name.clone());
                transfer.files.extend(files);
            }
            Err(cause) => _ = transfer.skipped.insert(point.name.clone(), cause),
        }
    }
    Ok(transfer)
}

fn relative(directory: &Path, files: &BTreeSet<PathBuf>) -> Vec<String> {
    let paths = files.iter().filter_map(|path| path.strip_prefix(directory).ok());
    paths.map(|path| path.to_string_lossy().into_owned()).collect()
}

/// The files in the directories of the replica's disks. They include those that a merge has replaced.
fn present_files(directory: &Path) -> BTreeSet<PathBuf> {
    let entries = |path: &Path| std::fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.path());
    entries(directory).flat_map(|disk| entries(&disk).collect::<Vec<_>>()).collect()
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

    /// Copies the data first. No point can be restored without its manifest, so a damaged one is replaced.
    async fn copy_files(&self, directory: &Path, mirror: &str, files: &BTreeSet<PathBuf>) -> Result<(), Refusal> {
        let (texts, data): (Vec<_>, Vec<_>) =
            relative(directory, files).into_iter().partition(|path| path.ends_with(".json"));
        self.tool.copy(directory, mirror, &data, Comparison::Length, !self.no_fsync).await?;
        self.tool.copy(directory, mirror, &texts, Comparison::Content, !self.no_fsync).await
    }

    /// Adds the empty file that says that this cluster has added points to the mirror.
    async fn mark(&self, mirror: &str, name: &str) -> Result<(), Refusal> {
        let created = tempfile::tempdir().and_then(|made| File::create(made.path().join(name)).map(|_| made));
        let directory = created.map_err(|error| {
            Refusal::new(Class::Aborted, Reason::MirrorFailed, format!("cannot create a temporary file: {error}"))
                .hint("set TMPDIR to a writable directory")
        })?;
        self.tool.copy(directory.path(), mirror, &[name.to_owned()], Comparison::Length, !self.no_fsync).await
    }

    /// Copies the sound points. `None` if the replica has changed meanwhile so that the round must be repeated.
    async fn copy(&self, context: &Context, replica: &v1::Replica, mirror: &str) -> Result<Option<Transfer>, Failure> {
        let directory = directory_of(replica)?;
        let transfer = plan(context, replica, &Listing { directory, lengths: self.tool.list(mirror).await }).await?;
        if !transfer.skipped.is_empty() {
            let now = replica_of(context, &replica.name).await?;
            if transfer.skipped.keys().any(|name| now.points.iter().all(|point| point.name != *name)) {
                return Ok(None);
            }
        }
        if transfer.points.is_empty()
            && let Some((point, cause)) = transfer.skipped.last_key_value()
        {
            let message = format!("replica {} has no point that can be mirrored; point {point}: {cause}", replica.name);
            return Err(Refusal::new(Class::Precondition, Reason::ReplicaDamaged, message)
                .hint(remedy(replica))
                .into());
        }
        let copied = self.copy_files(directory, mirror, &transfer.files).await;
        // A tool can succeed without a file: if that has vanished, or because of the operator's options.
        let listing = Listing { directory, lengths: self.tool.list(mirror).await };
        let lacking: Vec<&PathBuf> = transfer.files.iter().filter(|path| !listing.has(path)).collect();
        if lacking.iter().any(|path| !path.exists()) {
            return Ok(None);
        }
        copied?;
        if let Some(path) = lacking.first() {
            let message = format!("the mirror does not have {} after the transfer", path.display());
            return Err(Refusal::new(Class::Aborted, Reason::MirrorFailed, message)
                .hint("nothing was deleted; check the tool's options, and that it can list the mirror")
                .into());
        }
        if !is_remote(mirror) {
            sync_file_system(mirror).await?;
        } else if self.tool.rclone {
            // rclone syncs nothing, and a crypt remote may be on any disk of this host.
            blocking(rustix::fs::sync).await?;
        }
        Ok(Some(Transfer { mirrored: listing.lengths, ..transfer }))
    }

    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        self.tool.check_options()?;
        // rclone does not copy a file's mode, and other users must not read a guest's data.
        umask(umask(Mode::RWXO) | Mode::RWXO);
        for _ in 0..ROUNDS_MAX {
            let replica = replica_of(context, &self.replica).await?;
            let directory = directory_of(&replica)?.to_owned();
            if replica.points.is_empty() {
                return Err(no_point(&replica.name).into());
            }
            let source = directory.clone();
            let mut kept = blocking(move || present_files(&source)).await?;
            if kept.is_empty() {
                return Err(not_mounted(&directory).into());
            }
            if !is_remote(&self.to) {
                self.check_local_target(context, &directory)?;
            }
            let mirror = join(&self.to, &directory.file_name().unwrap_or_default().to_string_lossy());
            let Some(Transfer { points, skipped, files, mirrored }) = self.copy(context, &replica, &mirror).await?
            else {
                continue;
            };

            kept.extend(files);
            let mut kept = relative(&directory, &kept);
            let marker = format!("{CLUSTER_MARKER}{}", status_of(context).await?.cluster_id);
            if !mirrored.contains_key(Path::new(&marker)) {
                self.mark(&mirror, &marker).await?;
            }
            let unknown = if self.no_delete { None } else { UnknownPoint::find(&replica, &marker, &mirrored, &kept) };
            let deleted = !self.no_delete && skipped.is_empty() && unknown.is_none();
            if deleted {
                kept.push(marker);
                self.tool.delete_others(&directory, &mirror, &kept).await?;
            }
            if let Some(UnknownPoint { name, marker }) = &unknown {
                let message = format!(
                    "the mirror keeps all its files, because it has point {name}, which this restored cluster does not know"
                );
                let hint = format!(
                    "restore what you need with --dir; to let the next run delete such points, remove {}",
                    join(&mirror, marker)
                );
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
            let is_whole = skipped.is_empty();
            if !is_whole {
                context
                    .printer
                    .warn("the mirror keeps all its files, because it may have those points", &remedy(&replica));
            }
            context.printer.print(&Mirrored { replica: replica.name, mirror, points, skipped, deleted })?;
            return Ok(if is_whole && unknown.is_none() { ExitCode::Done } else { ExitCode::HealthWarning });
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

/// The new files must survive a power cut before the old ones are deleted.
async fn sync_file_system(mirror: &str) -> Result<(), Failure> {
    let path = PathBuf::from(mirror);
    let synced = blocking(move || File::open(path).and_then(|directory| Ok(rustix::fs::syncfs(directory)?))).await?;
    synced.map_err(|error| {
        let refusal = Refusal::new(Class::Aborted, Reason::MirrorFailed, format!("cannot sync {mirror}: {error}"));
        refusal.hint("nothing was deleted; check the storage, and verify the mirror").into()
    })
}

fn remedy(replica: &v1::Replica) -> String {
    match replica.split.as_ref().or(replica.damage.as_ref()) {
        Some(cause) => cause.hint.clone(),
        None => format!("run `sdm replica verify {0}`, and then `sdm replica sync {0}`", replica.name),
    }
}
