//! The parameters of orders that create, change, read or delete placements.

use crate::ovirt::DiskType;
use crate::vm::VmSeed;
use serde::Deserialize;
use serde::Serialize;
use uuid::Uuid;

use super::CatalogVolume;
use super::Changes;
use super::ExportForm;
use super::Increment;
use super::Manifest;
use super::ResumePoint;
use super::VolumeFormat;
use super::VolumeSpec;
use crate::location::DomainRoot;
use crate::token::temporary_name;

/// The names and volumes of a placement to create.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewPlacement {
    pub domain: DomainRoot,
    /// Its final directory name under `images/`.
    pub placement: Uuid,
    /// Token of the attempt or step, recorded in the placement's `.sdm`.
    pub token: String,
    /// The transaction, recorded in the placement's `.sdm`.
    pub transaction: String,
    /// The disk, recorded in the placement's `.sdm`.
    pub disk: Option<Uuid>,
    /// The disk's name and description go into DESCRIPTION of each `.meta` file.
    pub disk_name: String,
    pub disk_description: String,
    pub disk_type: DiskType,
    /// CTIME of the `.meta` files, in seconds since 1970. Display only. The worker sets it when the attempt starts.
    pub created_at_s: u64,
    /// The chain's volumes, base first. At least one.
    pub volumes: Vec<VolumeSpec>,
    /// Set for the disk of a replica.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub manifest: Option<Box<Manifest>>,
}

impl NewPlacement {
    /// The directory under `images/` in which it is built.
    pub fn temporary_name(&self) -> String {
        temporary_name(&self.token, self.domain.cluster)
    }
}

/// Creates a placement with empty volumes, none of which may have a parent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CreateDisk {
    pub placement: NewPlacement,
    /// The content of a raw volume. Workers below level 11 would ignore it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seed: Option<Box<VmSeed>>,
}

/// Creates a placement from existing files, byte for byte.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BuildPlacement {
    pub placement: NewPlacement,
    pub source: Source,
    /// The checkpoint of an earlier attempt on this host whose processes have exited. A stream continues from there.
    /// An import that starts from the beginning may have a point without volumes, which gives the stamp of its file.
    pub resume: Option<ResumePoint>,
}

/// Creates a placement in which each volume has its own source.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BuildChain {
    pub placement: NewPlacement,
    /// `None` when every volume is new, or when the source is a [`super::Stream::Pull`].
    pub source: Option<SourceChain>,
    /// The source of each volume of the placement, in the same order.
    pub layers: Vec<LayerSource>,
    /// A linked volume whose header gets a new backing file, in place. The guest data is the same with either backing
    /// file.
    pub rebase: Option<Uuid>,
    /// A volume of the source whose refcounts are rebuilt first, in place, if it is dirty.
    pub repair: Option<Uuid>,
    /// QEMU has the source open and writes its leaf. Only the volumes that are copied are locked and read. A new volume
    /// with the id of the source's leaf is the target of a mirror.
    pub under_guest: bool,
    /// The new placement is a clone that leaves out the source's leaf. The order is refused if that leaf has data.
    #[serde(default)]
    pub skips_empty_leaf: bool,
    /// As [`BuildPlacement::resume`].
    pub resume: Option<ResumePoint>,
}

impl BuildChain {
    /// What the order copies from another disk.
    pub fn changes(&self) -> Option<&Changes> {
        self.layers
            .iter()
            .find_map(|layer| if let LayerSource::Changes(changes) = layer { Some(&**changes) } else { None })
    }

    /// The domain and the placement of each old leaf that the order reads.
    pub fn leaf_placements(&self) -> Vec<(Uuid, Uuid)> {
        let Some(changes) = self.changes() else { return Vec::new() };
        let leaves = changes.earlier.iter().flat_map(|earlier| &earlier.leaves);
        leaves.map(|(placement, _)| (changes.source.at.domain.domain, *placement)).collect()
    }

    /// Whether the order ends the commit of a stopped disk's leaf, so that a lower layer of the source becomes the leaf.
    pub fn drops_leaf(&self) -> bool {
        let Some([.., parent, _leaf]) = self.source.as_ref().map(|source| &source.volumes[..]) else { return false };
        let is_parent_on_top = self.placement.volumes.last().is_some_and(|top| top.volume == parent.volume);
        !self.under_guest && is_parent_on_top && self.layers.last() == Some(&LayerSource::Link)
    }

    /// The placements of other disks from which the order links volumes, with repetitions.
    pub fn linked_placements(&self) -> impl Iterator<Item = &LocalPlacement> {
        self.layers.iter().filter_map(|layer| if let LayerSource::LinkCopy(at) = layer { Some(&**at) } else { None })
    }

    /// Whether a client sends one of its volumes.
    pub fn receives(&self) -> bool {
        self.layers.iter().any(|layer| matches!(layer, LayerSource::Received(_)))
    }
}

