//! Finds the points of a replica in a directory, from its manifests alone.
//!
//! The directory may be a copy that was made during a sync, so any file may be missing. Each manifest that lists a point
//! has one chain for it, and any intact chain can be restored.

use crate::blocking;
use crate::order::ordered_points;
use sdm_client::Error;
use sdm_client::transfer::cannot_read;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::TxnId;
use sdm_proto::limits::REPLICA_DISKS_MAX;
use sdm_proto::names::Name;
use sdm_proto::order::DiskProperties;
use sdm_proto::order::FileHash;
use sdm_proto::order::MANIFEST_BYTES_MAX;
use sdm_proto::order::MANIFEST_FILE;
use sdm_proto::order::MANIFEST_VERSION;
use sdm_proto::order::Manifest;
use sdm_proto::order::ManifestPoint;
use sdm_proto::order::ManifestVm;
use sdm_proto::order::stable_directory_name;
use sdm_proto::order::vm_file_name;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::io;
use std::io::Read;
use std::path::Path;
use std::path::PathBuf;

/// How many levels of directories are searched. A manifest is four levels below the path of a domain (the domain's id,
/// `replicas`, a replica and a disk), and the search may start one level above that path.
const DEPTH_MAX: u32 = 5;
const SKIPPED_SHOWN: usize = 10;

/// One of the replicas in a directory.
pub struct StoredReplica {
    pub id: TxnId,
    /// Oldest first.
    pub points: Vec<StoredPoint>,
    pub skipped: Vec<SkippedFile>,
}

/// A manifest or a directory that cannot be read.
pub struct SkippedFile {
    pub path: PathBuf,
    pub cause: String,
    /// Whether it belongs to this replica, which may therefore lack points.
    pub is_own: bool,
}

pub struct StoredPoint {
    pub name: Name,
    pub created_unix_ms: u64,
    /// The disks that the point was made with, also if the directory lacks them.
    pub disks: Vec<StoredDisk>,
    /// The source disks that the replica itself lacks at this point.
    pub missing: Vec<Name>,
    /// The VM at this point, or else at the newest one.
    pub vm: Option<ManifestVm>,
    pub is_own_vm: bool,
    /// Why the file with the point's VM cannot be read.
    pub vm_defect: Option<String>,
}

pub struct StoredDisk {
    pub source: Name,
    /// Those of the newest manifests come first.
    pub chains: Vec<StoredChain>,
}

#[derive(Clone)]
pub struct StoredChain {
    pub format: String,
    pub properties: DiskProperties,
    pub source_id: Option<DiskId>,
    pub manifest: PathBuf,
    /// The last point of that manifest.
    pub newest_point: Name,
    /// The file with the point's VM.
    pub vm_file: Option<PathBuf>,
    /// Base first.
    pub files: Vec<StoredFile>,
}

#[derive(Clone)]
pub struct StoredFile {
    /// The name by which the header of the next file refers to it.
    pub volume: String,
    pub path: PathBuf,
    pub digest: Option<FileHash>,
    pub bytes: Option<u64>,
}

struct Found {
    directory: PathBuf,
    path: PathBuf,
    manifest: Manifest,
}

impl Found {
    fn point(&self, name: &Name) -> Option<&ManifestPoint> {
        self.manifest.points.iter().find(|point| point.name == *name)
    }

    fn chain(&self, point: &Name) -> Option<StoredChain> {
        let Manifest { points, files, format, properties, disk_id, .. } = &self.manifest;
        let point = points.iter().find(|own| own.name == *point)?;
        let top_position = files.iter().position(|own| own.file == point.file)?;
        let mut chain = Vec::new();
        for file in files.iter().take(top_position + 1) {
            let volume = file.file.to_string();
            let path = self.directory.join(file.name.as_ref().unwrap_or(&volume));
            chain.push(StoredFile { volume, path, digest: file.digest, bytes: file.bytes });
        }
        // Only the directory with the stable names has the files of VMs.
        let has_stable_names = files.iter().all(|file| file.name.is_some());
        let vm_file =
            if has_stable_names { point.vm_file.as_ref().map(|name| self.directory.join(name)) } else { None };
        Some(StoredChain {
            format: format.clone(),
            properties: properties.clone(),
            source_id: *disk_id,
            manifest: self.path.clone(),
            newest_point: points.last()?.name.clone(),
            vm_file,
            files: chain,
        })
    }
}

