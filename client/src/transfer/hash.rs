//! Computes the BLAKE3 hash of sparse content, with holes as zeros.

/// Zeros to hash for holes. Large enough that the call's overhead does not count.
const ZEROS: &[u8] = &[0; 64 << 10];

/// An incremental hash of sparse content.
#[derive(Default)]
pub struct LogicalHash {
    hasher: blake3::Hasher,
    position: u64,
}

/// Raw volumes are stored as multiples of this.
const STORED_MULTIPLE_BYTES: u64 = 4096;

/// The hashes of a complete file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ContentHash {
    /// The length in bytes.
    pub bytes: u64,
    /// The hash of the content.
    pub file: blake3::Hash,
    /// The hash of the content padded with zeros to a multiple of 4 KiB, as a raw volume stores it.
    pub padded: blake3::Hash,
}

impl ContentHash {
    /// Returns whether a volume with this hexadecimal hash holds this content.
    #[must_use]
    pub fn is_stored_as(&self, blake3: &str) -> bool {
        [self.file, self.padded].iter().any(|hash| hash.to_hex().as_str() == blake3)
    }
}

/// A piece starts before the end of the previous one.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("a piece starts at offset {offset}, before the current position {position}")]
pub struct OutOfOrder {
    offset: u64,
    position: u64,
}

impl LogicalHash {
    /// Adds `bytes` at `offset`. A gap before them is a hole.
    pub fn data(&mut self, offset: u64, bytes: &[u8]) -> Result<(), OutOfOrder> {
        self.hole_until(offset)?;
        self.hasher.update(bytes);
        self.position += bytes.len() as u64;
        Ok(())
    }

    /// Adds zeros up to `offset`.
    pub fn hole_until(&mut self, offset: u64) -> Result<(), OutOfOrder> {
        let position = self.position;
        let mut left = offset.checked_sub(position).ok_or(OutOfOrder { offset, position })?;
        while left > 0 {
            let part = usize::try_from(left).unwrap_or(usize::MAX).min(ZEROS.len());
            self.hasher.update(ZEROS.get(..part).unwrap_or(ZEROS));
            left -= part as u64;
        }
        self.position = offset;
        Ok(())
    }

    /// Returns the number of bytes added.
    #[must_use]
    pub fn position(&self) -> u64 {
        self.position
    }

    /// Returns the hashes of the complete content.
    pub fn finish_content(mut self) -> Result<ContentHash, OutOfOrder> {
        let (bytes, file) = (self.position, self.finish());
        self.hole_until(bytes.checked_next_multiple_of(STORED_MULTIPLE_BYTES).unwrap_or(bytes))?;
        Ok(ContentHash { bytes, file, padded: self.finish() })
    }

    /// Returns the hash of the bytes added so far.
    #[must_use]
    pub fn finish(&self) -> blake3::Hash {
        self.hasher.finalize()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn holes_hash_as_zeros_for_any_chunking() {
        let mut content = vec![0_u8; 200_000];
        content[5..8].copy_from_slice(b"abc");
        content[150_000..150_002].copy_from_slice(b"xy");
        let mut hash = LogicalHash::default();
        hash.data(5, b"ab").unwrap();
        hash.data(7, b"c").unwrap();
        hash.hole_until(100_000).unwrap();
        hash.data(150_000, b"xy").unwrap();
        hash.hole_until(200_000).unwrap();
        assert_eq!(hash.position(), 200_000);
        assert_eq!(hash.finish(), blake3::hash(&content));
    }

    #[test]
    fn unaligned_content_has_second_padded_hash() {
        let mut hash = LogicalHash::default();
        hash.data(0, &[7; 5000]).unwrap();
        let content = hash.finish_content().unwrap();
        let padded: Vec<u8> = [vec![7; 5000], vec![0; 3192]].concat();
        assert_eq!(
            (content.bytes, content.file, content.padded),
            (5000, blake3::hash(&[7; 5000]), blake3::hash(&padded))
        );
        assert!(content.is_stored_as(content.padded.to_hex().as_str()) && !content.is_stored_as(""));
    }

    #[test]
    fn backward_piece_is_refused() {
        let mut hash = LogicalHash::default();
        hash.data(0, b"abc").unwrap();
        assert_eq!(hash.data(2, b"x"), Err(OutOfOrder { offset: 2, position: 3 }));
        assert!(hash.hole_until(1).is_err());
    }
}