/// Check and hash one volume of a published placement.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HashVolume {
    /// The placement that holds the volume.
    pub at: LocalPlacement,
    /// The volume. The order is refused if its hash differs from the expected one.
    pub volume: CatalogVolume,
    /// See [`super::Verification`].
    pub digest_only: bool,
    /// If set, the placement of a replica then gets its missing stable names again, and the VM files with these texts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored_names: Option<Vec<String>>,
}

/// A published placement in a domain that this host reaches, and the chain in it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceChain {
    /// Hard links need the source and the new placement to be in the same domain.
    pub at: LocalPlacement,
    /// Its volumes, base first, as the catalog has them.
    pub volumes: Vec<CatalogVolume>,
    /// Those of its volumes that another disk made. Their internal snapshots are not this disk's to keep.
    pub foreign: Vec<Uuid>,
}

/// The source of one volume of a new chain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LayerSource {
    /// A hard link to the same volume in the source, or a copy if the file system cannot link.
    Link,
    /// A new, empty volume.
    Fresh,
    /// The bytes of a volume of the source.
    Bytes { volume: Uuid },
    /// The merged guest data of these source volumes, base first.
    Flatten {
        /// Adjacent volumes of the source chain.
        volumes: Vec<Uuid>,
    },
    /// What another disk's snapshot has that the layers below lack.
    Changes(Box<Changes>),
    /// The increment that a client sends.
    Received(Box<Increment>),
    /// A hard link to the copy of the same volume that this placement has in the new placement's domain.
    LinkCopy(Box<LocalPlacement>),
    /// The empty target of a mirror of the source's leaf, under another id than the leaf's.
    Mirror,
}

/// Grows the leaf of a published placement in place. Idempotent, and never shrinks the volume, however late it takes
/// effect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResizeVolume {
    pub domain: DomainRoot,
    /// The placement's directory name under `images/`.
    pub placement: Uuid,
    /// The token that its `.sdm` must carry.
    pub token: String,
    /// The disk that made the leaf.
    pub disk: Uuid,
    /// The volume before the resize. If it is preallocated, the new blocks are reserved.
    pub leaf: CatalogVolume,
    /// The new virtual size.
    pub virtual_bytes: u64,
    /// The attempt's token, used in the names of staging files.
    pub attempt: String,
}

/// Copies into the top volume the clusters that only its parent holds. The guest data does not change, and an
/// interrupted merge can be run again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MergeInPlace {
    pub domain: DomainRoot,
    /// The placement's directory name under `images/`.
    pub placement: Uuid,
    /// The token that its `.sdm` must carry.
    pub token: String,
    pub disk: Uuid,
    /// The chain from its base to the volume that is written, the last one; at least two. Only the hash of the
    /// volume that is merged away is verified.
    pub volumes: Vec<CatalogVolume>,
    /// Writes nothing, and only syncs what earlier attempts on this host wrote.
    pub settle_only: bool,
    /// The volume that is merged away is no snapshot, so each of its clusters is freed as soon as its child hides it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub frees_merged: bool,
    /// A merge that does not fit is refused with `MERGE_MUST_FREE` if `frees_merged` would work.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub offers_freeing: bool,
    /// Token of the attempt. Tests that observe the storage use it to tell attempts apart.
    pub attempt: String,
}

/// Writes what a layer holds into its parent. The guest data of that layer and of those above it does not change, and
/// an interrupted commit can be run again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommitLayer {
    pub at: LocalPlacement,
    /// The parent, the layer, and all layers above it. A parent that still has a checksum is never written.
    pub volumes: Vec<CatalogVolume>,
    pub action: CommitAction,
    /// As [`MergeInPlace::attempt`].
    pub attempt: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CommitAction {
    /// Only reads. Refuses what the commit would refuse, and verifies the checksums that it would invalidate. The result
    /// has the parent's checksums if there is nothing to write.
    Check,
    Write,
    /// Only syncs what earlier attempts on this host wrote.
    Settle,
}

impl CommitLayer {
    /// Whether the order opens the parent for writing.
    pub fn is_in_place(&self) -> bool {
        self.action != CommitAction::Check
    }
}

/// Rewrites the `.meta` files of a published placement.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectPlacement {
    pub domain: DomainRoot,
    /// The placement's directory name under `images/`.
    pub placement: Uuid,
    /// The token that its `.sdm` must carry.
    pub token: String,
    pub disk: Uuid,
    pub disk_name: String,
    /// The disk's description.
    pub disk_description: String,
    /// The chain's volumes, base first.
    pub volumes: Vec<VolumeSpec>,
    /// The attempt's token, used in the names of staging files.
    pub attempt: String,
    #[serde(default, skip_serializing_if = "RecordRepair::is_default")]
    pub records: RecordRepair,
}

/// Which missing records a projection may write.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordRepair {
    /// Even those of a volume of which no record is left, as after an array's restore.
    pub trusts_catalog: bool,
    /// Whether a guest's host extends the leaf. Releases before 0.5 do not say.
    pub is_growing: Option<bool>,
    /// Set if an operator repairs a replica's disk in a file domain.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replica: Option<Box<ReplicaRecords>>,
}

