//! Computes the checksums of sparse content.

use sdm_proto::digest::Digester;
use sdm_proto::wire::v1;
use std::fmt;

/// Zeros to hash for holes. Large enough that the call's overhead does not count.
const ZEROS: &[u8] = &[0; 64 << 10];

/// Raw volumes are stored as multiples of this.
const STORED_MULTIPLE_BYTES: u64 = 4096;

/// Which checksums a transfer computes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hashing {
    /// Only the block digest, which skips holes. BLAKE3 is still computed for a worker that has no digests.
    DigestOnly,
    /// Also plain BLAKE3, which takes 0.2 s per GiB of holes.
    WithBlake3,
}

/// An incremental hash of sparse content.
#[derive(Clone, Debug)]
pub struct LogicalHash {
    digester: Digester,
    blake3: Option<blake3::Hasher>,
    position: u64,
}

/// The checksums of some content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Checksums {
    /// The block digest.
    pub digest: blake3::Hash,
    /// What `b3sum` prints, if it was computed.
    pub blake3: Option<blake3::Hash>,
}

impl Checksums {
    /// Takes the checksums that a worker has computed of a passed file. `None` if one that `hashing` needs is missing.
    pub(super) fn of_worker(checksums: sdm_proto::order::Checksums, hashing: Hashing) -> Option<Self> {
        let blake3 = match hashing {
            Hashing::DigestOnly => None,
            Hashing::WithBlake3 => Some(checksums.blake3?.0.into()),
        };
        Some(Self { digest: checksums.digest?.0.into(), blake3 })
    }

    /// Compares with the checksums in a message, of which either may be empty. `None` if no kind is on both sides.
    pub(super) fn matches(&self, blake3: &[u8], digest: &[u8]) -> Option<bool> {
        let equals =
            |own: Option<blake3::Hash>, other: &[u8]| if other.is_empty() { None } else { Some(own? == *other) };
        [equals(self.blake3, blake3), equals(Some(self.digest), digest)].into_iter().flatten().reduce(|a, b| a && b)
    }
}

impl fmt::Display for Checksums {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "digest {}", self.digest)?;
        self.blake3.map_or(Ok(()), |blake3| write!(f, ", BLAKE3 {blake3}"))
    }
}

/// The checksums of a complete file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ContentHash {
    /// The length in bytes.
    pub bytes: u64,
    /// The checksums of the content.
    pub file: Checksums,
    /// The checksums of the content padded with zeros to a multiple of 4 KiB, as a raw volume stores it.
    pub padded: Checksums,
}

impl ContentHash {
    /// Like [`Checksums::matches`], for the content with or without its padding.
    pub(super) fn matches(&self, blake3: &[u8], digest: &[u8]) -> Option<bool> {
        Some(self.file.matches(blake3, digest)? || self.padded.matches(blake3, digest)?)
    }

    /// Returns whether a transaction imported or exported this content, or `None` if its checksums cannot be compared.
    #[must_use]
    pub fn is_content_of(&self, outcome: &v1::Outcome) -> Option<bool> {
        let bytes = |hex: &str| blake3::Hash::from_hex(hex).map(|hash| hash.as_bytes().to_vec()).unwrap_or_default();
        self.matches(&bytes(&outcome.blake3), &bytes(&outcome.digest))
    }
}

/// A chunk starts before the end of the previous one.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("a piece starts at offset {offset}, before the current position {position}")]
pub struct OutOfOrder {
    offset: u64,
    position: u64,
}

impl LogicalHash {
    /// Starts at offset 0.
    #[must_use]
    pub fn new(hashing: Hashing) -> Self {
        let blake3 = (hashing == Hashing::WithBlake3).then(blake3::Hasher::new);
        Self { digester: Digester::default(), blake3, position: 0 }
    }

