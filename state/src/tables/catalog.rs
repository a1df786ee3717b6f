//! The catalog: domains, disks, volumes and placements. It is authoritative; the storage only holds the data.

use crate::tables::gc::audits::LastAudit;
use crate::tables::later_changes::LaterChange;
use crate::tables::replicas::CheckResult;
use crate::tables::replicas::FileCheck;
use crate::tables::runs::ForeignChain;
use crate::tables::shared_storage::extents::BlockDomain;
use crate::tables::shared_storage::leases::Sanlock;
use crate::tables::work::VolumeResult;
use crate::tables::work::Work;
use sdm_proto::ids::ClusterId;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::location::Location;
use sdm_proto::names::Name;
use sdm_proto::ovirt::DiskType;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::stamp::Stamps;
use sdm_proto::storage::StorageProbe;
use sdm_proto::text::Text;
use sdm_proto::token::Token;
use sdm_proto::values::Rate;
use sdm_proto::values::labels::Labels;
use serde::Deserialize;
use serde::Serialize;
use std::fmt;

pub use sdm_proto::limits::RAW_BLOCK_BYTES;

/// The smallest change of allocation that is worth a log entry while the guest runs.
pub(crate) const CHANGE_BYTES_MIN: u64 = 16 << 20;

/// A storage domain.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Domain {
    /// Permanent; also the directory name.
    pub id: DomainId,
    /// Unique among domains.
    pub name: Name,
    #[serde(flatten)]
    pub location: Location,
    /// The transaction that made it.
    pub created_by: TxnId,
    /// When, on the cluster's clock.
    pub created_ms: u64,
    /// The epoch under which a restored cluster took the domain over; None where none had to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub adopted_epoch: Option<u64>,
    /// How long its deleted disks can be restored, in milliseconds; None: as long as the settings say.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retention_ms: Option<u64>,
    /// Whether new work may begin in it.
    #[serde(default, skip_serializing_if = "DomainState::is_active")]
    pub state: DomainState,
    /// Set while the name in the on-storage metadata may be out of date.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub describing: Option<Box<Work>>,
    /// The limit for the sum of the jobs that read or write it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit: Option<Rate>,
    /// Set while changes in place hold sanlock leases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sanlock: Option<Sanlock>,
    /// Set from level 8 on, by the first scheduled audit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_audit: Option<Box<LastAudit>>,
    /// Whether it has held disks that oVirt created. Workers of the first release cannot work with those.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub from_ovirt: bool,
    /// Set from level 8 on, when the domain is created or checked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_probe: Option<Box<LastProbe>>,
    /// Set if the location is a LUN.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub block: Option<Box<BlockDomain>>,
}

/// The latest test of a domain's storage.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LastProbe {
    /// When, on the cluster's clock.
    pub at_ms: u64,
    pub worker: Name,
    pub probe: StorageProbe,
}

/// Whether new work may begin in a domain.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub enum DomainState {
    #[default]
    Active,
    /// Only reads may start; running work finishes.
    Maintenance(Maintenance),
    /// Hidden from users while its rows are removed from the catalog in batches.
    Leaving(Leaving),
    /// Being attached, and hidden from users until its last disk is imported.
    Arriving { txn: TxnId },
}

impl Domain {
    /// Where a worker looks for a block domain's header without a label.
    #[must_use]
    pub fn header_offsets(&self) -> Vec<u64> {
        self.block.iter().flat_map(|block| block.layout.header_offsets()).collect()
    }

    /// An active domain with the default settings.
    pub(crate) fn new(id: DomainId, name: Name, location: Location, created_by: TxnId, created_ms: u64) -> Self {
        Self {
            id,
            name,
            location,
            created_by,
            created_ms,
            adopted_epoch: None,
            last_audit: None,
            from_ovirt: false,
            last_probe: None,
            block: None,
            state: DomainState::Active,
            describing: None,
            retention_ms: None,
            sanlock: None,
            limit: None,
        }
    }
}

impl DomainState {
    /// Whether new work may begin.
    #[must_use]
    pub fn is_active(&self) -> bool {
        *self == Self::Active
    }

    /// Whether the domain is being removed or is not fully attached yet.
    #[must_use]
    pub fn is_hidden(&self) -> bool {
        matches!(self, Self::Leaving(_) | Self::Arriving { .. })
    }
}

/// Progress of removing a domain from the catalog.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Leaving {
    /// Since when, on the cluster's clock.
    pub since_ms: u64,
    /// The transaction that waits for the removal.
    pub txn: TxnId,
    /// Disks removed so far.
    #[serde(default)]
    pub disks: u64,
    /// Garbage rows dropped so far.
    #[serde(default)]
    pub garbage: u64,
}

