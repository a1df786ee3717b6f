//! The stages of a transaction on a running VM (docs/adr/0028).
//!
//! ```text
//! snapshot   Build for each disk ─▶ Snapshot ─▶ commit          unchanged: Snapshot ─▶ Rollback ─▶ abort
//! growth     Grow ─▶ commit
//! move       Build ─▶ Mirror ─ready─▶ Switch ─▶ commit
//! merge      Build ─▶ Pull or Commit ─▶ Relink ─▶ commit        into the leaf's parent: Commit ─ready─▶ Switch ─▶ Relink
//! anchors    Build for each disk ─▶ Commit ─ready─▶ Switch ─▶ Relink ─▶ commit      unchanged: Switch ─▶ Rollback ─▶ abort
//! VM         Stop, Resume, Plug or Unplug ─▶ commit
//! new leaf   Mirror or Commit ─too slow─▶ Build ─▶ Snapshot ─▶ the move or the merge, from its start
//! ```

use crate::tables::catalog::Volume;
use crate::tables::runs::vm_label;
use crate::tables::txn::Phase;
use crate::tables::txn::Txn;
use crate::tables::txn::description::LiveForm;
use crate::tables::work::Attempt;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::VolumeId;
use sdm_proto::ids::WorkerId;
use sdm_proto::ovirt::Uuid;
use sdm_proto::refusal::Refusal;
use sdm_proto::text::Text;
use serde::Deserialize;
use serde::Serialize;

pub use sdm_proto::report::LiveOutcome;
pub use sdm_proto::report::LiveResult;
pub use sdm_proto::report::SwitchedLeaves;

/// What a transaction does to a running VM. It is fixed when the locks are granted.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Live {
    pub vm: Uuid,
    pub vm_name: String,
    /// The run's host.
    pub worker: WorkerId,
    pub operation: Operation,
    /// The disks that it changes, in the order of `Txn::built`.
    pub disks: Vec<DiskId>,
    pub stage: Stage,
    /// The entry in which the run ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub run_ended: Option<u64>,
    /// Set while the latest result says that QEMU uses neither the old nor the new chain.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unknown: Option<Refusal>,
    /// Set if the switch was decided after the run had ended. The chain that lost is then held.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub holds_loser: bool,
    /// Whether the guest's file systems were frozen for the snapshot.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub frozen: bool,
    /// The bytes that the jobs of earlier stages have copied.
    #[serde(default, skip_serializing_if = "crate::tables::is_zero")]
    pub done_bytes: u64,
    /// What went wrong with the freeze or the thaw. Set from level 9 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<Text>,
    /// The rows that a merge has changed for its block job, as they were. Set from level 9 on.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub before_job: Vec<Volume>,
    /// The result of the switch of a `SnapshotByCommit`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub switched: Option<SwitchedLeaves>,
    /// The leaf that an `AddLeaf` has frozen. A transaction adds at most one leaf.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub frozen_leaf: Option<VolumeId>,
    /// Set if it began while lost writes were reported, so that its worker guards every QEMU.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub distrusts_qemu: bool,
}

/// How a snapshot treats the freeze of the guest's file systems. Anything but the default needs level 9.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FreezeOptions {
    /// No snapshot is taken unless the freeze succeeds.
    pub required: bool,
    /// 0 selects the worker's default.
    pub timeout_ms: u64,
}

impl FreezeOptions {
    #[must_use]
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// Selects the sequence of stages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation {
    Snapshot,
    Growth,
    Move,
    /// Deletes a snapshot by pulling its data into the leaf.
    MergeByPull,
    /// Deletes a snapshot by committing its child into it.
    MergeByCommit,
    Stop,
    Plug,
    Unplug,
    Resume,
    /// Commits each leaf into its parent, which then becomes the snapshot below a new leaf (docs/adr/0034).
    SnapshotByCommit,
    /// Puts an empty leaf on the disk of a move or a merge, which then begins again (docs/adr/0042). From level 11 on.
    AddLeaf,
    /// From level 11 on.
    Reboot,
}

/// Except for `Build` and `Rollback`, each stage is the `LiveAction` of the same name. A `SnapshotByCommit` has its own
/// actions for `Commit` and `Switch`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    /// Builds the new placement of the next disk. QEMU does not know it yet.
    Build,
    Snapshot,
    Grow,
    Mirror,
    Pull,
    Commit,
    Switch,
    /// Waits until the host's link leads to the new placement.
    Relink,
    /// Waits until the host's links lead to the old placements again.
    Rollback,
    Plug,
    Unplug,
    Stop,
    Resume,
    Reboot,
}

