//! Reads the size of a volume before its merge in place is aborted, if an attempt was fenced. The result corrects the
//! catalog and frees spare extents. A wrong size loses no data, so a failed read is not repeated.

use crate::state::State;
use crate::tables::txn::Progress;
use crate::tables::txn::Txn;
use crate::tables::work::Owner;
use crate::tables::work::Work;
use sdm_proto::feature_level::LEVEL_10;

impl State {
    /// Whether an abort would wait for a worker to read the size.
    #[must_use]
    pub fn abort_awaits_size(&self, txn: &Txn) -> bool {
        let is_unknown = !txn.phase.is_final() && txn.step.as_ref().is_some_and(|work| work.is_size_unknown);
        is_unknown && self.choose_worker(Owner::Step(txn.id)).is_some()
    }
}

pub(in crate::apply) fn fenced(state: &mut State, owner: Owner) {
    let copies = state.owning_txn(owner).is_some_and(|txn| txn.is_merge_in_place() && txn.progress == Progress::START);
    if copies
        && state.meta.feature_level >= LEVEL_10
        && let Some(work) = state.work_of(owner).cloned()
    {
        state.put_work(owner, Work { is_size_unknown: true, ..work });
    }
}
