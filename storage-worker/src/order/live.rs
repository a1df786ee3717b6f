//! The parameters and the result of an order that changes a running VM.

use super::Checksums;
use sdm_proto::location::LocationKind;
use std::path::PathBuf;

use serde::Deserialize;
use serde::Serialize;
use uuid::Uuid;

use super::DomainRoot;
use super::Refusal;
use super::VolumeReport;
use crate::hypervisor::StableVolume;

/// One stage of a transaction on a running VM. It can be repeated after an interruption at any point.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LiveOrder {
    pub action: LiveAction,
    pub vm: Uuid,
    pub vm_name: String,
    pub disks: Vec<LiveDisk>,
    /// QEMU is known to be gone, so the storage alone decides.
    pub run_ended: bool,
    /// An abort is pending.
    pub cancel: bool,
    /// An earlier attempt of this stage may have called libvirt.
    pub repeated: bool,
    /// The volume that a pull or a commit merges.
    pub volume: Option<Uuid>,
    /// The volumes that must match their checksums before a merge starts.
    pub recorded: Vec<(Uuid, Checksums)>,
    /// Another disk made `volume`, so its bitmaps and internal snapshots are not this disk's to keep.
    pub foreign_volume: bool,
    /// The size that a growth asks for.
    pub size: u64,
    pub freeze: bool,
    /// No snapshot is taken unless the freeze succeeds.
    #[serde(default)]
    pub require_freeze: bool,
    /// 0 selects the default.
    #[serde(default)]
    pub freeze_timeout_ms: u64,
    pub force: bool,
    /// The name and bus of a device to plug. If empty, the worker chooses them.
    pub device: String,
    pub bus: String,
    /// The attempt's token, used in the names of staging files.
    pub attempt: String,
}

/// live.proto describes the actions that the cluster sends.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum LiveAction {
    Snapshot,
    Grow,
    Mirror,
    Pull,
    Commit,
    Switch,
    Relink,
    Plug,
    Unplug,
    Stop,
    /// Resumes or thaws a guest that an interrupted order left behind. Only the supervisor sends it.
    #[default]
    Recover,
}

impl LiveAction {
    /// Whether QEMU copies data, at the pace of the order.
    pub fn is_block_job(self) -> bool {
        matches!(self, Self::Mirror | Self::Pull | Self::Commit)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LiveDisk {
    pub disk: Uuid,
    /// Where the catalog has the disk.
    pub old: LiveChain,
    /// What the transaction has built.
    pub new: Option<LiveChain>,
    pub read_only: bool,
    pub preallocated: bool,
    /// QEMU must hold the lease of a leaf before it writes there.
    pub leased: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LiveChain {
    pub domain: DomainRoot,
    pub placement: Uuid,
    /// Root first, and never empty.
    pub layers: Vec<StableVolume>,
}

impl LiveChain {
    pub fn leaf(&self) -> StableVolume {
        let nil = Uuid::nil();
        self.layers.last().copied().unwrap_or(StableVolume { domain: nil, disk: nil, volume: nil, qcow2: false })
    }
}

/// Stands in for the domain of an order that has no disk.
static NO_DOMAIN: DomainRoot = DomainRoot {
    kind: LocationKind::File,
    path: PathBuf::new(),
    domain: Uuid::nil(),
    pool: Uuid::nil(),
    cluster: Uuid::nil(),
    epoch: 0,
};

impl LiveOrder {
    /// The domains of the old and new chains, with repetitions.
    pub fn domains(&self) -> impl Iterator<Item = &DomainRoot> {
        self.disks.iter().flat_map(|disk| std::iter::once(&disk.old).chain(&disk.new)).map(|chain| &chain.domain)
    }

    pub(super) fn domain(&self) -> &DomainRoot {
        self.domains().next().unwrap_or(&NO_DOMAIN)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LiveOutcome {
    /// The action took place and is durable.
    Applied,
    /// The block job is ready for the switch.
    Ready,
    /// The old chain applies, and no call or block job is left that could change that.
    Unchanged(Refusal),
    /// QEMU has neither the old chain nor the new one.
    Unknown(Refusal),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LiveReport {
    pub outcome: LiveOutcome,
    /// No attempt of the stage has sent a call that changes the VM.
    pub untouched: bool,
    /// The guest's file systems were frozen during the snapshot.
    pub frozen: bool,
    /// For the transaction's history. That of a snapshot is also shown as a warning.
    pub note: String,
    /// The bytes that a block job has copied.
    pub bytes: u64,
    /// The measured sizes of the chains that now apply. A volume that cannot be read is omitted.
    pub volumes: Vec<VolumeReport>,
}

impl From<LiveOutcome> for LiveReport {
    fn from(outcome: LiveOutcome) -> Self {
        Self { outcome, untouched: false, frozen: false, note: String::new(), bytes: 0, volumes: Vec::new() }
    }
}
