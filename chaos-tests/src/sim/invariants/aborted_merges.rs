//! Finds the volumes whose size in the catalog may be too low after an aborted merge in place.
//!
//! An attempt reports the size in its result. So the catalog must have the right size unless the merge's last attempt
//! failed, was refused or was fenced.

use super::fencing::Journal;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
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
    /// The error of the attempts before it. The state replaces that error if this attempt fails.
    earlier_error: Option<Text>,
}

#[derive(Debug, Default)]
pub struct AbortedMerges {
    last_attempts: BTreeMap<TxnId, LastAttempt>,
    unreported: BTreeSet<VolumeId>,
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
                let last = LastAttempt { token: attempt.token, earlier_error: work.last_error.clone() };
                self.last_attempts.insert(txn.id, last);
            }
        }
    }

    /// Whether an attempt may have grown the volume without reporting its size.
    pub fn may_be_longer(&self, volume: VolumeId) -> bool {
        self.unreported.contains(&volume)
    }

    fn note_abort(&mut self, state: &State, txn: &Txn, journal: &Journal) {
        let Some(last) = self.last_attempts.remove(&txn.id) else { return };
        let has_reported_size = journal.has_merged(last.token) && txn.last_error == last.earlier_error;
        if !has_reported_size {
            self.unreported.extend(written_volumes(state, txn));
        }
    }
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