impl Operation {
    /// The first stage in which QEMU takes part.
    #[must_use]
    pub fn action(self) -> Stage {
        match self {
            Self::Snapshot | Self::AddLeaf => Stage::Snapshot,
            Self::Growth => Stage::Grow,
            Self::Move => Stage::Mirror,
            Self::MergeByPull => Stage::Pull,
            Self::MergeByCommit | Self::SnapshotByCommit => Stage::Commit,
            Self::Stop => Stage::Stop,
            Self::Resume => Stage::Resume,
            Self::Reboot => Stage::Reboot,
            Self::Plug => Stage::Plug,
            Self::Unplug => Stage::Unplug,
        }
    }

    /// Whether it gives its disks new placements.
    #[must_use]
    pub fn builds(self) -> bool {
        matches!(self, Self::Snapshot | Self::AddLeaf | Self::Move) || self.merge_method().is_some()
    }
}

impl Stage {
    /// Whether an attempt can change what the catalog must record, so that only a worker's result ends the stage. The
    /// other stages end like any step.
    #[must_use]
    pub fn needs_result(self) -> bool {
        !matches!(self, Self::Build | Self::Unplug | Self::Stop | Self::Resume | Self::Reboot)
    }

    #[must_use]
    pub fn is_block_job(self) -> bool {
        matches!(self, Self::Mirror | Self::Pull | Self::Commit)
    }

    /// Whether a worker is told of an abort. In the other stages an abort is only recorded.
    #[must_use]
    pub fn can_cancel(self) -> bool {
        !matches!(self, Self::Switch | Self::Relink | Self::Rollback)
    }
}

impl Live {
    pub(crate) fn new(vm: Uuid, vm_name: String, worker: WorkerId, operation: Operation, disks: Vec<DiskId>) -> Self {
        Self {
            vm,
            vm_name,
            worker,
            operation,
            disks,
            stage: if operation.builds() { Stage::Build } else { operation.action() },
            run_ended: None,
            unknown: None,
            holds_loser: false,
            frozen: false,
            done_bytes: 0,
            warning: None,
            before_job: Vec::new(),
            switched: None,
            frozen_leaf: None,
            distrusts_qemu: false,
        }
    }

    /// Whether QEMU opens new leaves in this stage, so that the host's links lead to the built placements.
    #[must_use]
    pub fn links_new_leaves(&self) -> bool {
        self.stage == Stage::Snapshot || (self.stage == Stage::Switch && self.operation == Operation::SnapshotByCommit)
    }

    /// Whether a `SnapshotByCommit` has given this disk its new chain. It can do so for only some disks.
    #[must_use]
    pub fn has_switched(&self, disk: DiskId) -> bool {
        self.switched.as_ref().is_some_and(|switched| switched.disks.contains(&disk))
    }

    /// The VM's name within a sentence.
    #[must_use]
    pub fn label(&self) -> String {
        vm_label(&self.vm_name)
    }

    /// Whether the attempt was assigned after the run had ended, so that it decides from the storage alone.
    #[must_use]
    pub fn is_after_run(&self, attempt: &Attempt) -> bool {
        self.run_ended.is_some_and(|index| index <= attempt.token.index)
    }
}

impl Txn {
    #[must_use]
    pub fn adds_leaf(&self) -> bool {
        self.live().is_some_and(|live| live.operation == Operation::AddLeaf)
    }

    /// What the VM takes part in now. It differs from the request while the transaction adds a leaf.
    #[must_use]
    pub fn live_form(&self) -> Option<LiveForm<'_>> {
        if self.adds_leaf() { Some(LiveForm::AddLeaf) } else { self.spec.describe().live }
    }

    /// The current stage, if the transaction is live and running.
    #[must_use]
    pub fn live_stage(&self) -> Option<Stage> {
        if matches!(self.phase, Phase::Running) { Some(self.live()?.stage) } else { None }
    }

    /// Whether the transaction is in a live stage that only a worker's result ends.
    #[must_use]
    pub fn needs_result(&self) -> bool {
        self.live_stage().is_some_and(Stage::needs_result)
    }

    /// Whether an abort is pending that the next attempt of a live stage is told of.
    #[must_use]
    pub fn is_cancelling(&self) -> bool {
        self.pending_abort.is_some() && self.live_stage().is_some_and(Stage::can_cancel)
    }
}
