//! Copies the points of a replica to a mirror, and deletes what has expired there.
//!
//! ```text
//!  find each point's files ─▶ verify the new ones ─▶ upload them ─▶ list and flush the mirror ─▶ delete expired files
//! ```
//! The deletion spares the uploaded files whatever happens to the source meanwhile, so the mirror always has whole points.

use crate::blocking;
use crate::directory::StoredPoint;
use crate::directory::read_manifest;
use crate::directory::read_replica;
use crate::directory::read_vm;
use crate::manifest_copies;
use crate::retention::LastCopies;
use crate::retention::OldManifest;
use crate::retention::last_copies;
use crate::site::Comparison;
use crate::site::Listing;
use crate::site::Site;
use crate::site::no_temporary_file;
use crate::stored_files::Depth;
use crate::stored_files::FileTests;
use sdm_client::Error;
use sdm_proto::order::MANIFEST_FILE;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::values::retention::Keep;
use sdm_proto::wire::v1;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::fs::File;
use std::path::Path;
use std::path::PathBuf;

/// Precedes the id of a cluster that has written the mirror, in the name of an empty file.
const CLUSTER_MARKER: &str = ".cluster-";

/// One attempt to bring a mirror up to date.
pub struct Round<'r, S> {
    pub site: &'r S,
    pub replica: &'r v1::Replica,
    pub cluster_id: &'r str,
    pub may_delete: bool,
}

#[derive(Default)]
pub struct Mirrored {
    /// The points whose files were uploaded, or existed already. Oldest first.
    pub points: Vec<String>,
    /// Why the other points were not, by their names.
    pub skipped: BTreeMap<String, String>,
    /// Whether the mirror has lost its expired files.
    pub deleted: bool,
    /// The points that the replica has lost and the mirror keeps.
    pub last_copies: Vec<String>,
    pub unknown: Option<UnknownPoint>,
}

/// A point that an earlier cluster has mirrored. This cluster cannot know whether it was held.
pub struct UnknownPoint {
    pub name: String,
    /// That of the earlier cluster.
    pub marker: String,
}

/// Compares the replica's files with those of a mirror.
struct Comparer<'c> {
    /// The replica's directory.
    directory: &'c Path,
    listing: &'c Listing,
}

impl Comparer<'_> {
    /// Whether the mirror has this file of the replica, with its length.
    fn has(&self, path: &Path) -> bool {
        let listed = self.listing.get(&relative(self.directory, path));
        listed.is_some_and(|bytes| path.metadata().is_ok_and(|found| found.len() == *bytes))
    }
}

fn relative(directory: &Path, path: &Path) -> String {
    path.strip_prefix(directory).unwrap_or(path).to_string_lossy().into_owned()
}

/// The files in the directories of the replica's disks. They include those that a merge has replaced.
pub fn present_files(directory: &Path) -> BTreeSet<PathBuf> {
    let entries = |path: &Path| std::fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.path());
    entries(directory).flat_map(|disk| entries(&disk).collect::<Vec<_>>()).collect()
}

/// A manifest is named after its newest point.
fn point_of_manifest(path: &str) -> Option<&str> {
    let name = path.rsplit('/').next()?;
    name.split('.').next().filter(|_| name.ends_with(MANIFEST_FILE) && !name.starts_with('.'))
}

/// Whether sdm can have made this path. A tool would take other characters for patterns.
fn is_plain(path: &str) -> bool {
    path.matches('/').count() <= 1
        && path.chars().all(|letter| letter.is_ascii_alphanumeric() || "._-/".contains(letter))
}

/// What to do about a point that cannot be mirrored.
pub fn remedy(replica: &v1::Replica) -> String {
    match replica.split.as_ref().or(replica.damage.as_ref()) {
        Some(cause) => cause.hint.clone(),
        None => format!("run `sdm replica verify {0}`, and then `sdm replica sync {0}`", replica.name),
    }
}

