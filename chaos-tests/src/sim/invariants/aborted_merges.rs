//! Finds the volumes whose size in the catalog may be too low after an aborted merge in place.
//!
//! An attempt reports the size in its result. So the catalog must have the right size unless the merge's last attempt
//! failed, was refused or was fenced, or a repeated abort closed that attempt.

use super::fencing::Journal;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::ids::WorkerId;
use sdm_proto::text::Text;
use sdm_proto::token::Token;
use sdm_state::State;
use sdm_state::tables::txn::Phase;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::Txn;
use std::collections::BTreeMap;
use std::collections::BTreeSet;

#[derive(Debug)]
struct LastAttempt {
    token: Token,
    worker: WorkerId,
    /// The result is lost if the worker restarts before it reports.
    session: Option<u64>,
    /// The error of the attempts before it. The state replaces that error if this attempt fails.
    earlier_error: Option<Text>,
}

#[derive(Debug, Default)]
pub struct AbortedMerges {
    last_attempts: BTreeMap<TxnId, LastAttempt>,
    /// How often the clients have sent the abort of each transaction.
    abort_requests: BTreeMap<String, u32>,
    unreported: BTreeSet<VolumeId>,
    /// The snapshots of all aborted merges.
    snapshots: BTreeSet<VolumeId>,
}

impl AbortedMerges {
    /// Follows the merges through a new state.
    pub fn observe(&mut self, state: &State, journal: &Journal) {
        for txn in state.txns.values().filter(|txn| matches!(txn.spec, Spec::DeleteSnapshot { .. })) {
            if matches!(txn.phase, Phase::Aborted(_)) {
                self.note_abort(state, txn, journal);
            } else if let Some(work) = &txn.step
                && let Some(attempt) = &work.attempt
            {
                let last = LastAttempt {
                    token: attempt.token,
                    worker: attempt.worker,
                    session: session_of(state, attempt.worker),
                    earlier_error: work.last_error.clone(),
                };
                self.last_attempts.insert(txn.id, last);
            }
        }
    }

    pub fn count_abort_request(&mut self, txn: &str) {
        *self.abort_requests.entry(txn.to_owned()).or_default() += 1;
    }

    /// Whether an attempt may have grown the volume without reporting its size.
    pub fn may_be_longer(&self, volume: VolumeId) -> bool {
        self.unreported.contains(&volume)
    }

    /// Whether a merge may have left unused extents in the volume (docs/reference/limits.md).
    pub fn may_have_unused_extents(&self, volume: VolumeId) -> bool {
        self.snapshots.contains(&volume)
    }

    fn note_abort(&mut self, state: &State, txn: &Txn, journal: &Journal) {
        if let Spec::DeleteSnapshot { volume, .. } = txn.spec {
            self.snapshots.insert(volume);
        }
        let Some(last) = self.last_attempts.remove(&txn.id) else { return };
        let has_failed = !journal.has_merged(last.token) || txn.last_error != last.earlier_error;
        let has_restarted = session_of(state, last.worker) != last.session;
        let is_abort_repeated = self.abort_requests.get(&txn.id.to_string()).is_some_and(|count| *count > 1);
        if has_failed || has_restarted || is_abort_repeated {
            self.unreported.extend(written_volumes(state, txn));
        }
    }
}

fn session_of(state: &State, worker: WorkerId) -> Option<u64> {
    state.workers.get(&worker)?.last_session()
}

/// The volumes that a snapshot's deletion writes in place.
fn written_volumes(state: &State, txn: &Txn) -> Vec<VolumeId> {
    let Spec::DeleteSnapshot { disk, volume, in_place } = txn.spec else { return Vec::new() };
    if txn.commits_down {
        return vec![volume];
    }
    if !in_place {
        return Vec::new();
    }
    let children = state.volumes.values().filter(|row| row.disk == disk && row.parent == Some(volume));
    children.map(|row| row.id).collect()
}
