//! How far a transaction has come.

use crate::tables::domain_catalog::Handover;
use crate::tables::tasks::Task;
use crate::tables::txn::Preparation;
use crate::tables::txn::Txn;
use crate::tables::txn::live::Live;
use serde::Deserialize;
use serde::Serialize;

/// What a transaction's current work is for. A finished transaction keeps its last value, except for a preparation.
#[derive(Clone, Debug, PartialEq)]
pub enum Progress {
    /// A stage of the operation, from 0. Each stage builds at most one placement.
    Stage(u32),
    /// Extra work for the first stage.
    Preparing(Preparation),
    /// An aborted resize only has to read the disk's size.
    Measuring,
    /// The catalog of a domain that is detached or attached is written or read in sections.
    Handover(Handover),
    /// The transaction acts on a running VM, and has the stages of that form.
    Live(Box<Live>),
    /// The free extents of a block domain are discarded in batches.
    Discard(DiscardProgress),
    /// The transaction is a task, whose steps are other transactions.
    Task(Box<Task>),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct DiscardProgress {
    /// Where the next batch begins.
    pub next_extent: u32,
    pub discarded_bytes: u64,
}

impl Progress {
    pub(crate) const START: Self = Self::Stage(0);

    pub(crate) fn live_mut(&mut self) -> Option<&mut Live> {
        if let Self::Live(live) = self { Some(live) } else { None }
    }

    pub(crate) fn task_mut(&mut self) -> Option<&mut Task> {
        if let Self::Task(task) = self { Some(task) } else { None }
    }
}

impl Txn {
    /// The number of the current stage. It is 0 for all other kinds of progress.
    #[must_use]
    pub fn stage(&self) -> u32 {
        if let Progress::Stage(stage) = self.progress { stage } else { 0 }
    }

    #[must_use]
    pub fn preparation(&self) -> Option<Preparation> {
        if let Progress::Preparing(preparation) = self.progress { Some(preparation) } else { None }
    }

    #[must_use]
    pub fn is_measuring(&self) -> bool {
        matches!(self.progress, Progress::Measuring)
    }

    #[must_use]
    pub fn discard(&self) -> Option<DiscardProgress> {
        if let Progress::Discard(progress) = self.progress { Some(progress) } else { None }
    }

    #[must_use]
    pub fn handover(&self) -> Option<&Handover> {
        if let Progress::Handover(handover) = &self.progress { Some(handover) } else { None }
    }

    #[must_use]
    pub fn task(&self) -> Option<&Task> {
        if let Progress::Task(task) = &self.progress { Some(task) } else { None }
    }

    #[must_use]
    pub fn live(&self) -> Option<&Live> {
        if let Progress::Live(live) = &self.progress { Some(live) } else { None }
    }
}