/// Since when and why a domain is in maintenance.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Maintenance {
    /// Since when, on the cluster's clock.
    pub since_ms: u64,
    /// The requester, for display.
    pub by: String,
    pub reason: String,
    pub txn: TxnId,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Disk {
    /// Permanent.
    pub id: DiskId,
    /// Unique among disks.
    pub name: Name,
    /// The directory that holds the chain.
    pub placement: PlacementId,
    /// The chain, root first; never empty.
    pub volumes: Vec<VolumeId>,
    /// The transaction that made it.
    pub created_by: TxnId,
    /// When, on the cluster's clock.
    pub created_ms: u64,
    /// The wall-clock start of that transaction in milliseconds since 1970, or 0. Set from level 8 on.
    #[serde(default, skip_serializing_if = "crate::tables::is_zero")]
    pub created_unix_ms: u64,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub description: String,
    /// Permanently read-only, including the leaf: a base for linked clones.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub template: bool,
    /// The entry in which a write attachment ended, until the leaf has been measured again. Set from level 8 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unmeasured_since: Option<u64>,
    /// Set from level 8 on.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
    /// Set if oVirt created the disk, from level 8 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ovirt: Option<Box<OvirtDisk>>,
    /// Set from level 9 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub foreign_chain: Option<Box<ForeignChain>>,
    /// Set for a template whose copy of its volumes is missing or damaged, while clones use another copy. From level 11 on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_lost_copy: bool,
    /// Set from level 12 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub later_change: Option<Box<LaterChange>>,
}

/// What the `.meta` files of an adopted disk must keep.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct OvirtDisk {
    pub disk_type: DiskType,
    /// The disk's name in oVirt, which need not be valid or unique. `None` after a rename.
    pub alias: Option<String>,
}

impl Disk {
    pub(crate) fn new(
        id: DiskId,
        name: Name,
        placement: PlacementId,
        volumes: Vec<VolumeId>,
        created_by: TxnId,
        created_ms: u64,
    ) -> Self {
        Self {
            id,
            name,
            placement,
            volumes,
            created_by,
            created_ms,
            created_unix_ms: 0,
            description: String::new(),
            template: false,
            unmeasured_since: None,
            foreign_chain: None,
            has_lost_copy: false,
            later_change: None,
            ovirt: None,
            labels: Default::default(),
        }
    }

    #[must_use]
    pub fn disk_type(&self) -> DiskType {
        self.ovirt.as_ref().map(|ovirt| ovirt.disk_type).unwrap_or_default()
    }

    /// The name in its `.meta` files.
    #[must_use]
    pub fn stored_name(&self) -> &str {
        self.ovirt.as_ref().and_then(|ovirt| ovirt.alias.as_deref()).unwrap_or(self.name.as_str())
    }

    pub(crate) fn rename(&mut self, name: Name) {
        self.name = name;
        if let Some(ovirt) = &mut self.ovirt {
            ovirt.alias = None;
        }
    }
}

pub use sdm_proto::order::VolumeFormat as Format;

/// One layer of a disk.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Volume {
    /// Permanent; also the file name.
    pub id: VolumeId,
    /// The disk that created the volume. It never changes, and clones of that disk may also use the volume.
    pub disk: DiskId,
    /// The backing volume.
    pub parent: Option<VolumeId>,
    pub format: Format,
    /// What a guest sees, in bytes.
    pub virtual_size: u64,
    /// Length of the file.
    pub file_size: u64,
    /// Bytes allocated when last measured.
    pub allocated_bytes: u64,
    /// Whether it may be used.
    pub legal: bool,
    /// BLAKE3 of the file's bytes; valid until the next writable attachment.
    pub blake3: Option<[u8; 32]>,
    /// The block digest of the same bytes, from feature level 8 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub digest: Option<[u8; 32]>,
    /// Whether all blocks are allocated and stay allocated.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub preallocated: bool,
    /// Set when it is a snapshot of the disk that made it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<Snapshot>,
    /// Who marked the volume illegal, and why. `None` if it is legal or was marked below feature level 6.
    #[serde(default, skip_serializing_if = "Option::is_none", rename = "barred")]
    pub illegal_mark: Option<Box<IllegalMark>>,
    /// Whether a commit has begun to write into it while it was a snapshot. Its id then no longer stands for
    /// that snapshot, nor for a later one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub overwritten: bool,
    /// Set for a file of a replica from level 10 on, and for any damaged file from level 12 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub check: Option<Box<FileCheck>>,
    /// Whether it is a leaf that nothing could write since sdm created it, so that it reads as its parent does. Set from
    /// level 10 on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unwritten: bool,
    /// Set if its snapshot was deleted while clones prevented the merge, from level 10 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pending_merge: Option<Box<PendingMerge>>,
    /// Whether moves have made all of its copies from one, so that its checksums hold for each. Set from level 10 on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_equal_copies: bool,
}

