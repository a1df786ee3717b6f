//! Compares the two copies of a manifest in a replica's domain, because a manifest has no checksum.

use crate::directory::read_manifest;
use sdm_proto::order::MANIFEST_FILE;
use sdm_proto::order::Manifest;
use sdm_proto::order::ManifestFile;
use std::io;
use std::path::Path;
use std::path::PathBuf;

/// The copy in the placement's directory, for the manifest `DOMAIN/replicas/REPLICA/DISK/POINT.PLACEMENT.replica.json`.
fn placement_copy(manifest: &Path) -> Option<PathBuf> {
    let placement = manifest.file_name()?.to_str()?.rsplit('.').nth(2)?;
    Some(manifest.ancestors().nth(4)?.join("images").join(placement).join(MANIFEST_FILE))
}

fn is_same(stable: Manifest, mut own: Manifest) -> bool {
    // Only the placement has the empty leaf, and only the other copy has the names.
    own.files.pop();
    let is_being_merged = own.files.iter().any(|file| file.digest.is_none());
    let files = stable.files.iter().map(|file| ManifestFile { name: None, ..file.clone() }).collect();
    is_being_merged || own == Manifest { files, ..stable }
}

/// Why a manifest below `replicas` may be damaged. It has no second copy once its placement is collected.
pub fn difference(manifest: &Path) -> Option<String> {
    let copy = placement_copy(manifest)?;
    match read_manifest(manifest).and_then(|stable| Ok(is_same(stable, read_manifest(&copy)?))) {
        Ok(true) => None,
        Ok(false) => Some(format!("{} differs from {}, so one is damaged", manifest.display(), copy.display())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Err(error) => Some(format!("{} cannot be compared with {}: {error}", manifest.display(), copy.display())),
    }
}