/// Reads the replica of this name whose id starts with `id`.
pub async fn read_replica(directory: &Path, name: &str, id: &str) -> Result<StoredReplica, Error> {
    let (directory, name, id) = (directory.to_owned(), name.to_owned(), id.to_owned());
    blocking(move || read_points(&directory, &name, &id)).await?
}

fn read_points(directory: &Path, name: &str, id: &str) -> Result<StoredReplica, Error> {
    let mut all = Vec::new();
    let mut skipped = Vec::new();
    find_manifests(directory, DEPTH_MAX, &mut all, &mut skipped).map_err(|error| cannot_read(directory, &error))?;
    let (id, replica) = choose_replica(&all, directory, name, id).map_err(|refusal| with_skipped(refusal, &skipped))?;
    all.retain(|found| found.manifest.replica_id == id);
    let manifests = all.iter().map(|found| &found.manifest);
    let names: Vec<Name> = ordered_points(manifests).into_iter().map(|point| point.name.clone()).collect();
    // A merge makes a second manifest of the same point, which has fewer files.
    all.sort_by_cached_key(|found| {
        let last = found.manifest.points.last().and_then(|last| names.iter().position(|name| *name == last.name));
        (std::cmp::Reverse(last), found.manifest.files.len(), found.directory.clone())
    });
    let mut points = Vec::new();
    for name in &names {
        let Some((newest, listed)) = all.iter().find_map(|found| Some((found, found.point(name)?))) else { continue };
        let point = stored_point(&all, newest, listed);
        let lacks_disk = point.disks.iter().any(|disk| disk.chains.is_empty());
        if !(lacks_disk && is_merged(&all, newest, name)) {
            points.push(point);
        }
    }
    let own_directory = stable_directory_name(&replica, id);
    for file in &mut skipped {
        let is_beside_own = all.iter().any(|found| file.path.parent() == Some(&found.directory));
        file.is_own = is_beside_own || file.path.iter().any(|part| part == own_directory.as_str());
    }
    Ok(StoredReplica { id, points, skipped })
}

/// Whether a newer manifest continues the chain of `listing` without the point, which has therefore expired.
fn is_merged(all: &[Found], listing: &Found, point: &Name) -> bool {
    let mut newer = all.iter().take_while(|found| found.path != listing.path);
    newer.any(|found| {
        let continues = found.manifest.points.iter().any(|own| listing.point(&own.name).is_some());
        found.manifest.disk == listing.manifest.disk && continues && found.point(point).is_none()
    })
}

fn with_skipped(refusal: Refusal, skipped: &[SkippedFile]) -> Refusal {
    let add = |refusal: Refusal, file: &SkippedFile| {
        refusal.blocker("file", file.path.display().to_string(), format!("it is skipped: {}", file.cause))
    };
    skipped.iter().take(SKIPPED_SHOWN).fold(refusal, add)
}

fn choose_replica(all: &[Found], directory: &Path, name: &str, id: &str) -> Result<(TxnId, Name), Refusal> {
    let mut named: BTreeMap<TxnId, &Found> = BTreeMap::new();
    for found in all.iter().filter(|found| found.manifest.replica.as_str() == name) {
        let newest = named.entry(found.manifest.replica_id).or_insert(found);
        if found.manifest.compare_last_point(&newest.manifest).is_gt() {
            *newest = found;
        }
    }
    let place = directory.display();
    if named.is_empty() {
        let names: BTreeSet<&str> = all.iter().map(|found| found.manifest.replica.as_str()).collect();
        let hint = match Vec::from_iter(names).join(", ").as_str() {
            "" => "give the path of the file domain that held the replica, or of its mirror".to_owned(),
            names => format!("it has these replicas: {names}"),
        };
        let message = format!("{place} has no replica {name}");
        return Err(Refusal::new(Class::NotFound, Reason::ReplicaNotFound, message).hint(hint));
    }
    let prefix = id.trim().to_lowercase();
    let matching: Vec<TxnId> = named.keys().copied().filter(|own| own.to_string().starts_with(&prefix)).collect();
    let mut refusal = match matching[..] {
        [only] => return Ok((only, named[&only].manifest.replica.clone())),
        [] => Refusal::new(
            Class::NotFound,
            Reason::ReplicaNotFound,
            format!("{place} has no replica {name} with the id {id}"),
        ),
        _ => Refusal::new(
            Class::Invalid,
            Reason::Ambiguous,
            format!("{place} has several different replicas named {name}"),
        ),
    };
    for (id, found) in named {
        let newest = found.manifest.points.last().map_or("none", |point| point.name.as_str());
        let words = format!("newest point {newest}, in {}", found.directory.display());
        refusal = refusal.blocker("replica", id.to_string(), words);
    }
    Err(refusal.hint("select one with --id ID"))
}

