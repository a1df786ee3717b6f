//! The result of an order. [`Outcome::Refused`] is final: a retry gets the same answer. [`Outcome::Failed`] may succeed
//! on a retry.

use std::fmt;

use sdm_proto::reason::Reason;
use serde::Deserialize;
use serde::Serialize;
use uuid::Uuid;

use super::FileHash;

/// The end of an order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// Done and durable.
    Done(Done),
    /// Not done, and a repetition would not change that.
    Refused(Refusal),
    /// Not done; may be tried again.
    Failed(Failure),
    /// The order was cancelled. Its partial output stays under the attempt's dot name.
    Stopped,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Done {
    /// The domain was found to be ours.
    DomainProbed(DomainReport),
    /// The domain exists under its final name.
    DomainCreated(DomainReport),
    /// The placement is durable under its final name.
    Placed(PlacementReport),
    /// Everything was sent and hashed.
    Sent(PlacementReport),
    /// Neither the dot name nor the published name exists any more.
    Deleted(DeletionReport),
    /// A page of what is in the domain.
    Inspected(InspectionPage),
    /// The domain carries the order's cluster and epoch, durably.
    Adopted,
    /// The volume is at least as large as asked, durably.
    Resized(PlacementReport),
    /// A volume holds what the one beneath it held.
    Merged(PlacementReport),
    /// A volume was checked and hashed.
    Hashed(PlacementReport),
    /// The `.meta` files say what the order said, durably.
    Projected,
    /// The domain says what the order said, durably.
    DomainChanged,
    /// A piece of a domain's catalog, and its placements that differ from the storage.
    CatalogRead(String, Vec<Finding>),
    /// What is not as the catalog says.
    Checked(Vec<Finding>),
}

/// The ownership of an inspected domain.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum DomainState {
    /// Of the pool asked for.
    #[default]
    Ours,
    /// Detached by sdm, and in no pool.
    Released,
    /// Created by another program, and in no pool.
    Free,
}

/// One difference between the storage and the catalog.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    pub placement: Uuid,
    /// The volume, when it is about one.
    pub volume: Option<Uuid>,
    /// What kind of thing.
    pub reason: FindingReason,
    pub words: String,
}

/// Kinds of findings. Their texts are part of the interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum FindingReason {
    /// No such directory.
    PlacementMissing,
    /// The directory's mark is missing, or another's.
    MarkWrong,
    /// No such file.
    VolumeMissing,
    /// The file, or what its header says, is smaller than the catalog says.
    SizeWrong,
    /// The `.meta` file is missing or differs from the catalog. A projection fixes it.
    MetadataWrong,
    /// The file is not what its format says, or damaged.
    FormatWrong,
    /// The image is dirty. QEMU repairs it on the next read-write open.
    NotClosed,
    /// The file's bytes are not those whose hash is known.
    HashWrong,
    /// Something else is in the directory.
    UnknownName,
    /// A volume that the catalog does not know is in the directory. Users see it as `UNKNOWN_NAME`.
    UnknownVolume,
    /// A process holds QEMU's image locks on the volume.
    InUse,
    Unreadable,
}

impl FindingReason {
    /// The reason as it stands in messages and JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::PlacementMissing => "PLACEMENT_MISSING",
            Self::MarkWrong => "MARK_WRONG",
            Self::VolumeMissing => "VOLUME_MISSING",
            Self::SizeWrong => "SIZE_WRONG",
            Self::MetadataWrong => "METADATA_WRONG",
            Self::FormatWrong => "FORMAT_WRONG",
            Self::NotClosed => "NOT_CLOSED",
            Self::HashWrong => "HASH_WRONG",
            Self::UnknownName | Self::UnknownVolume => "UNKNOWN_NAME",
            Self::InUse => "IN_USE",
            Self::Unreadable => "UNREADABLE",
        }
    }
}

/// A domain's capacity and file system.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DomainReport {
    /// Size of its file system.
    pub total_bytes: u64,
    /// What an unprivileged writer can still use of it.
    pub free_bytes: u64,
    /// Identifies the file system on this host, so that the space of two domains on one disk is counted once.
    pub file_system: String,
    /// Allocation unit of the file system.
    pub block_bytes: u32,
}

