//! The definitions of VMs, with their firmware state (docs/adr/0036).

use sdm_proto::feature_level::LEVEL_9;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::WorkerId;
use sdm_proto::names::Name;
use sdm_proto::ovirt::Uuid;
use sdm_proto::vm::Definition;
use sdm_proto::vm::Drive;
use sdm_proto::vm::Firmware;
use serde::Deserialize;
use serde::Serialize;

/// Each member has all of them in memory, and one can take 384 KiB.
pub const DEFINITIONS_MAX: usize = 5_000;

/// Each start of a VM tells its host this many deleted VMs.
pub const DELETED_VMS_MAX: usize = 256;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct DefinedVm {
    pub definition: Definition,
    pub firmware: Firmware,
    /// The host that reported `firmware`. Its files may have later changes that it could not report.
    pub firmware_host: Option<WorkerId>,
    /// The definition before its last change. This field and the next ones are set from level 10 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous: Option<Definition>,
    /// The definition with which the VM last started, if that was replaced while the VM ran.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_with: Option<Definition>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interruption: Option<Interruption>,
    /// A host has a newer state than `firmware`, and cannot send it. From level 11 on.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_firmware_outdated: bool,
}

impl DefinedVm {
    #[must_use]
    pub fn new(definition: Definition, firmware: Firmware) -> Self {
        Self {
            definition,
            firmware,
            firmware_host: None,
            previous: None,
            started_with: None,
            interruption: None,
            is_firmware_outdated: false,
        }
    }

    /// A hash of the definition, by which an edit detects another change. Log entries have it, so it must not change.
    #[must_use]
    pub fn version(&self) -> String {
        // A start of the VM is no change.
        let definition = Definition { layout: Default::default(), ..self.definition.clone() };
        let bytes = rmp_serde::to_vec_named(&definition).unwrap_or_default();
        blake3::hash(&bytes).to_hex().to_string()
    }
}

/// The VM died with its host, and has been neither started nor acknowledged since.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Interruption {
    pub host: String,
    /// When the host was fenced, on the cluster's clock.
    pub at_ms: u64,
}

/// A VM as it was at one of its snapshots, or at a point of its replica. From level 11 on it describes the VM that ran.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct VmVersion {
    /// The VM and the snapshot's transaction, or the transactions that created the replica and started the sync.
    pub key: (Uuid, TxnId),
    pub definition: Definition,
    /// A part is empty if the VM had none yet, and is missing if the cluster did not know it.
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
    /// Replaces the definition whose [`DefinedVm::version`] this is.
    Edit {
        definition: Box<Definition>,
        version: String,
    },
    Rename(String),
    /// Undefines the VM, and deletes these disks of its definition.
    Delete(Vec<DiskId>),
    /// Ends an [`Interruption`].
    Acknowledge,
    /// Replaces the definition and the firmware state of a stopped VM, and renames these disks in this order.
    Restore {
        definition: Box<Definition>,
        firmware: Firmware,
        renames: Vec<(DiskId, Name)>,
    },
}

impl DefinitionChange {
    /// The user-visible transaction kind.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Define { .. } | Self::Restore { .. } => "vm-define",
            Self::Undefine => "vm-undefine",
            Self::Attach(_) => "vm-attach",
            Self::Detach(_) => "vm-detach",
            Self::Edit { .. } => "vm-edit",
            Self::Rename(_) => "vm-rename",
            Self::Delete(_) => "vm-delete",
            Self::Acknowledge => "vm-acknowledge",
        }
    }

    /// The lowest feature level that accepts it.
    #[must_use]
    pub fn level(&self) -> u32 {
        match self {
            Self::Define { .. } | Self::Undefine | Self::Attach(_) | Self::Detach(_) => LEVEL_9,
            Self::Edit { .. } | Self::Rename(_) | Self::Delete(_) | Self::Acknowledge => LEVEL_10,
            Self::Restore { .. } => LEVEL_11,
        }
    }
}