/// `newest` is the newest manifest that lists the point.
fn stored_point(all: &[Found], newest: &Found, point: &ManifestPoint) -> StoredPoint {
    let disk = |source: &Name| {
        let own = all.iter().filter(|found| found.manifest.disk == *source);
        StoredDisk { source: source.clone(), chains: own.filter_map(|found| found.chain(&point.name)).collect() }
    };
    let sources = if point.disks.is_empty() { &newest.manifest.disks } else { &point.disks };
    let stored = StoredPoint {
        name: point.name.clone(),
        created_unix_ms: point.created_unix_ms,
        disks: sources.iter().map(disk).collect(),
        missing: point.missing.clone(),
        vm: None,
        is_own_vm: true,
        vm_defect: None,
    };
    let mut defect = None;
    for path in stored.disks.iter().flat_map(|disk| &disk.chains).filter_map(|chain| chain.vm_file.as_ref()) {
        match read_vm(path) {
            Ok(vm) => return StoredPoint { vm: Some(vm), ..stored },
            Err(cause) => _ = defect.get_or_insert(cause),
        }
    }
    let ends_with_point = |found: &&Found| found.manifest.points.last().is_some_and(|last| last.name == point.name);
    if let Some(own) = all.iter().find(ends_with_point) {
        return StoredPoint { vm: own.manifest.vm.clone(), vm_defect: defect, ..stored };
    }
    if newest.manifest.has_vm_files && point.vm_file.is_none() {
        return stored;
    }
    StoredPoint { vm: newest.manifest.vm.clone(), is_own_vm: false, vm_defect: defect, ..stored }
}

fn read_limited(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    std::fs::File::open(path)?.take(MANIFEST_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Reads and verifies the file of a point's VM. The error names the file.
pub fn read_vm(path: &Path) -> Result<ManifestVm, String> {
    let name = path.display();
    let text = read_limited(path).map_err(|error| format!("{name} cannot be read: {error}"))?;
    if !path.ends_with(vm_file_name(&text)) {
        return Err(format!("{name} does not have the hash in its name; delete it, and then sync or mirror again"));
    }
    serde_json::from_slice(&text).map_err(|error| format!("{name} cannot be read: {error}"))
}

/// Only an error of `directory` itself is returned. Anything else that cannot be read is skipped.
fn find_manifests(
    directory: &Path,
    depth: u32,
    found: &mut Vec<Found>,
    skipped: &mut Vec<SkippedFile>,
) -> io::Result<()> {
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        let path = entry.path();
        let kind = entry.file_type()?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        // What sdm or rsync is building or deleting starts with a dot.
        let read = if name.starts_with('.') {
            Ok(())
        } else if kind.is_dir() && depth > 0 {
            find_manifests(&path, depth - 1, found, skipped)
        } else if kind.is_file() && name.ends_with(MANIFEST_FILE) {
            read_manifest(&path)
                .map(|manifest| found.push(Found { directory: directory.to_owned(), path: path.clone(), manifest }))
        } else {
            Ok(())
        };
        if let Err(error) = read {
            skipped.push(SkippedFile { path, cause: error.to_string(), is_own: false });
        }
    }
    Ok(())
}

pub fn read_manifest(path: &Path) -> io::Result<Manifest> {
    let manifest: Manifest = serde_json::from_slice(&read_limited(path)?)?;
    if manifest.version > MANIFEST_VERSION {
        return Err(io::Error::other("a newer release of sdm wrote it"));
    }
    let has_large_point = manifest.points.iter().any(|point| point.disks.len() > REPLICA_DISKS_MAX);
    if has_large_point || !(1..=REPLICA_DISKS_MAX).contains(&manifest.disks.len()) {
        return Err(io::Error::other("it has too few or too many disks"));
    }
    let is_outside = |name: &String| name.is_empty() || name.starts_with('.') || name.contains(['/', '\0']);
    let vm_files = manifest.points.iter().filter_map(|point| point.vm_file.as_ref());
    if manifest.files.iter().filter_map(|file| file.name.as_ref()).chain(vm_files).any(is_outside) {
        return Err(io::Error::other("it names a file outside its directory"));
    }
    Ok(manifest)
}
