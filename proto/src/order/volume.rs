//! A volume as the catalog has it, as an order places it in a chain, and as an order leaves it.

use super::Checksums;
use super::FileHash;
use super::Verification;
use serde::Deserialize;
use serde::Serialize;
use uuid::Uuid;

/// A raw file's size is rounded up to a multiple of this. The catalog records the size before rounding.
const RAW_ROUNDING_BYTES: u64 = 4096;

/// The format of a volume's file. Stored in the catalog: never rename a variant.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum VolumeFormat {
    /// The guest's bytes as they are.
    #[default]
    Raw,
    /// QEMU's copy-on-write format, version 2 or 3.
    Qcow2,
}

impl VolumeFormat {
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Raw => "raw",
            Self::Qcow2 => "qcow2",
        }
    }
}

/// A volume as the catalog has it. Unknown sizes are 0.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CatalogVolume {
    pub volume: Uuid,
    /// Its format. Never probed.
    pub format: VolumeFormat,
    /// The backing file that its header must name.
    pub parent: Option<Uuid>,
    /// For a raw volume, the size before rounding.
    pub virtual_size: u64,
    pub file_bytes: u64,
    pub allocated_bytes: u64,
    pub preallocated: bool,
    pub illegal: bool,
    /// The checksums that its file must have.
    pub recorded: Checksums,
}

impl CatalogVolume {
    /// The size before rounding of a raw volume that is rounded up.
    pub fn unrounded_bytes(&self) -> Option<u64> {
        let is_rounded = self.format == VolumeFormat::Raw && !self.virtual_size.is_multiple_of(RAW_ROUNDING_BYTES);
        is_rounded.then_some(self.virtual_size)
    }

    pub fn placed(self, role: VolumeRole, sequence: u32) -> VolumeSpec {
        let Self { volume, format, parent, virtual_size, file_bytes, allocated_bytes, preallocated, illegal, recorded } =
            self;
        let unrounded = self.unrounded_bytes();
        let rounded = unrounded.and_then(|bytes| bytes.checked_next_multiple_of(RAW_ROUNDING_BYTES));
        VolumeSpec {
            volume,
            format,
            parent,
            role,
            sequence,
            virtual_bytes: rounded.or(Some(virtual_size)).filter(|bytes| *bytes > 0),
            unrounded_bytes: unrounded,
            preallocated,
            illegal,
            verification: recorded.into(),
            name: None,
            file_bytes,
            allocated_bytes,
        }
    }
}

/// A volume's place in its chain (VOLTYPE).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeRole {
    /// The writable end of the chain; exactly one per placement.
    Leaf,
    /// Has a child in this chain.
    Internal,
    Shared,
}

/// One volume of a placement to be made.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeSpec {
    pub volume: Uuid,
    /// Its format. Never probed.
    pub format: VolumeFormat,
    /// Its parent in the chain (PUUID).
    pub parent: Option<Uuid>,
    pub role: VolumeRole,
    /// SEQ: increases along the chain, from 1.
    pub sequence: u32,
    /// The virtual size in bytes. Required for a new volume; an import detects it.
    pub virtual_bytes: Option<u64>,
    /// For a raw volume whose size is not a multiple of 4 KiB: its size before rounding.
    #[serde(rename = "true_bytes")]
    pub unrounded_bytes: Option<u64>,
    /// TYPE=PREALLOCATED.
    pub preallocated: bool,
    /// LEGALITY=ILLEGAL.
    pub illegal: bool,
    pub verification: Verification,
    /// The size of its file; 0 if unknown. An import's stream must announce exactly this size, because space was
    /// reserved for it. Without it, the stream may give its size at its end.
    pub file_bytes: u64,
    /// As last measured.
    pub allocated_bytes: u64,
    /// The mark in a block domain stores it. Members of release 0.3 do not send it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<LayerName>,
}

/// What a volume is to the disk of a placement. LUNs store this type, so never rename a variant or a field.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LayerName {
    /// It belongs to the disk from which this one was cloned.
    Borrowed,
    Unnamed,
    Snapshot {
        name: String,
        created_unix_ms: u64,
    },
}

impl VolumeSpec {
    /// Places a chain's volumes, base first. The last one is the leaf, unless the chain is a template. `shared` volumes
    /// are linked into several directories.
    pub fn chain(volumes: impl ExactSizeIterator<Item = CatalogVolume>, template: bool, shared: &[Uuid]) -> Vec<Self> {
        let count = volumes.len();
        let place = |(volume, sequence): (CatalogVolume, u32)| {
            let is_top = sequence as usize == count;
            let role = if is_top && !template {
                VolumeRole::Leaf
            } else if template || shared.contains(&volume.volume) {
                VolumeRole::Shared
            } else {
                VolumeRole::Internal
            };
            volume.placed(role, sequence)
        };
        volumes.zip(1..).map(place).collect()
    }

    /// The inverse of [`CatalogVolume::placed`].
    pub fn unplaced(&self) -> CatalogVolume {
        CatalogVolume {
            volume: self.volume,
            format: self.format,
            parent: self.parent,
            virtual_size: self.unrounded_bytes.or(self.virtual_bytes).unwrap_or(0),
            file_bytes: self.file_bytes,
            allocated_bytes: self.allocated_bytes,
            preallocated: self.preallocated,
            illegal: self.illegal,
            recorded: self.verification.recorded,
        }
    }
}

/// A volume as an order left it. Marks and resume points store it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeReport {
    pub volume: Uuid,
    /// Size of its file.
    pub file_bytes: u64,
    /// Bytes allocated on the file system, including the blocks of an open extent.
    pub allocated_bytes: u64,
    pub virtual_bytes: u64,
    /// For a raw volume that was rounded up: its size before.
    #[serde(rename = "true_bytes")]
    pub unrounded_bytes: Option<u64>,
    /// BLAKE3 of its file, if known.
    pub hash: Option<FileHash>,
    /// The block digest of its file, if known. Marks of the first release lack it.
    #[serde(default)]
    pub digest: Option<FileHash>,
    /// What the check of a qcow2 file found. None for raw, and where the bytes were not checked.
    pub qcow2: Option<Qcow2Facts>,
}

impl VolumeReport {
    pub fn checksums(&self) -> Checksums {
        Checksums { blake3: self.hash, digest: self.digest }
    }
}

/// What the full check of a qcow2 file found.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Qcow2Facts {
    /// 2 or 3.
    pub version: u32,
    /// The virtual size in bytes.
    pub virtual_bytes: u64,
    pub cluster_bytes: u64,
    /// `zlib` or `zstd`: how compressed clusters, if any, are compressed.
    pub compression: String,
    /// Names of feature bits that are set, such as `extended-l2`, `lazy-refcounts`, `bitmaps`.
    pub features: Vec<String>,
    /// Internal snapshots.
    pub snapshots: u32,
    /// Persistent bitmaps.
    pub bitmaps: u32,
    /// Clusters that are counted as used but that nothing refers to. Harmless.
    pub leaked_clusters: u64,
    /// Clusters of guest data that are stored, compressed ones included.
    pub data_clusters: u64,
}
