//! What a worker finds in the image directories of an oVirt domain. The state turns it into catalog rows.
//!
//! These values travel as JSON and are stored in the Raft log, so fields and variants must keep their names.

use crate::block::RecordedPlacement;
use crate::ids::DomainId;
use crate::reason::Reason;
use crate::refusal::Class;
use crate::refusal::Refusal;
use serde::Deserialize;
use serde::Serialize;
pub use uuid::Uuid;

/// DISKTYPE in a `.meta` file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiskType {
    #[default]
    Data,
    Iso,
    /// The memory of a VM's snapshot.
    MemoryDump,
    MemoryMetadata,
    /// The definitions of VMs and templates, which oVirt needs to import the domain.
    OvfStore,
    /// The scratch disk of a backup.
    Scratch,
    EngineDisk,
    EngineLockspace,
    EngineMetadata,
    EngineConfiguration,
}

const DISK_TYPES: [(DiskType, &str); 10] = [
    (DiskType::Data, "DATA"),
    (DiskType::Iso, "ISOF"),
    (DiskType::MemoryDump, "MEMD"),
    (DiskType::MemoryMetadata, "MEMM"),
    (DiskType::OvfStore, "OVFS"),
    (DiskType::Scratch, "SCRD"),
    (DiskType::EngineDisk, "HEVD"),
    (DiskType::EngineLockspace, "HESD"),
    (DiskType::EngineMetadata, "HEMD"),
    (DiskType::EngineConfiguration, "HECI"),
];

impl DiskType {
    /// Every other code means data, such as the `1` and `2` of old engines.
    #[must_use]
    pub fn from_code(code: &str) -> Self {
        DISK_TYPES.iter().find(|(_, known)| *known == code).map_or(Self::Data, |(disk_type, _)| *disk_type)
    }

    #[must_use]
    pub fn code(self) -> &'static str {
        DISK_TYPES.iter().find(|(disk_type, _)| *disk_type == self).map_or("DATA", |(_, code)| code)
    }

    #[must_use]
    pub fn is_hosted_engine(self) -> bool {
        matches!(self, Self::EngineDisk | Self::EngineLockspace | Self::EngineMetadata | Self::EngineConfiguration)
    }
}

/// Consecutive entries of `images/` that are not in the catalog of the last detach, or that differ from it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImagePage {
    pub images: Vec<OvirtImage>,
    /// Where the next page starts; `None` on the last page.
    pub next_after: Option<String>,
    /// In a block domain: the extents of these entries, and of the catalog's disks among them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub maps: Vec<RecordedPlacement>,
}

/// The refusal for an [`ImagePage`] that cannot be parsed.
pub fn unreadable_images(error: &impl std::fmt::Display) -> Refusal {
    let message = format!("cannot parse a worker's list of images: {error}");
    Refusal::new(Class::Internal, Reason::BadMessage, message).hint("use the same version of sdm on all hosts")
}

/// An entry of `images/`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OvirtImage {
    /// For a disk, its image id.
    pub name: String,
    /// The chain that a guest sees, base first. Empty if the entry is not a disk.
    pub chain: Vec<OvirtVolume>,
    pub template: bool,
    pub disk_type: DiskType,
    pub alias: String,
    pub description: String,
    /// Why the disk must not be used, or why the entry is not a disk.
    pub problem: Option<String>,
    /// A `.meta` file has a wrong size.
    pub stale_metadata: bool,
    /// Harmless findings. Only a dry run reports them.
    pub notes: Vec<String>,
    /// The alias, or else the description, transliterated to ASCII. Empty if that text is ASCII already.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub ascii_name: String,
    /// Set if the catalog of the last detach lists the directory. Used from feature level 9 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub change: Option<ImageChange>,
}

/// What happened to a disk's directory while its domain was detached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ImageChange {
    Modified,
    Deleted,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OvirtVolume {
    pub id: Uuid,
    /// The image that the volume belongs to. For the base of a clone, that is the template.
    pub owner: Uuid,
    pub qcow2: bool,
    /// From the file, not from its `.meta`.
    pub virtual_size: u64,
    pub file_size: u64,
    pub allocated_bytes: u64,
    pub preallocated: bool,
    /// Its `.meta` file does not say LEGAL.
    pub illegal: bool,
    pub created_unix_s: u64,
}

/// The id that an image or a volume gets in this domain if the cluster has its id in another domain.
#[must_use]
pub fn replacement_id(domain: DomainId, id: Uuid) -> Uuid {
    DomainId::derive("replacement", &[domain.bytes(), id.as_bytes()]).uuid()
}

/// How to import a disk from a domain that cannot be attached. A lower layer imports without an error but lacks all
/// later writes, so the chain has to be collapsed from its top.
pub const IMPORT_CHAIN_HINT: &str = "find the disk's volume whose .meta file says VOLTYPE=LEAF, collapse its \
    chain with `qemu-img convert -f FORMAT -O qcow2 VOLUME FILE`, then run: sdm disk import FILE --name NAME --domain \
    DOMAIN --format qcow2";
