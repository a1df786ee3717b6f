//! Checks that a membership change leaves a working majority of voters.

use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_raft_store::NodeId;
use std::collections::BTreeMap;
use std::collections::BTreeSet;

/// The reachability of the members.
#[derive(Clone, Debug, Default)]
pub(super) struct Reach {
    pub names: BTreeMap<NodeId, String>,
    /// The unreachable members, each with its error.
    pub silent: BTreeMap<NodeId, String>,
    /// The voters that answer but do not replicate, each with its measurement.
    pub not_replicating: BTreeMap<NodeId, String>,
}

impl Reach {
    fn name(&self, id: NodeId) -> String {
        self.names.get(&id).cloned().unwrap_or_else(|| format!("member {id}"))
    }

    fn list(&self, ids: &[NodeId]) -> String {
        let names: Vec<String> = ids.iter().map(|id| self.name(*id)).collect();
        names.join(", ")
    }

    fn problem(&self, id: NodeId) -> Option<String> {
        let unreachable = self.silent.get(&id).map(|why| format!("unreachable: {why}"));
        unreachable.or_else(|| self.not_replicating.get(&id).cloned())
    }
}

/// Refuses a change that leaves `voters` without a working majority. `doing` names the change, as in "removing c".
pub(super) fn keep_majority(doing: &str, voters: &BTreeSet<NodeId>, reach: &Reach) -> Result<(), Refusal> {
    if voters.is_empty() {
        let message = format!("{doing} would leave the cluster without a voter");
        return Err(Refusal::new(Class::Precondition, Reason::LastVoter, message).hint(
            "join another member first (`sdm coordinator --join`), or replace this member with a learner \
                 (`sdm member replace`)",
        ));
    }
    let (answering, silent): (Vec<NodeId>, Vec<NodeId>) = voters.iter().partition(|id| reach.problem(**id).is_none());
    let needed = voters.len() / 2 + 1;
    if answering.len() >= needed {
        return Ok(());
    }
    let who = if answering.is_empty() { "none".to_owned() } else { reach.list(&answering) };
    let message = format!(
        "{doing} would lose the quorum: it needs {needed} of {} voters (working: {who}; not working: {})",
        voters.len(),
        reach.list(&silent),
    );
    let mut refusal = Refusal::new(Class::Precondition, Reason::QuorumWouldBeLost, message).hint(format!(
        "start or repair {} first, or first remove members that are permanently lost (`sdm member remove`); if the \
             majority is permanently lost, `sdm backup restore` creates a new cluster",
        reach.list(&silent)
    ));
    for id in silent {
        refusal = refusal.blocker("member", reach.name(id), reach.problem(id).unwrap_or_default());
    }
    Err(refusal)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reach(silent: &[NodeId]) -> Reach {
        let names = ["a", "b", "c", "d", "e"].iter().zip(1..).map(|(name, id)| (id, (*name).to_owned())).collect();
        let silent = silent.iter().map(|id| (*id, "Connection refused".to_owned())).collect();
        Reach { names, silent, ..Reach::default() }
    }

    fn left(voters: &[NodeId], silent: &[NodeId]) -> Result<(), Refusal> {
        keep_majority("removing c", &voters.iter().copied().collect(), &reach(silent))
    }

    #[test]
    fn majority_of_remaining_voters_must_respond() {
        assert_eq!(left(&[1, 2], &[]), Ok(()));
        assert_eq!(left(&[1, 2, 3], &[2]), Ok(()));
        assert_eq!(left(&[1], &[]), Ok(()));
        let refusal = left(&[1, 2], &[2]).unwrap_err();
        assert_eq!(refusal.reason, "QUORUM_WOULD_BE_LOST");
        assert_eq!(
            refusal.message.as_str(),
            "removing c would lose the quorum: it needs 2 of 2 voters (working: a; not working: b)"
        );
        assert_eq!(refusal.blockers.len(), 1);
        assert!(
            refusal.hint.as_str().contains("start or repair b first")
                && refusal.hint.as_str().contains("sdm backup restore"),
            "{refusal}"
        );
        assert!(left(&[1, 2, 3, 4], &[3, 4]).is_err(), "half is no majority");
    }

    #[test]
    fn last_voter_cannot_be_removed() {
        assert_eq!(left(&[], &[]).unwrap_err().reason, "LAST_VOTER");
    }
}
