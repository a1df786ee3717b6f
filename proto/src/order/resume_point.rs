//! What a later attempt needs to resume a copy. The cluster stores it as opaque bytes (docs/adr/0024).

use crate::digest::DigestTree;
use crate::limits::RESUME_POINT_BYTES_MAX;
use serde::Deserialize;
use serde::Serialize;
use uuid::Uuid;

use super::VolumeReport;

/// Raise this when the types below or the layout of a written file change. A copy with another version starts over.
const VERSION: u8 = 1;

/// The durable part of an attempt's volumes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResumePoint {
    /// The attempt's directory, and the placement that it was to become.
    #[serde(rename = "dot_name")]
    pub temporary_name: String,
    pub placement: Uuid,
    /// The copied volumes that are complete.
    pub finished: Vec<VolumeReport>,
    /// The volume that was being written.
    pub partial: Option<(Uuid, Prefix)>,
    /// A hash of the sizes and modification times of the sources, which are not locked between two attempts. The client
    /// of an import supplies its own.
    pub stamp: u64,
}

/// The durable start of a file, with its partial hashes, so that a resumed copy need not read it again.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Prefix {
    /// The number of bytes that are done. For a flatten, they are bytes of the guest's address space.
    pub offset: u64,
    /// How many of them are not holes.
    pub data_bytes: u64,
    pub digest: DigestTree,
    /// Empty unless BLAKE3 is computed.
    pub subtrees: Vec<Subtree>,
    /// For each layer that is flattened: the offset below which its file is verified, and the hashes.
    pub sources: Vec<(u64, DigestTree)>,
    /// For each L1 entry of a new qcow2 image: the clusters that its data and its L2 table take.
    pub clusters: Vec<u16>,
}

impl Prefix {
    /// The progress as the cluster counts it: with holes for a byte copy, and without for a flatten.
    pub fn durable_bytes(&self) -> u64 {
        if self.sources.is_empty() { self.offset } else { self.data_bytes }
    }
}

/// A complete BLAKE3 subtree: its level, its index within the level, and its hash.
pub type Subtree = ((u32, u64), blake3::hazmat::ChainingValue);

impl ResumePoint {
    /// Returns `None` if the point is too large for the cluster.
    pub fn encode(&self) -> Option<Vec<u8>> {
        let mut bytes = vec![VERSION];
        bytes.extend(rmp_serde::to_vec(self).ok()?);
        (bytes.len() <= RESUME_POINT_BYTES_MAX).then_some(bytes)
    }

    /// Returns `None` for empty input and for the point of another version.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        rmp_serde::from_slice(bytes.strip_prefix(&[VERSION])?).ok()
    }

    /// The volumes whose files a later attempt takes over.
    pub fn volumes(&self) -> impl Iterator<Item = Uuid> {
        self.finished.iter().map(|report| report.volume).chain(self.partial.iter().map(|(volume, _)| *volume))
    }

    /// The offset at which the partial volume continues.
    pub fn offset(&self) -> u64 {
        self.partial.as_ref().map_or(0, |(_, prefix)| prefix.offset)
    }
}