/// All that the directory of a replica's disk has, apart from the data of its points.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaRecords {
    /// The transaction that has created the placement.
    pub transaction: String,
    pub manifest: Manifest,
    /// Whether the files get their stable names. A damaged file must not take the name of a sound one.
    pub is_sound: bool,
}

impl RecordRepair {
    fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// The source of a new placement's bytes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Source {
    /// A placement in a domain that this host reaches too.
    Local(LocalPlacement),
    /// The incoming port, fed by another worker that reads the source placement.
    Pull,
    /// Like `Pull`, but the volumes are new ones that start as copies. The worker runs a pulled [`BuildChain`] so.
    PullCopy,
    /// The incoming port, fed by a user's command: checked (format, tables) before anything is published.
    Import,
}

/// A published placement and the token that identifies it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalPlacement {
    pub domain: DomainRoot,
    /// Its directory name under `images/`.
    pub placement: Uuid,
    /// The token that its `.sdm` mark must carry. If empty, the mark must belong to this pool, and the mark's cluster
    /// and token must derive the directory's name.
    pub token: String,
}

/// Read volumes of a published placement and send them through the outgoing port, in order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SendPlacement {
    pub domain: DomainRoot,
    /// The placement's directory name under `images/`.
    pub placement: Uuid,
    /// As [`LocalPlacement::token`].
    pub token: String,
    /// What to send, base first.
    pub volumes: Vec<CatalogVolume>,
    /// An export returns a raw volume at its size before rounding. The checksums still apply to the whole file.
    pub is_export: bool,
    /// See [`super::Verification`].
    pub digest_only: bool,
    /// If not empty, this chain (base first) is sent as one image instead of the volume's file.
    pub flattened: Vec<CatalogVolume>,
    /// What the receiver has already, which may be nothing. Set if the receiver accepts marks in its stream.
    pub resume: Option<ResumePoint>,
    /// Whether that image is qcow2 instead of raw.
    pub qcow2: bool,
    /// Set if `flattened` is not sent as a whole image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub form: Option<Box<ExportForm>>,
}

impl SendPlacement {
    /// Sends these files as they are.
    pub fn of(at: LocalPlacement, volumes: Vec<CatalogVolume>) -> Self {
        let LocalPlacement { domain, placement, token } = at;
        let flattened = Vec::new();
        let resume = None;
        Self {
            domain,
            placement,
            token,
            volumes,
            is_export: false,
            digest_only: false,
            flattened,
            resume,
            qcow2: false,
            form: None,
        }
    }
}

/// Deletes what one token created: first the temporary name, then the published name. Idempotent.
///
/// This sequence closes a race: a late writer either finds its dot directory gone, or has already published, and then
/// the second step finds the placement.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletePlacement {
    pub domain: DomainRoot,
    /// The directory in which the placement was built. The cluster that named it may be an earlier one.
    #[serde(rename = "dot_name")]
    pub temporary_name: String,
    /// The published directory's name. `None` leaves any published directory alone.
    pub placement: Option<Uuid>,
    /// The token that a published directory's `.sdm` must carry. A directory with another token is refused and not
    /// changed.
    pub token: String,
    /// The temporary name of this deletion's own token: what is deleted is renamed to it first.
    #[serde(rename = "deletion_dot_name")]
    pub deletion_name: String,
    /// The volumes that the published directory may hold. If empty, its mark lists them.
    pub volumes: Vec<Uuid>,
    /// Those of `volumes` that a disk still uses through another hard link.
    pub live_volumes: Vec<Uuid>,
    /// In a block domain: an operator has allowed the erasure of other disks' records in the placement's space.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub erases_foreign_records: bool,
    /// For an attempt that did not commit: the transaction that its mark must name, because a log that was rolled back
    /// issues its tokens again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub transaction: Option<String>,
}

/// Compares placements on storage with the catalog. Read-only.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckPlacements {
    pub domain: DomainRoot,
    pub placements: Vec<ExpectedPlacement>,
    /// Hash the files whose hash is known.
    pub hashes: bool,
    /// Report volumes that a process has open for writing.
    pub writers: bool,
    /// Also check owners and modes: of the placements, or of the domain's own files if there are no placements.
    /// For a block domain without placements: check the labels, the header and the volume group.
    pub ownership: bool,
}

/// A placement as the catalog has it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpectedPlacement {
    /// Its directory name under `images/`.
    pub placement: Uuid,
    /// The token that its `.sdm` must carry; empty: the `.sdm` must derive the directory's name.
    pub token: String,
    pub disk_name: String,
    /// Its volumes, base first.
    pub volumes: Vec<VolumeSpec>,
}

/// Fails if a process has a volume of these placements open for writing. Read-only.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequireNoWriter {
    pub domain: DomainRoot,
    pub placements: Vec<Uuid>,
}

/// Reads the sizes of volumes that guests may be writing. Read-only.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MeasureLeaves {
    pub domain: DomainRoot,
    pub leaves: Vec<LeafFile>,
    #[serde(default)]
    pub counts_clusters: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeafFile {
    pub placement: Uuid,
    pub volume: Uuid,
    pub format: VolumeFormat,
}
