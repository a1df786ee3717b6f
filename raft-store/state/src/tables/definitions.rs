//! The definitions of VMs, with their firmware state (docs/adr/0036).

use sdm_proto::ids::DiskId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::WorkerId;
use sdm_proto::ovirt::Uuid;
use sdm_proto::vm::Definition;
use sdm_proto::vm::Drive;
use sdm_proto::vm::Firmware;
use serde::Deserialize;
use serde::Serialize;

/// Each member has all of them in memory, and one can take 192 KiB.
pub const DEFINITIONS_MAX: usize = 5_000;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct DefinedVm {
    pub definition: Definition,
    pub firmware: Firmware,
    /// The host that reported `firmware`. Its files may have later changes that it could not report.
    pub firmware_host: Option<WorkerId>,
}

/// A VM as it was at one of its snapshots, or at a point of its replica.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct VmVersion {
    /// The VM and the snapshot's transaction, or the transactions that created the replica and started the sync.
    pub key: (Uuid, TxnId),
    pub definition: Definition,
    pub firmware: Firmware,
}

/// It commits in the entry that grants its lock.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum DefinitionChange {
    /// An empty `firmware` keeps the stored state.
    Define {
        definition: Box<Definition>,
        firmware: Firmware,
        only_new: bool,
    },
    Undefine,
    /// Adds a drive, or fills an empty CD-ROM drive.
    Attach(Drive),
    Detach(DiskId),
}

impl DefinitionChange {
    /// The user-visible transaction kind.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Define { .. } => "vm-define",
            Self::Undefine => "vm-undefine",
            Self::Attach(_) => "vm-attach",
            Self::Detach(_) => "vm-detach",
        }
    }
}