/// The attempts to merge a deleted snapshot in the background.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct PendingMerge {
    /// The transaction that merges it now.
    pub txn: Option<TxnId>,
    /// The transactions that have ended without merging it.
    pub failures: u32,
    /// Why the last of them ended.
    pub error: Option<Refusal>,
    /// When the next one may begin, on the cluster's clock.
    pub retry_at_ms: u64,
    /// Whether the merge is left to an operator.
    pub is_stopped: bool,
    /// The volume was a leaf that sdm froze for a move or a merge, so it is merged while its VM runs. From level 11 on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub under_guest: bool,
}

impl Volume {
    /// A legal volume without a parent, a file size or a hash.
    #[must_use]
    pub fn new(id: VolumeId, disk: DiskId, format: Format, virtual_size: u64) -> Self {
        Self {
            id,
            disk,
            parent: None,
            format,
            virtual_size,
            file_size: 0,
            allocated_bytes: 0,
            legal: true,
            blake3: None,
            digest: None,
            preallocated: false,
            snapshot: None,
            illegal_mark: None,
            overwritten: false,
            check: None,
            unwritten: false,
            pending_merge: None,
            has_equal_copies: false,
        }
    }

    /// The id of the snapshot that the volume holds.
    #[must_use]
    pub fn snapshot_id(&self) -> Option<VolumeId> {
        self.snapshot.as_ref().map(|snapshot| snapshot.id.unwrap_or(self.id))
    }

    /// Whether a checksum of the file is recorded.
    #[must_use]
    pub fn has_checksum(&self) -> bool {
        self.blake3.or(self.digest).is_some()
    }

    #[must_use]
    pub fn is_found_damaged(&self) -> bool {
        self.check.as_ref().is_some_and(|check| check.result.is_damage())
    }

    /// The last reading, if it has found or suspects damage.
    #[must_use]
    pub fn fault(&self) -> Option<&FileCheck> {
        self.check.as_deref().filter(|check| check.result.fault().is_some())
    }

    /// Whether the row states anything about the file's data that a write would make false.
    pub(crate) fn has_known_data(&self) -> bool {
        self.has_checksum() || self.unwritten || self.has_equal_copies
    }

    /// The row of a file that is about to change.
    #[must_use]
    pub fn without_checksums(self) -> Self {
        Self { blake3: None, digest: None, check: None, unwritten: false, has_equal_copies: false, ..self }
    }

    /// The row of a volume on LUNs that may have changed. Its checksums and its known damage await a reading.
    pub(crate) fn without_assurances(self) -> Self {
        let check = self.check.clone().filter(|check| check.result != CheckResult::Sound);
        Self { check, unwritten: false, has_equal_copies: false, ..self }
    }

    /// Drops what holds only in the cluster that stores the row. Anything may write a detached domain.
    pub(crate) fn for_other_cluster(self) -> Self {
        let pending_merge = self.pending_merge.as_ref().map(|_| Box::default());
        Self { unwritten: false, has_equal_copies: false, pending_merge, ..self }
    }

    /// Drops the fields about linked clones, which a member at level 9 does not store.
    pub(crate) fn clear_level_10_fields(&mut self) {
        self.unwritten = false;
        self.has_equal_copies = false;
        self.pending_merge = None;
    }

    /// Drops the fields of a reading that a member at level 11 does not store. A detached domain's catalog can have them.
    pub(crate) fn clear_level_12_fields(&mut self) {
        if let Some(check) = &mut self.check {
            check.unread.clear();
            check.is_unverifiable = false;
        }
    }

    /// Whether a worker found a checksum that differs from the recorded one.
    pub(crate) fn differs_from(&self, result: &VolumeResult) -> bool {
        let pairs = [self.blake3.zip(result.blake3), self.digest.zip(result.digest)];
        pairs.into_iter().flatten().any(|(recorded, found)| recorded != found)
    }

