//! Generates the demo's disk: a reproducible raw image with data and holes.

use crate::output::Failure;
use sdm_client::transfer::Hashing;
use sdm_client::transfer::LogicalHash;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// Size of each data extent and of each hole.
const EXTENT_BYTES: u64 = 16 << 20;

/// Every nth extent is a hole, starting with the first.
const HOLE_EVERY: u64 = 4;

const CHUNK_BYTES: usize = 1 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Image {
    /// The digest of the whole image.
    pub hash: blake3::Hash,
    /// Bytes that are not holes.
    pub data_bytes: u64,
}

/// Writes an image of `size` bytes. This function blocks.
pub fn make(path: &Path, size: u64) -> Result<Image, Failure> {
    write(path, size).map_err(|error| {
        let class = if error.kind() == io::ErrorKind::StorageFull { Class::Exhausted } else { Class::Precondition };
        Failure::new(class, Reason::CannotWrite, format!("{} cannot be written: {error}", path.display()))
    })
}

fn write(path: &Path, size: u64) -> io::Result<Image> {
    let file = File::create_new(path)?;
    file.set_len(size)?;
    let mut hash = LogicalHash::new(Hashing::DigestOnly);
    let mut data_bytes = 0;
    // The data is incompressible and the same on every machine.
    let mut noise = blake3::Hasher::new().update(b"sdm demo").finalize_xof();
    let mut chunk = vec![0; CHUNK_BYTES];
    let mut offset = 0;
    while offset < size {
        let is_hole = (offset / EXTENT_BYTES).is_multiple_of(HOLE_EVERY);
        let length = usize::try_from(size - offset).unwrap_or(usize::MAX).min(CHUNK_BYTES);
        if !is_hole {
            let bytes = chunk.get_mut(..length).unwrap_or_default();
            noise.fill(bytes);
            file.write_all_at(bytes, offset)?;
            hash.data(offset, bytes).map_err(io::Error::other)?;
            data_bytes += length as u64;
        }
        offset += length as u64;
    }
    hash.hole_until(size).map_err(io::Error::other)?;
    file.sync_all()?;
    Ok(Image { hash: hash.finish().digest, data_bytes })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;

    #[test]
    fn an_image_has_data_and_holes_and_the_hash_of_its_bytes() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("image");
        let size = 5 * EXTENT_BYTES + 4096;
        let image = make(&path, size).unwrap();
        let bytes = std::fs::read(&path).unwrap();
        assert_eq!(image.hash, sdm_proto::digest::digest(&bytes));
        assert_eq!(image.data_bytes, 3 * EXTENT_BYTES + 4096);
        assert!(std::fs::metadata(&path).unwrap().blocks() * 512 < size);
    }
}
