//! Copies a damaged or absent file of a replica back from a mirror.

use crate::blocking;
use crate::directory::StoredFile;
use crate::site::Listing;
use crate::site::Site;
use crate::stored_files::Depth;
use crate::stored_files::FileTests;
use sdm_client::Error;
use sdm_proto::order::FileHash;
use sdm_proto::order::stable_file_name;
use sdm_proto::wire::v1;
use std::fs::File;
use std::io;
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::path::PathBuf;

const CHUNK_BYTES: u64 = 64 << 10;
/// The mode that a worker gives a volume.
const VOLUME_MODE: u32 = 0o660;

/// Opens the volume's file. One that is absent gets the owner of its directory.
fn open_target(path: &Path) -> io::Result<File> {
    let mut options = File::options();
    match options.read(true).write(true).open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        opened => return opened,
    }
    let directory = File::open(path.parent().unwrap_or(path))?;
    let owner = directory.metadata()?;
    let file = options.create_new(true).open(path)?;
    file.set_permissions(std::fs::Permissions::from_mode(VOLUME_MODE))?;
    std::os::unix::fs::fchown(&file, Some(owner.uid()), Some(owner.gid()))?;
    directory.sync_all()?;
    Ok(file)
}

/// Writes the chunks that differ. That repairs all hard links of the file, keeps its holes, and can be repeated.
fn write_back(sound: &Path, target: &Path) -> io::Result<()> {
    let source = File::open(sound)?;
    let file = open_target(target)?;
    file.set_len(source.metadata()?.len())?;
    let mut wanted = Vec::new();
    let mut offset = 0;
    while (&source).take(CHUNK_BYTES).read_to_end(&mut wanted)? > 0 {
        let mut found = vec![0; wanted.len()];
        // A write often repairs a sector that cannot be read.
        if file.read_exact_at(&mut found, offset).is_err() || found != wanted {
            file.write_all_at(&wanted, offset)?;
        }
        offset += wanted.len() as u64;
        wanted.clear();
    }
    file.sync_all()
}

/// Returns why the volume was not copied back. The caller must hold its disk's lock. `listing` is that of the site, and
/// `scratch` has room for one file.
pub async fn copy_back(
    site: &impl Site,
    listing: &Listing,
    volume: &v1::Volume,
    scratch: &Path,
    tests: &mut FileTests,
) -> Result<Option<String>, Error> {
    let Ok(digest) = blake3::Hash::from_hex(&volume.digest).map(|hash| FileHash(*hash.as_bytes())) else {
        return Ok(Some("it has no digest; if it is the empty leaf, the next sync replaces it".to_owned()));
    };
    let name = stable_file_name(&volume.id, &digest);
    let mut cause = format!("the mirror has no file {name}");
    // A copy of a domain of release 0.3 has the files under their volume ids.
    let is_copy = |path: &&String| path.rsplit('/').next().is_some_and(|own| own == name || own == volume.id);
    for path in listing.keys().filter(is_copy) {
        let path = site.fetch(path, scratch).await?;
        let copy = StoredFile { volume: volume.id.clone(), path, digest: Some(digest), bytes: None };
        if tests.defect(&copy, Depth::Digest).await?.is_some() {
            cause = format!("the mirror's file {name} is damaged too");
            continue;
        }
        let target = PathBuf::from(&volume.path);
        let written = blocking(move || write_back(&copy.path, &target)).await?;
        return Ok(written.err().map(|error| format!("{} cannot be written: {error}", volume.path)));
    }
    Ok(Some(cause))
}
