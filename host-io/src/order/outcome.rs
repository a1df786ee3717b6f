//! The result of an order. [`Outcome::Refused`] is final: a retry gets the same answer. [`Outcome::Failed`] may succeed
//! on a retry.

use sdm_proto::block::LayoutResult;
use sdm_proto::block::LunFault;
use sdm_proto::block::RecordPage;
use sdm_proto::guests::SealedVolume;
use sdm_proto::names::Name;
use sdm_proto::stamp::Stamp;
use sdm_proto::token::Token;
use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

use sdm_proto::ovirt::ImagePage;
use sdm_proto::ownership::Ownership;
use sdm_proto::reason::Reason;
use sdm_proto::storage::Mount;
use sdm_proto::storage::StorageProbe;
use serde::Deserialize;
use serde::Serialize;
use uuid::Uuid;

use super::FileHash;
use super::Finding;
use super::VolumeReport;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// Done and durable.
    Done(Done),
    /// Not done, and a retry would not change that.
    Refused(Refusal),
    /// Not done; may be tried again.
    Failed(Failure),
    /// The order was cancelled. Its partial output stays under the attempt's temporary name.
    Stopped,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Done {
    /// The domain is present and owned by this cluster.
    DomainProbed(Box<DomainReport>),
    StorageProbed {
        probe: StorageProbe,
        owner_mismatch: Option<String>,
    },
    /// The domain exists under its final name.
    DomainCreated(Box<DomainReport>),
    /// The placement is durable under its final name.
    Placed(PlacementReport),
    /// Everything was sent and hashed.
    Sent(PlacementReport),
    /// Neither the temporary name nor the published name exists any more.
    Deleted(DeletionReport),
    /// One page of the domain's contents.
    Inspected(InspectionPage),
    /// The domain carries the order's cluster and epoch, durably.
    Adopted,
    /// The volume is at least as large as asked, durably.
    Resized(PlacementReport),
    /// The volume now also holds its parent's data.
    Merged(PlacementReport),
    /// A volume was checked and hashed.
    Hashed(PlacementReport),
    /// The `.meta` files match the order, durably.
    Projected,
    /// The domain's files match the order, durably.
    DomainChanged,
    /// A section of a domain's catalog, and its placements that differ from the storage.
    CatalogRead(String, Vec<Finding>),
    /// The disks of this page have their marks, durably.
    ImagesAdopted(ImagePage),
    /// No process writes the placements.
    NoWriter,
    /// The placements were compared with the catalog.
    Checked(CheckReport),
    /// The sizes of the leaves that could be read.
    Measured(Vec<LeafSizes>),
    Live(Box<super::LiveReport>),
    /// A block domain was created or extended, durably.
    Layout(LayoutResult),
    /// One page of a block domain's marks and owner records.
    Scanned(RecordPage),
    LunsQueried(sdm_proto::order::LunAnswer),
    Mapped(MappedDevices),
    Sealed(SealedVolume),
    /// `None` if the reservations could not be read.
    KeysChecked(Option<Vec<LunFault>>),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MappedDevices {
    /// Why these allocations do not have the ordered table.
    pub failures: BTreeMap<Token, String>,
    /// The domain's devices, if the order was to remove others.
    pub devices: Option<Vec<crate::mapper::Device>>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckReport {
    /// The differences from the catalog.
    pub findings: Vec<Finding>,
    /// The volumes that match their recorded checksums, and their digests.
    pub digests: Vec<(Uuid, FileHash)>,
    pub domain_findings: Vec<DomainFinding>,
    /// The stamps of the placements, if the order has asked for their writers.
    pub stamps: Vec<(Uuid, Stamp)>,
}

/// What only the check of a whole domain finds: a wrong owner or mode of a file, or damage to a LUN.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DomainFinding {
    pub reason: Reason,
    /// `None` for the domain's own files.
    pub placement: Option<Uuid>,
    pub words: String,
    pub hint: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeafSizes {
    pub volume: Uuid,
    /// 0 if a qcow2 volume has no qcow2 header.
    pub virtual_bytes: u64,
    pub file_bytes: u64,
    pub allocated_bytes: u64,
    /// What the data would take in a new qcow2 file, if that was asked for and can be counted.
    pub cluster_bytes: Option<u64>,
}

/// The ownership of an inspected domain.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum DomainState {
    /// In the requested pool.
    #[default]
    Ours,
    /// Detached by sdm, and in no pool.
    Released,
    /// Created by another program, and in no pool.
    Free,
}

/// A domain's capacity and file system.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DomainReport {
    /// Size of its file system.
    pub total_bytes: u64,
    /// Bytes available to an unprivileged writer.
    pub free_bytes: u64,
    /// Identifies the file system on this host, so that the space of two domains on one disk is counted once.
    pub file_system: String,
    /// Allocation unit of the file system.
    pub block_bytes: u32,
    /// What new files get.
    pub ownership: Option<Ownership>,
    /// How this host has mounted it, if known.
    pub mount: Option<Mount>,
    pub lun_faults: Vec<LunFault>,
    #[serde(default)]
    pub missing_luns: Vec<sdm_proto::block::LunExtents>,
    /// Where the host has the first LUN of a block domain.
    #[serde(default)]
    pub first_lun: Option<PathBuf>,
    #[serde(default)]
    pub lacks_inodes: bool,
}