    /// Refuses the result of a worker of the first release, which reports only BLAKE3, if it could not verify this source.
    pub(crate) fn require_verified(&self, result: &VolumeResult) -> Result<(), Refusal> {
        if self.digest.is_none() || self.blake3.is_some() || result.digest.is_some() || result.blake3.is_none() {
            return Ok(());
        }
        let message = format!("the worker is too old to verify the digest of volume {}", self.id);
        Err(Refusal::new(Class::Precondition, Reason::FeatureLevel, message)
            .hint("upgrade the workers (sdm worker list), then retry with a new request id"))
    }

    /// Records the checksums that a worker computed.
    pub(crate) fn record_checksums(&mut self, result: &VolumeResult) {
        self.blake3 = result.blake3.or(self.blake3);
        self.digest = result.digest.or(self.digest);
    }
}

/// Why a volume may not be used.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct IllegalMark {
    /// Since when, on the cluster's clock.
    pub since_ms: u64,
    /// The operator who marked it; empty if a reconcile did.
    pub by: String,
    pub reason: IllegalReason,
}

/// Why a volume is illegal. It is stored as a string, in which two fixed sentences stand for the typed variants.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(from = "String")]
pub enum IllegalReason {
    /// A reconcile did not find the volume on the storage.
    Missing,
    /// A reconcile found a placement of the disk that is newer than the backup.
    Superseded,
    /// Free text from an operator or a check.
    Other(Text),
}

// Stored values, not messages: they must never be reworded.
const STORED_MISSING: &str = "it was not on the storage when that was read";
const STORED_SUPERSEDED: &str = "its disk has a folder on the storage that was made after the backup";

impl From<String> for IllegalReason {
    fn from(stored: String) -> Self {
        match stored.as_str() {
            STORED_MISSING => Self::Missing,
            STORED_SUPERSEDED => Self::Superseded,
            _ => Self::Other(stored.into()),
        }
    }
}

impl Serialize for IllegalReason {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Missing => serializer.serialize_str(STORED_MISSING),
            Self::Superseded => serializer.serialize_str(STORED_SUPERSEDED),
            Self::Other(text) => text.serialize(serializer),
        }
    }
}

impl fmt::Display for IllegalReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Missing => f.write_str("the volume was not found on the storage"),
            Self::Superseded => f.write_str("the storage has a placement of this disk that is newer than the backup"),
            Self::Other(text) if text.is_empty() => f.write_str("no reason was given"),
            Self::Other(text) => text.fmt(f),
        }
    }
}

/// A named, frozen volume of a chain.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Snapshot {
    /// Permanent. `None` stands for the id of its volume; see [`Volume::snapshot_id`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<VolumeId>,
    /// Unique among the snapshots of its disk.
    pub name: Name,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub description: String,
    /// When, on the cluster's clock.
    pub created_ms: u64,
    /// The transaction that made it.
    pub txn: TxnId,
    /// The wall-clock start of that transaction in milliseconds since 1970, or 0. Set from level 8 on.
    #[serde(default, skip_serializing_if = "crate::tables::is_zero")]
    pub created_unix_ms: u64,
    /// Whether the guest's file systems were frozen. `None` if no VM wrote the disk, and below level 9.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub frozen: Option<bool>,
    /// The id of another disk's snapshot whose data this one got from an increment or a sync. Set from level 9 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<VolumeId>,
    /// The digests of its latest whole exports, by which an increment recognizes their imports. Set from level 9 on.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub exports: Vec<[u8; 32]>,
}

impl Snapshot {
    /// Drops the fields that a member at level 8 does not store.
    pub(crate) fn clear_level_9_fields(&mut self) {
        self.frozen = None;
        self.origin = None;
        self.exports = Vec::new();
    }
}

/// A disk's directory in one domain, created by one attempt.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Placement {
    /// The directory's name: derived from the token, or oVirt's image id.
    pub id: PlacementId,
    pub domain: DomainId,
    pub disk: DiskId,
    /// The token of the attempt that created it, or [`Token::adopted`].
    pub token: Token,
    /// That attempt's transaction.
    pub txn: TxnId,
    /// The cluster that created it, if it came with an attached domain from an unrelated cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<ClusterId>,
    /// Set from level 12 on.
    #[serde(default, skip_serializing_if = "Stamps::is_empty")]
    pub stamps: Stamps,
}

impl Placement {
    /// One that an attempt of this cluster has created.
    pub(crate) fn new(id: PlacementId, domain: DomainId, disk: DiskId, token: Token, txn: TxnId) -> Self {
        Self { id, domain, disk, token, txn, cluster: None, stamps: Stamps::default() }
    }
}
