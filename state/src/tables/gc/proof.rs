//! Why something may be deleted, and why that can be in doubt. Garbage without a valid proof is held for an operator.

use sdm_proto::ids::DiskId;
use sdm_proto::ids::TxnId;
use serde::Deserialize;
use serde::Serialize;

/// Why the end of a placement, an attempt, a map or a restore point loses nothing that anybody wants.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Proof {
    /// A transaction has checked and committed a newer placement of this disk.
    Replaced { disk: DiskId },
    /// No transaction has committed it, so nobody was told that it exists.
    NeverCommitted,
    /// An operator has asked for its end.
    Ordered,
    /// A replica's retention has ended it.
    Expired,
    /// The storage no longer has it, or the cluster no longer has that storage. Only its record ends.
    Gone,
    /// There is no proof, so it is held.
    Missing(Doubt),
}

/// Why sdm holds garbage.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Doubt {
    /// Its proof is from before the restore of the cluster.
    ClusterRestored,
    /// The placement that replaced it is on LUNs that have changed, or in a domain that was forgotten.
    SuccessorLost,
    /// It was in the trash at the backup from which the cluster was restored.
    TrashOfBackup,
    /// The storage says that it has left the trash since that backup.
    Revived,
    /// It was in the trash when its domain accepted LUNs.
    TrashOfAcceptedLuns,
    /// Its domain was taken from a cluster that is no ancestor.
    OtherCluster,
    /// The entry that made it may not have been committed.
    UnconfirmedEntry,
    /// A reconcile has adopted another placement of its disk, or none.
    NotChosen,
    /// A host of an earlier cluster may still be building it.
    OldHost,
    /// Records on the LUNs are damaged, so its extents may be a disk's.
    DamagedRecords,
    /// Its space on a LUN has the records of another disk.
    ForeignRecords,
    /// Its space on a LUN has the records of a disk that is in the catalog.
    RecordsOfDisk,
    /// No record on the accepted LUNs claims its extents.
    UnclaimedExtents,
    LeftByOvirt,
    /// It has the points of a replica from before a repair.
    DamagedPoints,
    /// Its leaf differs from the volume into which QEMU has committed it.
    LostWrites,
    /// Its VM has ended during a change of the chain.
    InterruptedSwitch,
    /// An audit has found it, and cannot prove that it is an orphan.
    Audit {
        txn: TxnId,
        reason: String,
    },
}

impl Doubt {
    /// Whether the garbage has a proof that is void until the storage is read again.
    #[must_use]
    pub fn is_renewable(&self) -> bool {
        matches!(self, Self::ClusterRestored | Self::SuccessorLost)
    }

    /// Whether a restore of the cluster or of its storage has caused it.
    #[must_use]
    pub fn follows_restore(&self) -> bool {
        match self {
            Self::ClusterRestored
            | Self::SuccessorLost
            | Self::TrashOfBackup
            | Self::Revived
            | Self::TrashOfAcceptedLuns
            | Self::OtherCluster
            | Self::UnconfirmedEntry
            | Self::NotChosen
            | Self::OldHost
            | Self::DamagedRecords
            | Self::UnclaimedExtents => true,
            Self::ForeignRecords
            | Self::RecordsOfDisk
            | Self::LeftByOvirt
            | Self::DamagedPoints
            | Self::LostWrites
            | Self::InterruptedSwitch
            | Self::Audit { .. } => false,
        }
    }

    /// Who has set the hold, and why. These are stored values that the state hash covers, so never reword them.
    pub(super) fn holder_and_reason(&self) -> (&'static str, &str) {
        const RECONCILE: &str = "sdm backup reconcile";
        match self {
            Self::ClusterRestored => {
                ("the restore from a backup", "no reconcile has confirmed that its disk has other data")
            }
            Self::SuccessorLost => ("sdm", "the storage to which its disk has moved was restored or is lost"),
            Self::TrashOfBackup => {
                ("the restore from a backup", "the backup does not know whether this disk was restored after it")
            }
            Self::Revived => (RECONCILE, "the disk was restored from the trash after the backup, and may be in use"),
            Self::TrashOfAcceptedLuns => {
                (RECONCILE, "the domain has accepted LUNs that may be from before this deletion")
            }
            Self::OtherCluster => (RECONCILE, "the cluster that this domain was taken from may have used it as a disk"),
            Self::UnconfirmedEntry => (
                "a backup without a quorum",
                "it depends on a log entry that may not have been committed; check that no disk needs it",
            ),
            Self::NotChosen => (RECONCILE, "it was not chosen, and may hold data that the adopted placement lacks"),
            Self::OldHost => (RECONCILE, "a host of the old cluster may still write to it"),
            Self::DamagedRecords => (RECONCILE, "the extents may belong to a disk that is illegal now"),
            Self::ForeignRecords => {
                ("the collector", "its space has the records of another disk, which a deletion would erase")
            }
            Self::RecordsOfDisk => ("the collector", "its space may belong to an existing disk; see `sdm status`"),
            Self::UnclaimedExtents => {
                ("sdm domain accept", "they may hold data that the accepted LUNs do not describe")
            }
            Self::LeftByOvirt => ("sdm domain attach", "oVirt left it, so it may hold data"),
            Self::DamagedPoints => ("sdm", "it has the points of a replica that need a damaged file"),
            Self::LostWrites => ("sdm", "its leaf may have writes that QEMU's active commit has lost"),
            Self::InterruptedSwitch => {
                ("sdm", "the VM stopped while its chain was changed, so this chain may have writes that the disk lacks")
            }
            Self::Audit { reason, .. } => ("sdm gc audit", reason),
        }
    }
}
