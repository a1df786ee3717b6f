//! The parameters of an order that changes a running VM.

use super::Checksums;
use crate::location::DomainRoot;
use crate::vm::StableVolume;
use serde::Deserialize;
use serde::Serialize;
use uuid::Uuid;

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
    /// A merge does not start under a paused guest, and a move ends there, instead of waiting until the guest is resumed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub refuses_paused: bool,
    /// An unplug only confirms that the VM has lost the disk, and leaves a disk that has returned.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub only_confirms: bool,
    /// The cluster keeps an old leaf that is reported to differ from its anchor. Below level 11 it would ignore that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub holds_leaves: bool,
    /// A sync has found lost writes, so no QEMU counts as fixed until an operator has dealt with them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub distrusts_qemu: bool,
    /// The size that a growth asks for.
    pub size: u64,
    pub freeze: bool,
    /// No snapshot is taken unless the freeze succeeds.
    pub require_freeze: bool,
    /// 0 selects the default.
    pub freeze_timeout_ms: u64,
    pub force: bool,
    /// The name and bus of a device to plug. If empty, the worker chooses them.
    pub device: String,
    pub bus: String,
    /// The attempt's token, used in the names of staging files.
    pub attempt: String,
}

/// Every attempt first waits for libvirt's earlier calls and reads the chain. The host's links match the assignments
/// before it starts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum LiveAction {
    /// Makes each disk's new leaf active, all at one instant.
    Snapshot,
    /// Grows the leaf to `size`.
    Grow,
    /// Copies the leaf into the new placement until the mirror is ready.
    Mirror,
    /// Pulls `volume` into the leaf, then flushes.
    Pull,
    /// Commits the child of `volume` into it. For a frozen child it then flushes; for the leaf it ends when ready.
    Commit,
    /// Suspends, pivots a ready job, writes the mark and resumes.
    Switch,
    /// Commits each disk's leaf into its parent, until all jobs are ready.
    CommitLeaves,
    /// Suspends, pivots those jobs, writes their marks, makes the new leaves active and resumes.
    SwitchLeaves,
    /// Only confirms that the host's links have moved.
    Relink,
    Plug,
    /// Puts the disk into an empty CD-ROM drive.
    Insert,
    /// Unplugs the disk, or ejects it from a CD-ROM drive.
    Unplug,
    Resume,
    /// Asks the guest to reboot, unless an earlier attempt may have done so.
    Reboot,
    /// Shuts the VM down, or with `force` ends QEMU.
    Stop,
    /// Resumes or thaws a guest that an interrupted order left behind. Only the supervisor sends it.
    #[default]
    Recover,
}

impl LiveAction {
    /// Whether QEMU copies data, at the speed limit of the order.
    pub fn is_block_job(self) -> bool {
        matches!(self, Self::Mirror | Self::Pull | Self::Commit | Self::CommitLeaves)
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
        self.layers.last().copied().unwrap_or(StableVolume {
            domain: nil,
            disk: nil,
            volume: nil,
            qcow2: false,
            block: false,
        })
    }
}

impl LiveOrder {
    /// The domains of the old and new chains, with repetitions.
    pub fn domains(&self) -> impl Iterator<Item = &DomainRoot> {
        self.disks.iter().flat_map(|disk| std::iter::once(&disk.old).chain(&disk.new)).map(|chain| &chain.domain)
    }
}
