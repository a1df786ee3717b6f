//! Stops a member whose leader contradicts what it has applied. That happens only if other members have lost committed
//! entries. openraft takes every committed index as matching, and would append the leader's history to this one.

use crate::consensus::core::Core;
use openraft::raft::AppendEntriesRequest;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_raft_store::LeaderId;
use sdm_raft_store::LogId;
use sdm_raft_store::TypeConfig;

/// The ids that a request shows of the leader's log.
pub(super) fn ids_of(request: &AppendEntriesRequest<TypeConfig>) -> Vec<LogId> {
    let mut ids = Vec::from_iter(request.prev_log_id);
    ids.extend(request.entries.iter().map(|entry| entry.log_id));
    ids
}

/// Checks ids from the log of `leader`, and stops this member if one of them cannot be in its own log.
pub(super) async fn check(core: &Core, leader: LeaderId, ids: Vec<LogId>) -> Result<(), Refusal> {
    let Some(applied) = core.view().applied else { return Ok(()) };
    let Some(theirs) = ids.into_iter().find(|id| contradict(*id, applied)) else { return Ok(()) };
    // A deposed leader may have entries that were replaced, and Raft refuses it. The metrics may show an older vote.
    let Ok(voted) = core.raft().with_raft_state(|state| state.vote_ref().leader_id).await else { return Ok(()) };
    if leader < voted {
        return Ok(());
    }
    let message = format!(
        "member {} has applied entry {} of term {}, but the leader has entry {} of term {}: committed entries were \
         lost, because a member ran on an old copy of its data directory",
        core.member_name(),
        applied.index,
        applied.leader_id.term,
        theirs.index,
        theirs.leader_id.term
    );
    let refusal = Refusal::new(Class::Internal, Reason::StateDiverged, message).hint(
        "keep this data directory, because it has changes that the others lack; stop all members, run `sdm backup \
         create FILE --data-dir DIR` on the directory whose history you keep, then `sdm backup restore` and `sdm \
         backup reconcile`; check that no disk is attached on two hosts",
    );
    core.inner.stop_reason.set(refusal.clone());
    Err(refusal)
}

/// Whether no log can have both ids. Within a log, a later entry never has an earlier leader.
fn contradict(one: LogId, other: LogId) -> bool {
    if one.leader_id == other.leader_id {
        return false;
    }
    if one.leader_id < other.leader_id { one.index >= other.index } else { one.index <= other.index }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(term: u64, index: u64) -> LogId {
        LogId { leader_id: LeaderId { term, node_id: 1 }, index }
    }

    #[test]
    fn ids_contradict_only_if_no_log_can_have_both() {
        for id in [at(4, 49), at(5, 1), at(5, 50), at(5, 99), at(6, 51)] {
            assert!(!contradict(id, at(5, 50)), "{id:?}");
        }
        for id in [at(4, 50), at(4, 51), at(6, 49), at(6, 50)] {
            assert!(contradict(id, at(5, 50)), "{id:?}");
        }
    }
}
