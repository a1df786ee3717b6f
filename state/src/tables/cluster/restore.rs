//! The state of a cluster restored from a backup. The backup lacks later changes, so nothing is started, assigned or
//! deleted until every domain has been read and adopted.
//!
//! ```text
//!            restored()             epoch above all that was found,
//!  backup ─────────────▶ suspended ──── each domain adopted ────▶ released
//! ```

use crate::tables::catalog::Disk;
use crate::tables::catalog::Placement;
use crate::tables::catalog::Volume;
use crate::tables::later_changes::LaterChange;
use sdm_proto::block::BlockLayout;
use sdm_proto::block::RecordedPlacement;
use sdm_proto::ids::ClusterId;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::PlacementId;
use sdm_proto::ids::VolumeId;
use sdm_proto::ids::WorkerId;
use sdm_proto::names::Name;
use sdm_proto::token::Token;
use serde::Deserialize;
use serde::Serialize;
use std::collections::BTreeSet;

/// Disks that one command marks at most: it stays far below the largest command.
pub const MARKED_DISKS_MAX: usize = 2048;

/// Why a volume of a block domain is illegal.
pub const DAMAGED_RECORDS: &str = "its owner records on the LUN are missing, damaged or contradictory";

/// Why a leaf is illegal whose disk has lost one of several copies of a volume. It is stored, so never reword it.
pub const LOST_COPY: &str = "the disk's copy of a shared volume is missing or damaged";

/// Where a restored cluster comes from.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Restored {
    /// Earlier clusters, oldest first; the last made the backup. Their domains may be adopted without confirmation, and
    /// names on storage may derive from any of them.
    pub ancestors: Vec<ClusterId>,
    /// The epoch of the backup.
    pub epoch: u64,
    /// The last entry in the backup.
    pub index: u64,
    /// The cluster's clock in the backup. Set from level 11 on.
    #[serde(default, skip_serializing_if = "crate::tables::is_zero")]
    pub clock_ms: u64,
    /// Until the operator releases the cluster, it only reads and adopts domains.
    pub suspended: bool,
    /// The hosts that were confirmed down or fenced by the storage since the restore. Set from level 12 on.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub fenced_hosts: BTreeSet<WorkerId>,
}

/// A volume's sizes as measured on storage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GrownVolume {
    pub volume: VolumeId,
    /// Bytes that a guest sees.
    pub virtual_size: u64,
    /// Length of the file.
    pub file_size: u64,
    pub allocated_bytes: u64,
}

/// What a reconcile found for a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumePresence {
    /// The file exists in some disk's directory.
    There,
    /// The file was not found.
    Missing,
    /// The disk has a directory that was created after the backup.
    Superseded,
    /// Its owner records in a block domain do not describe a whole volume.
    Damaged,
}

/// The scan result for one volume of a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadVolume {
    /// The disk's placement during the scan. The result is ignored if the placement has changed.
    pub placement: PlacementId,
    pub volume: VolumeId,
    #[serde(rename = "sight")]
    pub presence: VolumePresence,
}

/// A disk as the storage has it after a restore: changed or created since the backup.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct DiskAdoption {
    /// The disk's new row.
    pub disk: Disk,
    /// The placement that the disk gets. It may be the one that the disk has already.
    pub placement: Placement,
    /// The chain, base first. Volumes that other disks use keep their rows.
    pub volumes: Vec<Volume>,
    /// The placement that the catalog had for the disk when the storage was read.
    pub replaces: Option<PlacementId>,
    /// The disk's other placements on the storage. They become held garbage, so nothing deletes them. Each comes with
    /// the bytes that it occupies.
    pub rejected: Vec<(Placement, u64)>,
    /// The disks that the storage lacks, and whose leaves this chain has frozen. They leave the catalog. From level 12 on.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lost: Vec<DiskId>,
}

/// The temporary directory of an earlier cluster's attempt or deletion.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unfinished {
    pub cluster: ClusterId,
    pub token: Token,
    pub bytes: u64,
}

/// A step of the reconciliation of a restored cluster with its storage.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Reconcile {
    /// Raises the epoch above any found on a domain. Workers must register again.
    RaiseEpoch {
        /// The new epoch.
        epoch: u64,
    },
    /// A domain carries this cluster's id and epoch now, durably.
    Adopted {
        domain: DomainId,
        /// The epoch that was written.
        epoch: u64,
    },
    /// Records scan results for at most `MARKED_DISKS_MAX` disks in total.
    MarkDisks {
        /// Disks with a missing placement or volume, which become illegal.
        missing: Vec<DiskId>,
        /// Disks that were found, which become legal again.
        found: Vec<DiskId>,
    },
    /// Records scan results for at most `MARKED_DISKS_MAX` volumes. Disks can share volumes, and one of the disks may
    /// be missing.
    MarkVolumes {
        /// The scan results.
        volumes: Vec<ReadVolume>,
    },
    /// Records at most `MARKED_DISKS_MAX` leaves that were grown after the backup; a guest may have used the new space.
    /// Only leaves grow.
    GrownVolumes {
        /// The measured sizes.
        volumes: Vec<GrownVolume>,
    },
    /// Puts a disk into the catalog as the storage has it.
    AdoptDisk(Box<DiskAdoption>),
    /// Makes held garbage of another cluster's placement that the catalog does not know.
    Discard {
        placement: Placement,
        /// The bytes that it occupies.
        bytes: u64,
    },
    /// Drops some of the maps and the garbage that a domain had before it accepted LUNs.
    Forget { domain: DomainId },
    /// The layout that the LUNs of a block domain have after the takeover. This step and the next two change nothing
    /// once the domain is mapped.
    Layout { domain: DomainId, layout: BlockLayout },
    /// Some of the placements that the LUNs have after the takeover, or chunks of them. Those that are neither published
    /// nor in the catalog become held garbage.
    Maps { domain: DomainId, placements: Vec<RecordedPlacement> },
    /// All placements have their maps, so the rest of the domain is free.
    Mapped { domain: DomainId },
    /// Ends the suspension.
    Release {
        /// Domains to skip. They stay unreachable until they are adopted.
        without: Vec<DomainId>,
    },
    /// Adds a file domain that an earlier cluster has created after the backup, without its disks. From level 11 on.
    AddDomain { domain: DomainId, name: Name, path: String, local: bool },
    /// Holds at most `MARKED_DISKS_MAX` rows of a domain that is taken from a cluster which is no ancestor. That
    /// cluster may come from an earlier backup, in which they were disks. From level 11 on.
    HoldGarbage { garbage: Vec<Token> },
    /// Records the changes of the disks in at most `MARKED_DISKS_MAX` placements. This step and the next two need level 12.
    RecordChanges { changes: Vec<(PlacementId, LaterChange)> },
    /// Drops the garbage whose placements were used after all, in entries that the log has lost. Those placements can
    /// then be adopted.
    DropGarbage { garbage: Vec<Token> },
    /// Makes held garbage of the unfinished work in a file domain.
    HoldUnfinished { domain: DomainId, directories: Vec<Unfinished> },
}