/// A domain's owner, and one page of the entries under its `images/`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InspectionPage {
    pub domain: Uuid,
    /// The owning cluster.
    pub cluster: Uuid,
    /// The cluster's epoch when it took the domain.
    pub epoch: u64,
    /// Sorted by name.
    pub images: Vec<FoundImage>,
    /// Where the next page starts; `None` on the last page.
    pub next_after: Option<String>,
    pub state: DomainState,
    /// The domain's name.
    pub description: String,
    /// The catalog that the last detach wrote; on the first page only.
    pub catalog: String,
    /// If requested: the placements of that catalog that differ from the storage.
    pub catalog_findings: Vec<Finding>,
    /// With that comparison: the domain may have disks that its catalog does not list.
    pub needs_adoption: bool,
    /// If requested: the entries that an attach would try to adopt.
    pub survey: Option<Box<ImagePage>>,
    /// For a detached block domain: the layout that an attach gives it.
    pub layout: Option<Box<sdm_proto::block::LayoutResult>>,
}

/// A name under `images/`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundImage {
    pub name: String,
    pub kind: FoundKind,
}

/// The type of an entry under `images/`.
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
        /// If requested: the volumes in detail, base first.
        details: Vec<FoundVolume>,
        /// With the details: whether a guest has switched to it, if it has a switch mark or is the target of a mirror.
        switched: Option<bool>,
        /// With the details: its stamps.
        stamps: Vec<Stamp>,
        /// With the details: the replica and the source that its manifest names.
        replica: Option<(Name, Name)>,
    },
    /// With the details: a `TemporaryName` in a file domain.
    Unfinished { allocated_bytes: u64 },
    /// Another program's image directory; reported only in a domain that belongs to no pool.
    Image {
        /// The volumes, base first.
        details: Vec<FoundVolume>,
    },
    /// A placement that is being built or deleted, or a leftover of either.
    #[serde(rename = "DotName")]
    TemporaryName,
    /// Anything else, with a description.
    Other(String),
}

/// A volume's file and its `.meta`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundVolume {
    pub volume: Uuid,
    pub file_bytes: u64,
    /// Bytes allocated on the file system.
    pub allocated_bytes: u64,
    /// The number of hard links.
    pub links: u64,
    /// The virtual size in the qcow2 header; 0 if the file has no such header.
    pub image_bytes: u64,
    /// The file's modification time in seconds since 1970. For display only.
    pub modified_s: u64,
    /// The file's digest in the manifest of a replica.
    #[serde(default)]
    pub manifest_digest: Option<FileHash>,
    /// The contents of its `.meta` file, or the read error.
    pub metadata: Result<FoundMetadata, String>,
}

/// The contents of a `.meta` file.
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
    /// From the mark in a block domain.
    pub layer_name: Option<sdm_proto::order::LayerName>,
    /// The volume that was last committed into this one, wholly or partly.
    pub committed: Option<Uuid>,
    /// The disk's name, possibly truncated.
    pub disk_name: String,
    /// The disk's description, possibly truncated.
    pub disk_description: String,
}

/// The volumes of a placement that was created or sent, in the same sequence as in the order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlacementReport {
    /// One per volume of the order.
    pub volumes: Vec<VolumeReport>,
}

/// The result of a deletion.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletionReport {
    /// The number of unlinked files; 0 if all were already gone.
    pub files: u32,
    /// Bytes freed. Files with other hard links do not count.
    pub freed_bytes: u64,
}

/// Why an order was refused, for people (`message`, `hint`) and for programs (`code`).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refusal {
    pub code: Reason,
    pub message: String,
    /// May be empty.
    pub hint: String,
    /// For `NO_SPACE`: bytes of data that were still to be written.
    pub missing_bytes: Option<u64>,
    /// For `EVIDENCE_MISMATCH` on a LUN: the volumes that have the space.
    #[serde(default)]
    pub owners: Vec<Uuid>,
}

/// A failure that a retry may resolve.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// The operation, its object and the causes, on one line.
    pub message: String,
    /// May be empty.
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
