//! How a transaction merges two layers of a chain.

use crate::tables::txn::Phase;
use crate::tables::txn::Spec;
use crate::tables::txn::Txn;

impl Txn {
    #[must_use]
    pub fn is_merge_in_place(&self) -> bool {
        let copies_up = matches!(self.spec, Spec::DeleteSnapshot { in_place: true, .. }) && self.live().is_none();
        copies_up || self.commits_down
    }

    /// Whether the rebase has been assigned, after which the merge cannot be rolled back.
    pub(crate) fn is_irreversible(&self) -> bool {
        let has_begun = self.step.as_ref().is_some_and(|step| step.attempts > 0);
        self.is_merge_in_place() && self.stage() > 0 && has_begun && matches!(self.phase, Phase::Running)
    }

    /// Whether the next attempt only reads the size. It then needs neither fencing nor a lease.
    pub(crate) fn will_measure_merge(&self) -> bool {
        self.pending_abort.is_some()
            && self.step.as_ref().is_some_and(|work| work.is_size_unknown && !work.is_unsettled())
    }
}