/// A domain's owner, and one page of the entries under its `images/`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InspectionPage {
    /// The cluster that has it.
    pub cluster: Uuid,
    /// The epoch in which that took it.
    pub epoch: u64,
    /// Names in their order.
    pub images: Vec<FoundImage>,
    /// Where the next page starts; `None` on the last page.
    pub next_after: Option<String>,
    /// Whose it is.
    pub state: DomainState,
    /// What it calls itself.
    pub description: String,
    /// The catalog that the last detach wrote; on the first page only.
    pub catalog: String,
    /// If requested: the placements of that catalog that differ from the storage.
    pub catalog_findings: Vec<Finding>,
}

/// A name under `images/`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundImage {
    pub name: String,
    pub kind: FoundKind,
}

/// What a name under `images/` names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum FoundKind {
    /// A placement of this pool: its mark derives the directory's name.
    Placement {
        cluster: Uuid,
        /// Token of the attempt that made it.
        token: String,
        transaction: String,
        /// Volumes whose files are there.
        volumes: Vec<Uuid>,
        /// The epoch of that cluster.
        epoch: u64,
        /// The disk, as the mark says.
        disk: Option<Uuid>,
        /// Where asked for: the volumes in detail, base first.
        details: Vec<FoundVolume>,
    },
    /// Another program's image directory; reported only in a domain that belongs to no pool.
    Image {
        /// The volumes, base first.
        details: Vec<FoundVolume>,
    },
    /// A placement that is being built or deleted, or a leftover of either.
    DotName,
    /// Anything else, with a description.
    Other(String),
}

/// A volume's file and its `.meta`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundVolume {
    pub volume: Uuid,
    /// Size of its file.
    pub file_bytes: u64,
    /// What its file takes.
    pub allocated_bytes: u64,
    /// How many names the file has.
    pub links: u64,
    /// What a guest sees, as the header of a qcow2 image says; 0 where the file does not begin with one.
    pub image_bytes: u64,
    /// The file's modification time in seconds since 1970. For display only.
    pub modified_s: u64,
    /// What its `.meta` says, or why that cannot be read.
    pub metadata: Result<FoundMetadata, String>,
}

/// What a `.meta` file says.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundMetadata {
    /// FORMAT.
    pub format: super::VolumeFormat,
    /// CAP.
    pub virtual_bytes: u64,
    /// PUUID.
    pub parent: Option<Uuid>,
    /// SEQ.
    pub sequence: u32,
    /// VOLTYPE.
    pub role: super::VolumeRole,
    /// LEGALITY is ILLEGAL.
    pub illegal: bool,
    /// TYPE is PREALLOCATED.
    pub preallocated: bool,
    /// The disk's name, as far as it fitted.
    pub disk_name: String,
    /// What users wrote about it, as far as it fitted.
    pub disk_description: String,
}

/// The volumes of a placement that was created or sent, in the same sequence as in the order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlacementReport {
    /// One per volume of the order.
    pub volumes: Vec<VolumeReport>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeReport {
    pub volume: Uuid,
    /// Size of its file.
    pub file_bytes: u64,
    /// What its file takes on the file system (blocks of an open extent included).
    pub allocated_bytes: u64,
    /// The virtual size in bytes.
    pub virtual_bytes: u64,
    /// For a raw volume that was rounded up: its size before.
    pub true_bytes: Option<u64>,
    /// Hash of its file. None for a volume that was created empty.
    pub hash: Option<FileHash>,
    /// What the check of a qcow2 file found. None for raw, and where the bytes were not checked.
    pub qcow2: Option<Qcow2Facts>,
}

/// What the full check of a qcow2 file found.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Qcow2Facts {
    /// 2 or 3.
    pub version: u32,
    /// The virtual size in bytes.
    pub virtual_bytes: u64,
    /// Size of a cluster.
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

/// What a deletion took away.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletionReport {
    /// Files unlinked. 0 when all was gone already.
    pub files: u32,
    /// Bytes that they took (a hard-linked one's are not counted).
    pub freed_bytes: u64,
}

/// Why an order was refused, for people (`message`, `hint`) and for programs (`code`).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refusal {
    pub code: Reason,
    /// What was found, where.
    pub message: String,
    /// What to do about it. May be empty.
    pub hint: String,
    /// For `NO_SPACE`: bytes of data that were still to be written.
    pub missing_bytes: Option<u64>,
}

/// Why something failed that may succeed later.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// What was tried, on what, and its causes, in one line.
    pub message: String,
    /// What to do about it. May be empty.
    pub hint: String,
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.code, self.message)?;
        if !self.hint.is_empty() {
            write!(f, " ({})", self.hint)?;
        }
        Ok(())
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        if !self.hint.is_empty() {
            write!(f, " ({})", self.hint)?;
        }
        Ok(())
    }
}