    /// Adds `bytes` at `offset`. A gap before them is a hole.
    pub fn data(&mut self, offset: u64, bytes: &[u8]) -> Result<(), OutOfOrder> {
        self.hole_until(offset)?;
        self.digester.update(offset, bytes);
        if let Some(hasher) = &mut self.blake3 {
            hasher.update(bytes);
        }
        self.position += bytes.len() as u64;
        Ok(())
    }

    /// Adds zeros up to `offset`.
    pub fn hole_until(&mut self, offset: u64) -> Result<(), OutOfOrder> {
        let position = self.position;
        let mut left = offset.checked_sub(position).ok_or(OutOfOrder { offset, position })?;
        while left > 0
            && let Some(hasher) = self.blake3.as_mut()
        {
            let part = usize::try_from(left).unwrap_or(usize::MAX).min(ZEROS.len());
            hasher.update(ZEROS.get(..part).unwrap_or(ZEROS));
            left -= part as u64;
        }
        self.position = offset;
        Ok(())
    }

    pub(super) fn hashing(&self) -> Hashing {
        if self.blake3.is_some() { Hashing::WithBlake3 } else { Hashing::DigestOnly }
    }

    /// Returns the number of bytes added.
    #[must_use]
    pub fn position(&self) -> u64 {
        self.position
    }

    /// Returns the checksums of the complete content.
    pub fn finish_content(mut self) -> Result<ContentHash, OutOfOrder> {
        let bytes = self.position;
        let file = self.finish();
        self.hole_until(bytes.checked_next_multiple_of(STORED_MULTIPLE_BYTES).unwrap_or(bytes))?;
        Ok(ContentHash { bytes, file, padded: self.finish() })
    }

    /// Returns the checksums of the bytes added so far.
    #[must_use]
    pub fn finish(&self) -> Checksums {
        Checksums {
            digest: self.digester.finish(self.position),
            blake3: self.blake3.as_ref().map(blake3::Hasher::finalize),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use sdm_proto::digest::digest;

    fn checksums(content: &[u8]) -> Checksums {
        Checksums { digest: digest(content), blake3: Some(blake3::hash(content)) }
    }

    #[test]
    fn holes_count_as_zeros() {
        let mut content = vec![0_u8; 200_000];
        content[5..8].copy_from_slice(b"abc");
        content[150_000..150_002].copy_from_slice(b"xy");
        let mut hash = LogicalHash::new(Hashing::WithBlake3);
        hash.data(5, b"ab").unwrap();
        hash.data(7, b"c").unwrap();
        hash.hole_until(100_000).unwrap();
        hash.data(150_000, b"xy").unwrap();
        hash.hole_until(200_000).unwrap();
        assert_eq!(hash.position(), 200_000);
        assert_eq!(hash.finish(), checksums(&content));
    }

    #[test]
    fn content_of_odd_length_matches_with_or_without_padding() {
        let mut hash = LogicalHash::new(Hashing::WithBlake3);
        hash.data(0, &[7; 5000]).unwrap();
        let content = hash.finish_content().unwrap();
        let padded: Vec<u8> = [vec![7; 5000], vec![0; 3192]].concat();
        assert_eq!((content.bytes, content.file, content.padded), (5000, checksums(&[7; 5000]), checksums(&padded)));
        let outcome = |file: &[u8]| v1::Outcome { digest: digest(file).to_string(), ..Default::default() };
        assert_eq!(content.is_content_of(&outcome(&padded)), Some(true));
        assert_eq!(content.is_content_of(&outcome(b"other")), Some(false));
        assert_eq!(content.is_content_of(&v1::Outcome::default()), None);
    }

    #[test]
    fn chunk_before_current_position_is_refused() {
        let mut hash = LogicalHash::new(Hashing::DigestOnly);
        hash.data(0, b"abc").unwrap();
        assert_eq!(hash.data(2, b"x"), Err(OutOfOrder { offset: 2, position: 3 }));
        assert!(hash.hole_until(1).is_err());
    }
}
