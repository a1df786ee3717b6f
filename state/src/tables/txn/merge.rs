//! How a transaction merges two layers of a chain (docs/adr/0018). The method is derived here from the stored fields,
//! whose encoding is frozen.

use crate::tables::txn::Phase;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;
use crate::tables::txn::live::Operation;

/// The ways to merge a lower volume with the upper one, its child.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MergeMethod {
    /// A worker copies both volumes into a new one.
    Copy,
    /// A worker writes the lower volume's data into the upper one.
    CopyUp,
    /// A worker writes the upper volume's data into the lower one.
    CommitDown,
    /// QEMU writes the lower volume's data into the leaf.
    LivePull,
    /// QEMU writes the upper volume's data into the lower one. The commit is active if the upper one is the leaf.
    LiveCommit,
    /// QEMU commits the leaf of each disk into its parent, which then gets a new leaf (docs/adr/0034).
    LiveCommitLeaves,
}

/// The stages of a merge that a worker does in place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MergeStage {
    /// Writes the data into the volume that stays. The preparation counts as a part of this stage.
    Write,
    /// Rewrites a header, and links a placement without the other volume.
    Relink,
}

impl MergeMethod {
    /// Whether a worker writes an existing volume, in the stages of [`MergeStage`].
    #[must_use]
    pub fn is_in_place(self) -> bool {
        match self {
            Self::CopyUp | Self::CommitDown => true,
            Self::Copy | Self::LivePull | Self::LiveCommit | Self::LiveCommitLeaves => false,
        }
    }

    /// Whether the lower volume is overwritten, which destroys its snapshot.
    #[must_use]
    pub fn is_commit(self) -> bool {
        match self {
            Self::CommitDown | Self::LiveCommit | Self::LiveCommitLeaves => true,
            Self::Copy | Self::CopyUp | Self::LivePull => false,
        }
    }
}

impl Operation {
    #[must_use]
    pub fn merge_method(self) -> Option<MergeMethod> {
        match self {
            Self::MergeByPull => Some(MergeMethod::LivePull),
            Self::MergeByCommit => Some(MergeMethod::LiveCommit),
            Self::SnapshotByCommit => Some(MergeMethod::LiveCommitLeaves),
            Self::Snapshot
            | Self::Growth
            | Self::Move
            | Self::Stop
            | Self::Plug
            | Self::Unplug
            | Self::Resume
            | Self::Reboot
            | Self::AddLeaf => None,
        }
    }
}

impl Txn {
    /// How it merges now. The method is chosen when the locks are granted, and a worker's refusal can change it. There is
    /// none while a deletion adds a leaf.
    #[must_use]
    pub fn merge_method(&self) -> Option<MergeMethod> {
        if let Some(live) = self.live() {
            return live.operation.merge_method();
        }
        let Spec::DeleteSnapshot { in_place, .. } = self.spec else { return None };
        if self.commits_down {
            Some(MergeMethod::CommitDown)
        } else if in_place {
            Some(MergeMethod::CopyUp)
        } else {
            Some(MergeMethod::Copy)
        }
    }

    #[must_use]
    pub fn merges_by(&self, method: MergeMethod) -> bool {
        self.merge_method() == Some(method)
    }

    /// The current stage, if a worker merges in place.
    #[must_use]
    pub fn merge_stage(&self) -> Option<MergeStage> {
        if !self.is_merge_in_place() {
            return None;
        }
        if self.stage() == 0 { Some(MergeStage::Write) } else { Some(MergeStage::Relink) }
    }

    #[must_use]
    pub fn is_merge_in_place(&self) -> bool {
        self.merge_method().is_some_and(MergeMethod::is_in_place)
    }

    /// Whether the rebase has been assigned, after which the merge cannot be rolled back.
    pub(crate) fn is_irreversible(&self) -> bool {
        let has_begun = self.step.as_ref().is_some_and(|step| step.attempts > 0);
        self.merge_stage() == Some(MergeStage::Relink) && has_begun && matches!(self.phase, Phase::Running)
    }

    /// Whether the next attempt only reads the size. It then needs neither fencing nor a lease.
    pub(crate) fn will_measure_merge(&self) -> bool {
        self.pending_abort.is_some()
            && self.step.as_ref().is_some_and(|work| work.is_size_unknown && !work.is_unsettled())
    }
}
