//! What a worker reports about an attempt. A member checks the report and proposes it, so these types are stored in the
//! log: never rename a field or a variant.

use crate::block::LayoutResult;
use crate::block::WantedExtents;
use crate::guests::SealedVolume;
use crate::ids::DiskId;
use crate::ids::VolumeId;
use crate::ovirt::ImagePage;
use crate::refusal::Refusal;
use crate::text::Text;
use serde::Deserialize;
use serde::Serialize;
use strum::EnumString;
use uuid::Uuid;

/// What happened to an attempt. A worker sends a catalog as text, and the log stores its rows.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Report<Catalog = CatalogText> {
    /// Reports how many bytes are durable.
    Checkpoint {
        durable_bytes: u64,
        /// An encoded [`crate::order::ResumePoint`]. Empty if the attempt cannot be resumed from here.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        resume_point: Vec<u8>,
        /// The space that the attempt has taken on its target, if the worker reports it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        allocated_bytes: Option<u64>,
        /// The volumes of a block domain that wait for more extents.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        wanted: Vec<WantedExtents>,
    },
    /// The client of the data stream connected or disconnected.
    Peer {
        /// The new connection state.
        connected: bool,
    },
    /// All is done, durable and published.
    Done {
        /// The resulting volumes; empty for a deletion or a domain.
        volumes: Vec<VolumeResult>,
        /// Bytes moved or freed.
        bytes: u64,
    },
    /// A section of a domain's catalog was read.
    Catalog(Catalog),
    /// A page of oVirt's image directories was read and marked.
    Images(Box<ImagePage>),
    /// A stage on a running VM has ended.
    Live(Box<LiveResult>),
    /// A block domain was created or extended.
    Layout(Box<LayoutResult>),
    /// The growth of a thin volume has ended.
    Sealed(SealedVolume),
    /// It cannot be done, and repeating it would not help.
    Refused(Refusal),
    /// It failed; another attempt may succeed.
    Failed {
        /// Stable code.
        reason: String,
        message: String,
        /// A suggested fix.
        hint: String,
    },
    /// Its process was reaped before it was done.
    Stopped,
}

impl<Catalog> Report<Catalog> {
    /// Whether it ends the attempt.
    pub fn is_final(&self) -> bool {
        !matches!(self, Self::Checkpoint { .. } | Self::Peer { .. })
    }

    /// Whether it is the result of an order that ran to its end.
    pub fn is_result(&self) -> bool {
        self.is_final() && !matches!(self, Self::Refused(_) | Self::Failed { .. } | Self::Stopped)
    }
}

/// A volume as an attempt left it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct VolumeResult {
    pub volume: VolumeId,
    /// What a guest sees, in bytes.
    pub virtual_size: u64,
    /// Length of the file.
    pub file_size: u64,
    /// Bytes allocated.
    pub allocated_bytes: u64,
    /// BLAKE3 of the file, if all of it was read.
    pub blake3: Option<[u8; 32]>,
    /// The block digest of the same bytes, from feature level 8 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub digest: Option<[u8; 32]>,
}

/// What a worker found at the end of a live stage.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LiveResult {
    pub outcome: LiveOutcome,
    /// No attempt of the stage has sent a call that changes the VM.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub untouched: bool,
    /// The measured volumes of the chains that now apply.
    pub volumes: Vec<VolumeResult>,
    /// Bytes that a block job copied.
    pub bytes: u64,
    /// Whether the guest's file systems were frozen.
    pub frozen: bool,
    /// For the transaction's history.
    pub note: Text,
    /// The device that has a plugged disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub device: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub switched: Option<SwitchedLeaves>,
}

/// What the switch after the active commits of several disks has done.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SwitchedLeaves {
    /// The disks to which the new chain applies. They are all disks if the outcome is `Applied`.
    pub disks: Vec<DiskId>,
    /// The guest did not run between the pivots and the snapshot, so the old leaves have all of its changes.
    pub has_no_gap: bool,
    /// The disks whose anchors were not shown to equal their old leaves. Set only if the order `holds_leaves`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub differences: Vec<LeafDifference>,
}

/// The result of a comparison of an anchor with the leaf that was committed into it, unless they are equal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeafDifference {
    pub disk: DiskId,
    /// The bytes of the sectors that differ. `None` if the volumes could not be read.
    pub bytes: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum LiveOutcome {
    /// The action took place and is durable.
    Applied,
    /// The block job is ready for the switch.
    Ready,
    /// The old chain applies, and nothing is left that could change that.
    Unchanged(Refusal),
    /// QEMU uses neither the old nor the new chain.
    Unknown(Refusal),
}

/// A section of a domain's catalog, as the storage has it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CatalogText {
    pub json: String,
    /// Its placements that differ from the storage, one finding each.
    pub findings: Vec<Finding>,
}

/// One difference between the storage and the catalog.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    pub placement: Uuid,
    pub volume: Option<Uuid>,
    pub reason: FindingReason,
    pub words: String,
}

/// Kinds of findings. Their texts are part of the interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, EnumString)]
#[strum(serialize_all = "SCREAMING_SNAKE_CASE")]
pub enum FindingReason {
    PlacementMissing,
    /// The directory's mark is missing or belongs to another placement.
    MarkWrong,
    VolumeMissing,
    /// The file or its virtual size is smaller than in the catalog.
    SizeWrong,
    /// The `.meta` file is missing or differs from the catalog. A projection fixes it.
    MetadataWrong,
    /// The file is corrupt or has another format.
    FormatWrong,
    /// The image is dirty. QEMU repairs it on the next read-write open.
    NotClosed,
    /// The file does not match its recorded hash.
    HashWrong,
    /// The directory holds an unknown entry.
    UnknownName,
    /// A volume that the catalog does not know is in the directory. Users see it as `UNKNOWN_NAME`.
    UnknownVolume,
    /// A process holds QEMU's image locks on the volume.
    InUse,
    /// The directory that mirrors copy lacks a file of a replica.
    StableNameMissing,
    /// Also stands for the reasons of later releases.
    #[serde(other)]
    Unreadable,
}

impl FindingReason {
    /// The code used in messages and JSON.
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
            Self::StableNameMissing => "STABLE_NAME_MISSING",
            Self::Unreadable => "UNREADABLE",
        }
    }
}
