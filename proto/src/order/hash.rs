//! The checksums of a volume's file: its block digest, and its plain BLAKE3. Two qcow2 files with the same guest data
//! can have different checksums.

use std::fmt;
use std::str::FromStr;

use serde::Deserialize;
use serde::Deserializer;
use serde::Serialize;
use serde::Serializer;

/// A checksum of either kind. Serialized as 64 hex digits.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct FileHash(pub [u8; 32]);

/// The known checksums of one file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checksums {
    /// What `b3sum FILE` prints. It takes time for holes too.
    pub blake3: Option<FileHash>,
    pub digest: Option<FileHash>,
}

/// A checksum that differs from the expected one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Mismatch {
    pub expected: FileHash,
    pub found: FileHash,
}

impl Checksums {
    /// Reads two wire fields, each empty or 32 bytes long.
    pub fn from_wire(blake3: &[u8], digest: &[u8]) -> Option<Self> {
        let read =
            |bytes: &[u8]| if bytes.is_empty() { Some(None) } else { Some(Some(FileHash(bytes.try_into().ok()?))) };
        Some(Self { blake3: read(blake3)?, digest: read(digest)? })
    }

    /// The wire fields `blake3` and `digest`.
    #[cfg(feature = "grpc")]
    pub fn to_wire(self) -> [bytes::Bytes; 2] {
        [self.blake3, self.digest].map(|hash| hash.map(|hash| hash.0.to_vec().into()).unwrap_or_default())
    }

    pub fn is_known(&self) -> bool {
        self.blake3.or(self.digest).is_some()
    }

    /// Compares the kinds that both sides have, and returns everything that is then known about the file.
    pub fn verify(self, expected: Self) -> Result<Self, Mismatch> {
        let mut pairs = [expected.digest.zip(self.digest), expected.blake3.zip(self.blake3)].into_iter().flatten();
        match pairs.find(|(expected, found)| expected != found) {
            Some((expected, found)) => Err(Mismatch { expected, found }),
            None => Ok(Self { blake3: self.blake3.or(expected.blake3), digest: self.digest.or(expected.digest) }),
        }
    }
}

impl From<blake3::Hash> for Checksums {
    fn from(blake3: blake3::Hash) -> Self {
        Self { blake3: Some(blake3.into()), digest: None }
    }
}

/// What an order verifies and computes when it reads a file. It always computes the digest.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verification {
    /// The checksums that the file must have.
    pub recorded: Checksums,
    /// Neither the cluster nor a peer needs BLAKE3.
    pub digest_only: bool,
}

impl Verification {
    /// Whether BLAKE3 is the only recorded checksum, as in volumes that the first release wrote.
    fn has_only_blake3(&self) -> bool {
        self.recorded.blake3.is_some() && self.recorded.digest.is_none()
    }

    pub fn needs_blake3(&self) -> bool {
        !self.digest_only || self.has_only_blake3()
    }
}

impl From<Checksums> for Verification {
    fn from(recorded: Checksums) -> Self {
        Self { recorded, digest_only: false }
    }
}

/// The text is not 64 hex digits.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a file hash: expected 64 hex digits")]
pub struct ParseFileHashError(String);

impl From<blake3::Hash> for FileHash {
    fn from(hash: blake3::Hash) -> Self {
        Self(*hash.as_bytes())
    }
}

impl fmt::Display for FileHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&crate::human::hex(&self.0))
    }
}

impl fmt::Debug for FileHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "FileHash({self})")
    }
}

impl FromStr for FileHash {
    type Err = ParseFileHashError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        blake3::Hash::from_hex(text).map(Self::from).map_err(|_| ParseFileHashError(text.to_owned()))
    }
}

impl Serialize for FileHash {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for FileHash {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hash_is_written_and_read_as_hex() {
        let hash = FileHash::from(blake3::hash(b"abc"));
        assert_eq!(hash.to_string().parse::<FileHash>(), Ok(hash));
        let bytes = rmp_serde::to_vec(&hash).expect("a hash serializes");
        assert_eq!(rmp_serde::from_slice::<String>(&bytes).expect("as text"), hash.to_string());
        assert_eq!(rmp_serde::from_slice::<FileHash>(&bytes).expect("and reads back"), hash);
        assert!("xyz".parse::<FileHash>().is_err());
    }
}
