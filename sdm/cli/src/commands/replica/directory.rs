//! Finds the points of a replica in a directory, from its manifests alone.

use sdm_proto::order::MANIFEST_BYTES_MAX;
use sdm_proto::order::ManifestVm;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::io;
use std::io::Read;
use std::path::Path;
use std::path::PathBuf;

use sdm_client::transfer::Hashing;
use sdm_client::transfer::SourceFile;
use sdm_client::transfer::cannot_read;
use sdm_proto::names::Name;
use sdm_proto::order::FileHash;
use sdm_proto::order::MANIFEST_FILE;
use sdm_proto::order::MANIFEST_VERSION;
use sdm_proto::order::Manifest;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_state::tables::runs::RUN_DISKS_MAX;

use crate::output::Failure;
use crate::output::Printer;
use crate::output::Progress;

/// From the path of a domain down to a manifest: the domain's id, `images`, and a placement.
const DEPTH_MAX: u32 = 3;

/// A point that the directory has for all disks of its replica.
pub struct StoredPoint {
    pub name: Name,
    pub disks: Vec<StoredDisk>,
    /// From the newest manifest of that replica.
    pub vm: Option<ManifestVm>,
}

pub struct StoredDisk {
    pub source: Name,
    pub format: String,
    pub top: PathBuf,
    /// The point's chain, with the digests that the files must have.
    files: Vec<(PathBuf, Option<FileHash>)>,
}

impl StoredDisk {
    pub async fn verify(&self, printer: Printer) -> Result<(), Failure> {
        let mut progress = Progress::begin(&format!("verify {}", self.source), printer.format);
        progress.state("reading its files");
        for (path, recorded) in self.files.iter().cloned() {
            let name = path.display().to_string();
            let Some(recorded) = recorded else {
                printer.warn(&format!("{name} cannot be verified, because its manifest has no digest"), "");
                continue;
            };
            let found =
                blocking(move || Ok(SourceFile::open(&path)?.content_hash(Hashing::DigestOnly)?)).await?.file.digest;
            if recorded.0 != *found.as_bytes() {
                let message = format!("{name} has the digest {found}, which is not the one in its manifest");
                let hint =
                    "the file is damaged; restore an older point with --point, or use another copy of the directory";
                return Err(Refusal::new(Class::Precondition, Reason::HashMismatch, message).hint(hint).into());
            }
        }
        Ok(())
    }
}

/// Runs on another thread, so that Ctrl-C ends the command even if the mount hangs.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T, Failure> + Send + 'static) -> Result<T, Failure> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(|error| Failure::new(Class::Internal, Reason::TransferFailed, error.to_string()))?
}

/// The replica's complete points, oldest first.
pub async fn read_points(directory: &Path, replica: &str, printer: Printer) -> Result<Vec<StoredPoint>, Failure> {
    let root = directory.to_owned();
    let all = blocking(move || {
        let mut found = Vec::new();
        find_manifests(&root, DEPTH_MAX, printer, &mut found).map_err(|error| cannot_read(&root, &error))?;
        Ok(found)
    });
    let (own, others): (Vec<_>, Vec<_>) =
        all.await?.into_iter().partition(|(_, manifest)| manifest.replica.as_str() == replica);
    if own.is_empty() {
        let names: BTreeSet<&str> = others.iter().map(|(_, manifest)| manifest.replica.as_str()).collect();
        let hint = match Vec::from_iter(names).join(", ").as_str() {
            "" => "give the path of the file domain that held the replica".to_owned(),
            names => format!("it has these replicas: {names}"),
        };
        return Err(Refusal::new(
            Class::NotFound,
            Reason::ReplicaNotFound,
            format!("{} has no replica {replica}", directory.display()),
        )
        .hint(hint)
        .into());
    }
    // An interrupted sync leaves a point on only some disks, and old placements may not be collected yet.
    let mut points = BTreeMap::new();
    for (manifest, point) in
        own.iter().flat_map(|(_, manifest)| manifest.points.iter().map(move |point| (manifest, point)))
    {
        let same = |source: &Name| {
            let placements =
                own.iter().filter(|(_, other)| other.replica_id == manifest.replica_id && other.disk == *source);
            // The placement with the newest point is the least likely to be half deleted.
            let placements = placements.filter_map(|(path, other)| {
                Some((other.points.last()?.created_unix_ms, stored_disk(path, other, &point.name)?))
            });
            placements.max_by_key(|(newest_ms, _)| *newest_ms).map(|(_, disk)| disk)
        };
        if let Some(disks) = manifest.disks.iter().map(same).collect::<Option<Vec<_>>>() {
            let same_replica =
                own.iter().map(|(_, other)| other).filter(|other| other.replica_id == manifest.replica_id);
            let newest = same_replica.max_by_key(|other| other.points.last().map(|point| point.created_unix_ms));
            let vm = newest.and_then(|newest| newest.vm.clone());
            points.insert(
                (point.created_unix_ms, point.name.clone()),
                StoredPoint { name: point.name.clone(), disks, vm },
            );
        }
    }
    Ok(points.into_values().collect())
}

fn stored_disk(directory: &Path, manifest: &Manifest, point: &Name) -> Option<StoredDisk> {
    let top = manifest.points.iter().find(|own| own.name == *point)?.file;
    let files = manifest.files.iter().take(manifest.files.iter().position(|own| own.file == top)? + 1);
    Some(StoredDisk {
        source: manifest.disk.clone(),
        format: manifest.format.clone(),
        top: directory.join(top.to_string()),
        files: files.map(|own| (directory.join(own.file.to_string()), own.digest)).collect(),
    })
}

/// Only an error of `directory` itself is returned. Anything else that cannot be read gets a warning.
fn find_manifests(
    directory: &Path,
    depth: u32,
    printer: Printer,
    found: &mut Vec<(PathBuf, Manifest)>,
) -> io::Result<()> {
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        let (path, kind) = (entry.path(), entry.file_type()?);
        // Placements that are being built or deleted start with a dot.
        let read = if kind.is_dir() && depth > 0 && !entry.file_name().as_encoded_bytes().starts_with(b".") {
            find_manifests(&path, depth - 1, printer, found)
        } else if kind.is_file() && entry.file_name() == MANIFEST_FILE {
            read_manifest(&path).map(|manifest| found.push((directory.to_owned(), manifest)))
        } else {
            Ok(())
        };
        if let Err(error) = read {
            printer.warn(&format!("{} is skipped: {error}", path.display()), "");
        }
    }
    Ok(())
}

fn read_manifest(path: &Path) -> io::Result<Manifest> {
    let manifest: Manifest =
        serde_json::from_reader(io::BufReader::new(std::fs::File::open(path)?.take(MANIFEST_BYTES_MAX)))?;
    if manifest.version > MANIFEST_VERSION {
        return Err(io::Error::other("a newer release of sdm wrote it"));
    }
    if !(1..=RUN_DISKS_MAX).contains(&manifest.disks.len()) {
        return Err(io::Error::other("it has too few or too many disks"));
    }
    Ok(manifest)
}