/// The files that restore the point, or what it lacks. A damaged file must not replace the mirror's sound ones, so the
/// manifest and each file that the mirror lacks are verified.
async fn files_of(
    point: Option<&StoredPoint>,
    newest_point: &str,
    listing: &Comparer<'_>,
    tests: &mut FileTests,
) -> Result<Result<Vec<PathBuf>, String>, Error> {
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

impl<S: Site> Round<'_, S> {
    /// `None` if the replica has changed meanwhile so that the round must be repeated. `reread` asks the cluster for it.
    pub async fn run(
        &self,
        tests: &mut FileTests,
        reread: impl AsyncFn() -> Result<v1::Replica, Error>,
    ) -> Result<Option<Mirrored>, Error> {
        let directory = Path::new(&self.replica.directory);
        // Before the first upload, there is nothing to list.
        let listing = self.site.list().await.unwrap_or_default();
        let (mut mirrored, files) = self.plan(&Comparer { directory, listing: &listing }, tests).await?;
        if !mirrored.skipped.is_empty() {
            let now = reread().await?;
            if mirrored.skipped.keys().any(|name| now.points.iter().all(|point| point.name != *name)) {
                return Ok(None);
            }
        }
        self.refuse_empty(&mirrored)?;
        let Some(listing) = self.upload(directory, &files).await? else { return Ok(None) };
        let marker = format!("{CLUSTER_MARKER}{}", self.cluster_id);
        if !listing.contains_key(&marker) {
            self.mark(&marker).await?;
        }
        if !self.may_delete {
            return Ok(Some(mirrored));
        }

        // A later run may be uploading any file that the replica has, so those stay too.
        let source = directory.to_owned();
        let present = blocking(move || present_files(&source)).await?;
        let kept: BTreeSet<String> = present.iter().chain(&files).map(|path| relative(directory, path)).collect();
        let is_old = |path: &String| is_plain(path) && *path != marker && !files.contains(&directory.join(path));
        let old: Vec<String> = listing.into_keys().filter(is_old).collect();
        let others: Vec<String> = old.iter().filter(|path| !kept.contains(*path)).cloned().collect();
        mirrored.unknown = self.unknown_point(&others);
        if mirrored.skipped.is_empty() && mirrored.unknown.is_none() {
            let manifests = present.iter().chain(&files).filter(|path| path.to_string_lossy().ends_with(MANIFEST_FILE));
            let copies = self.last_copies(manifests.cloned().collect(), &old).await?;
            self.delete(others.into_iter().filter(|path| !copies.files.contains(path))).await?;
            mirrored.last_copies = copies.points.into_iter().collect();
            mirrored.deleted = true;
        }
        Ok(Some(mirrored))
    }

    async fn plan(
        &self,
        comparer: &Comparer<'_>,
        tests: &mut FileTests,
    ) -> Result<(Mirrored, BTreeSet<PathBuf>), Error> {
        let replica = self.replica;
        let mut stored = read_replica(comparer.directory, &replica.name, &replica.id).await?;
        // The manifest of a running sync also lists a point that is not whole yet.
        for disk in stored.points.iter_mut().flat_map(|point| &mut point.disks) {
            disk.chains
                .sort_by_key(|chain| replica.points.iter().all(|point| point.name != chain.newest_point.as_str()));
        }
        let mut mirrored = Mirrored::default();
        let mut all_files = BTreeSet::new();
        let newest_point = replica.points.last().map_or("", |point| point.name.as_str());
        for point in &replica.points {
            let found = stored.points.iter().find(|found| found.name.as_str() == point.name);
            let files = if point.damaged {
                Err("it is damaged".to_owned())
            } else {
                files_of(found, newest_point, comparer, tests).await?
            };
            match files {
                Ok(files) => {
                    mirrored.points.push(point.name.clone());
                    all_files.extend(files);
                }
                Err(cause) => _ = mirrored.skipped.insert(point.name.clone(), cause),
            }
        }
        Ok((mirrored, all_files))
    }

    fn refuse_empty(&self, mirrored: &Mirrored) -> Result<(), Refusal> {
        if !mirrored.points.is_empty() {
            return Ok(());
        }
        let mut message = format!("replica {} has no point that can be mirrored", self.replica.name);
        if let Some((point, cause)) = mirrored.skipped.last_key_value() {
            message += &format!("; point {point}: {cause}");
        }
        Err(Refusal::new(Class::Precondition, Reason::ReplicaDamaged, message).hint(remedy(self.replica)))
    }

    /// Returns what the mirror has afterwards. `None` if a file has left the replica meanwhile.
    async fn upload(&self, directory: &Path, files: &BTreeSet<PathBuf>) -> Result<Option<Listing>, Error> {
        let paths = files.iter().map(|path| relative(directory, path));
        let (texts, data): (Vec<_>, Vec<_>) = paths.partition(|path| path.ends_with(".json"));
        // The data goes first. No point can be restored without its manifest, so a damaged one is replaced.
        let mut uploaded = self.site.upload(directory, &data, Comparison::Length).await;
        if uploaded.is_ok() {
            uploaded = self.site.upload(directory, &texts, Comparison::Content).await;
        }
        // A tool can succeed without a file: if that has vanished, or because of the operator's options.
        let listing = self.site.list().await.unwrap_or_default();
        let comparer = Comparer { directory, listing: &listing };
        let lacking: Vec<&PathBuf> = files.iter().filter(|path| !comparer.has(path)).collect();
        if lacking.iter().any(|path| !path.exists()) {
            return Ok(None);
        }
        uploaded?;
        if let Some(path) = lacking.first() {
            let message = format!("the mirror does not have {} after the transfer", path.display());
            return Err(Refusal::new(Class::Aborted, Reason::MirrorFailed, message)
                .hint("nothing was deleted; check the tool's options, and that it can list the mirror")
                .into());
        }
        self.site.flush().await?;
        Ok(Some(listing))
    }

    /// Adds the empty file that says that this cluster has added points to the mirror.
    async fn mark(&self, name: &str) -> Result<(), Error> {
        let created = tempfile::tempdir().and_then(|made| File::create(made.path().join(name)).map(|_| made));
        let directory = created.map_err(|error| no_temporary_file(&error))?;
        self.site.upload(directory.path(), &[name.to_owned()], Comparison::Length).await
    }

    fn is_known(&self, point: &str) -> bool {
        self.replica.points.iter().any(|own| own.name == point)
    }

    /// `others` has the mirror's files that the replica lacks.
    fn unknown_point(&self, others: &[String]) -> Option<UnknownPoint> {
        let marker = others.iter().find(|path| path.starts_with(CLUSTER_MARKER))?;
        let name = others.iter().filter_map(|path| point_of_manifest(path)).rfind(|name| !self.is_known(name))?;
        Some(UnknownPoint { name: name.to_owned(), marker: marker.clone() })
    }

    /// `own` has the replica's manifests, and `others` the mirror's files that this round has not asked for. A manifest
    /// among those counts even if the replica still has it, because the replica may have lost the files that it names.
    async fn last_copies(&self, own: BTreeSet<PathBuf>, others: &[String]) -> Result<LastCopies, Error> {
        let scratch = tempfile::tempdir().map_err(|error| no_temporary_file(&error))?;
        let mut old = Vec::new();
        let mut doubtful = Vec::new();
        for path in others {
            let Some(point) = point_of_manifest(path) else { continue };
            let fetched = self.site.fetch(path, scratch.path()).await?;
            match blocking(move || read_manifest(&fetched)).await? {
                Ok(manifest) => old.push(OldManifest { path: path.clone(), manifest }),
                Err(_) if self.is_known(point) => {}
                // It may be all that names the files of a lost point.
                Err(_) => doubtful.extend(path.split_inclusive('/').next()),
            }
        }
        let current: Vec<_> =
            blocking(move || own.iter().filter_map(|path| read_manifest(path).ok()).collect()).await?;
        let keep: Keep = self.replica.settings.clone().unwrap_or_default().keep().parse()?;
        let mut copies = last_copies(self.replica, keep, &current, &old);
        let is_doubtful = |path: &&String| doubtful.iter().any(|directory| path.starts_with(directory));
        copies.files.extend(others.iter().filter(is_doubtful).cloned());
        Ok(copies)
    }

    /// The manifests go first, so that none is left without its files.
    async fn delete(&self, paths: impl Iterator<Item = String>) -> Result<(), Error> {
        let (manifests, rest): (Vec<_>, Vec<_>) = paths.partition(|path| path.ends_with(MANIFEST_FILE));
        for paths in [manifests, rest] {
            if !paths.is_empty() {
                self.site.delete(&paths).await?;
            }
        }
        Ok(())
    }
}
