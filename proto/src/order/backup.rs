//! What orders say about backups: the changes that become a new layer, the header of an increment, and the manifest of
//! a replica. docs/reference/replica-formats.md specifies the two formats.

use crate::human::hex;
use crate::ids::DiskId;
use crate::vm::Firmware;
use serde::Deserialize;
use serde::Serialize;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use uuid::Uuid;

use super::CatalogVolume;
use super::FileHash;
use super::SourceChain;
use super::VolumeFormat;
use crate::ids::TxnId;
use crate::ids::VolumeId;
use crate::names::Name;

/// The manifest's name in the directory of a replica's disk.
pub const MANIFEST_FILE: &str = "replica.json";
pub const MANIFEST_VERSION: u32 = 1;
/// The directory of a file domain in which the files of replicas have their stable names.
pub const STABLE_DIRECTORY: &str = "replicas";
/// The manifest of the longest chain has about 40 KiB. A VM adds up to 300 KiB, and changes of its disks up to 600 KiB.
pub const MANIFEST_BYTES_MAX: u64 = 1 << 20;

/// The guest data by which a snapshot differs from the layers below the new one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Changes {
    /// The other disk's chain, up to the snapshot.
    pub source: SourceChain,
    /// How many of its volumes hold what the layers below the new one hold. 0 if none is known to.
    #[serde(rename = "beneath")]
    pub base_layers: usize,
    /// Whether both sides are read. With `base_layers`, a difference that no volume above those holds is refused.
    pub compares: bool,
    /// A worker that does not know this field must copy correctly too, so the two fields above then ask for a comparison.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub earlier: Option<EarlierChanges>,
}

/// Changes that the syncs of another replica have committed into the anchor, and that only its old leaves still show.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EarlierChanges {
    /// Each leaf with its placement in the source's domain, oldest first. They are read between the anchor and its child.
    pub leaves: Vec<(Uuid, CatalogVolume)>,
    /// These replace the fields of [`Changes`].
    pub base_layers: usize,
    pub compares: bool,
}

/// How an export differs from a whole image. `base_layers` counts the volumes up to the earlier snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExportForm {
    /// A qcow2 overlay for the file `backing`.
    Increment {
        #[serde(rename = "beneath")]
        base_layers: usize,
        backing: String,
        backing_format: VolumeFormat,
        increment: Increment,
    },
    /// The maps of the zeros and of the unchanged ranges, and then each range that the reader requests.
    Ranges {
        #[serde(rename = "beneath")]
        base_layers: usize,
    },
}

/// The header extension of an increment, as JSON. Never rename a field.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Increment {
    /// The snapshot to which the increment applies.
    pub base_id: VolumeId,
    pub base_name: Name,
    /// The digests of the latest whole exports of the base. They identify a disk that was imported from one.
    pub base_digests: Vec<FileHash>,
    /// The snapshot that results.
    pub snapshot_id: VolumeId,
    pub snapshot_name: Name,
    pub virtual_size: u64,
}

/// Describes one disk of a replica, so that its directory can be restored without the cluster. Never rename a field.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    pub version: u32,
    pub replica: Name,
    /// Tells apart replicas that had the same name.
    pub replica_id: TxnId,
    /// The source disks of the last point.
    pub disks: Vec<Name>,
    /// The one that this directory holds.
    pub disk: Name,
    /// Its format: "raw" or "qcow2".
    pub format: String,
    /// Oldest first.
    pub points: Vec<ManifestPoint>,
    /// The chain, base first. The worker fills it in.
    pub files: Vec<ManifestFile>,
    /// The VM as it was at the newest point, if the replica is that of a defined VM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vm: Option<ManifestVm>,
    #[serde(default)]
    pub properties: DiskProperties,
    /// Whether the files also have names below [`STABLE_DIRECTORY`].
    #[serde(default)]
    pub has_stable_names: bool,
    /// Whether a point without a `vm_file` has no VM.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_vm_files: bool,
    /// The id that the source disk has in its cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_id: Option<DiskId>,
    /// Only in an order: the text of each `vm_file`. The worker writes them beside the manifest, which they would make too large.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub vm_files: Vec<String>,
}

/// The name of a file with this JSON of a [`ManifestVm`]. A reader verifies the file by its name.
#[must_use]
pub fn vm_file_name(text: &[u8]) -> String {
    format!("{}.vm.json", hex(&blake3::hash(text).as_bytes()[..16]))
}

/// What a restored disk gets from its source, apart from the data and the format.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskProperties {
    pub description: String,
    pub labels: BTreeMap<String, String>,
    pub preallocated: bool,
}

/// The name of a replica's directory in [`STABLE_DIRECTORY`].
#[must_use]
pub fn stable_directory_name(replica: &Name, id: TxnId) -> String {
    format!("{replica}-{id}")
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManifestVm {
    /// Its disks have the names of the replica's sources.
    pub xml: String,
    pub firmware: Firmware,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManifestPoint {
    pub name: Name,
    pub created_unix_ms: u64,
    /// The top of the point's chain.
    pub file: Uuid,
    /// The source disks of this point, if they differ from those of the manifest.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub disks: Vec<Name>,
    /// The source disks that it lacks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing: Vec<Name>,
    /// The name of the file that has the point's [`ManifestVm`], beside the manifest that has stable names.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vm_file: Option<String>,
    /// Grows with each point of the replica. Releases before 0.6 wrote none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sequence: Option<u64>,
}

impl Manifest {
    /// Compares the last points of two manifests of a replica. The clock decides only if nothing else does.
    pub fn compare_last_point(&self, other: &Self) -> Ordering {
        let (Some(own), Some(theirs)) = (self.points.last(), other.points.last()) else {
            return self.points.len().cmp(&other.points.len());
        };
        let lists = |manifest: &Self, point: &ManifestPoint| manifest.points.iter().any(|own| own.name == point.name);
        match (lists(self, theirs), lists(other, own)) {
            (true, true) => Ordering::Equal,
            (true, false) => Ordering::Greater,
            (false, true) => Ordering::Less,
            (false, false) => (own.sequence, own.created_unix_ms).cmp(&(theirs.sequence, theirs.created_unix_ms)),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManifestFile {
    pub file: Uuid,
    /// `None` for the empty leaf.
    pub digest: Option<FileHash>,
    /// The file's length. A manifest of release 0.3 has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes: Option<u64>,
    /// The file's name beside this manifest, if that is not `file`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
}

/// The bytes of a digest that a stable name has. They only tell the versions of one volume apart.
const NAME_DIGEST_BYTES: usize = 8;

/// The name of a volume's file in the directory of a replica's disk.
#[must_use]
pub fn stable_file_name(volume: &impl std::fmt::Display, digest: &FileHash) -> String {
    format!("{volume}.{}.qcow2", hex(&digest.0[..NAME_DIGEST_BYTES]))
}
