//! Starts and ends the [`Preparation`] of a transaction: the hash check before a merge in place, and the refcount
//! repair before a dirty leaf is frozen.

use crate::apply::ApplyContext;
use crate::plan::disk::volumes::frozen_leaf;
use crate::plan::disk::volumes::in_place_volume;
use crate::state::State;
use crate::tables::txn::MergeMethod;
use crate::tables::txn::Preparation;
use crate::tables::txn::Progress;
use crate::tables::txn::Txn;
use crate::tables::work::Owner;
use sdm_proto::feature_level::LEVEL_8;
use sdm_proto::ids::TxnId;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Refusal;

/// The preparation with which a transaction starts.
pub(in crate::apply) fn first_preparation(state: &State, txn: &Txn) -> Option<Preparation> {
    match txn.merge_method()? {
        MergeMethod::CommitDown => Some(Preparation::CheckCommit),
        MergeMethod::CopyUp => {
            let has_hash = in_place_volume(state, txn)?.has_checksum();
            (has_hash && state.meta.feature_level >= LEVEL_8).then_some(Preparation::VerifyHash)
        }
        MergeMethod::Copy | MergeMethod::LivePull | MergeMethod::LiveCommit | MergeMethod::LiveCommitLeaves => None,
    }
}

impl State {
    /// Repeats the step as work in place if the worker refused to freeze a dirty leaf. Returns whether it did.
    pub(in crate::apply) fn start_repair(&mut self, context: &mut ApplyContext, id: TxnId, refusal: &Refusal) -> bool {
        if refusal.reason != Reason::Qcow2Dirty || self.meta.feature_level < LEVEL_8 {
            return false;
        }
        let txn = self.txns.get(&id).filter(|txn| txn.preparation().is_none());
        let Some(leaf) = txn.and_then(|txn| frozen_leaf(self, txn)).cloned() else { return false };
        self.close_attempt(context, Owner::Step(id), &refusal.message.to_string(), true);
        let Some(mut txn) = self.txns.get(&id).cloned() else { return false };
        txn.progress = Progress::Preparing(Preparation::RepairRefcounts);
        self.note(&mut txn, format!("volume {} was not closed properly; rebuilding its refcounts first", leaf.id));
        self.put_volume(leaf.without_checksums());
        self.put_txn(txn);
        self.assign(context, Owner::Step(id));
        true
    }

    /// The hash is verified: the merge itself starts.
    pub(in crate::apply) fn finish_verification(&mut self, context: &mut ApplyContext, mut txn: Txn) {
        if let Some(job) = txn.job.take() {
            self.remove_job(job);
        }
        txn.progress = Progress::START;
        self.note(&mut txn, "the volume to merge into matches its recorded hash");
        self.start_stage(context, txn);
    }
}
