//! Finds the transactions that no abort can end, and that therefore end when their domain is forgotten.

use crate::plan::work_kind::WorkKind;
use crate::state::State;
use crate::tables::locks::Owner as LockOwner;
use crate::tables::locks::Resource;
use crate::tables::txn::Phase;
use crate::tables::txn::Txn;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;

impl State {
    /// The domain whose published files the transaction merges in place, if any.
    pub(crate) fn merges_in(&self, txn: &Txn) -> Option<DomainId> {
        match self.work_kind(txn) {
            WorkKind::InPlace { domain, .. } => Some(domain),
            WorkKind::Instant
            | WorkKind::Anywhere
            | WorkKind::AtPath { .. }
            | WorkKind::Step { .. }
            | WorkKind::Job(_) => None,
        }
    }

    /// Whether forgetting the domain ends the transaction. This applies only if an abort cannot end it.
    fn ends_with_domain(&self, txn: &Txn, id: DomainId) -> bool {
        if let Some(live) = txn.live()
            && txn.needs_result()
        {
            let is_idle = self.work_of(Self::work_owner(txn)).is_some_and(|work| work.attempt.is_none());
            return live.run_ended.is_some() && is_idle && self.index.contents.reaching(id).next().is_none();
        }
        let has_no_other_end = txn.is_irreversible() || txn.pending_abort.is_some();
        if !matches!(txn.phase, Phase::Running) || !has_no_other_end || self.merges_in(txn) != Some(id) {
            return false;
        }
        // Reachable storage is not lost: the worker will report or be confirmed down.
        self.index.contents.reaching(id).next().is_none()
    }

    /// Transactions that end when this domain is forgotten, each with its locks: at most as many as may be open.
    pub(crate) fn ending_with_domain(&self, id: DomainId) -> Vec<(u64, TxnId)> {
        let of = |lock: &u64| match self.locks.get(lock)?.owner {
            LockOwner::Txn(txn) => Some(txn),
            LockOwner::Session(_) => None,
        };
        let locks = self.index.lock_queues.at(&Resource::Domain(id)).into_iter();
        let locks = locks.filter_map(|lock| Some((lock, of(&lock)?)));
        let ends = |txn: &TxnId| self.txns.get(txn).is_some_and(|txn| self.ends_with_domain(txn, id));
        locks.filter(|(_, txn)| ends(txn)).collect()
    }
}
