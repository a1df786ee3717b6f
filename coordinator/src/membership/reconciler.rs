//! Repairs the Raft membership on the leader: finishes a change that an earlier leader left incomplete, drops a member
//! whose admission raced with its removal, and updates changed addresses. Each pass plans from the committed state, so
//! the next pass retries a failed repair.

use super::CurrentMembership;
use crate::consensus::core::Core;
use crate::consensus::propose::write_here;
use openraft::ChangeMembers;
use sdm_proto::failpoint;
use sdm_proto::refusal::Refusal;
use sdm_raft_store::LeaderId;
use sdm_raft_store::MemberNode;
use sdm_raft_store::NodeId;
use sdm_state::Command;
use sdm_state::State;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::time::Duration;

/// The interval between passes. Repairs are not urgent, because the cluster works meanwhile.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Repair {
    /// End a joint configuration.
    Settle,
    /// Remove the row of a member that has left the Raft membership. It has reported a start, so it was admitted once
    /// and is not still joining.
    DropRow(NodeId),
    /// Remove a member whose admission raced with its removal. Its calls are refused, so as a voter it would only count
    /// against the majority.
    RemoveFromRaft(NodeId),
    /// Update the address in the Raft membership from the member's row.
    Move(NodeId, MemberNode),
}

fn plan(membership: &CurrentMembership, applied: &CurrentMembership, state: &State) -> Option<Repair> {
    if membership.joint {
        return Some(Repair::Settle);
    }
    let is_member = |id: &NodeId| membership.nodes.contains_key(id) || applied.nodes.contains_key(id);
    let gone = state.members.values().find(|row| row.starts > 0 && !is_member(&row.id));
    if let Some(row) = gone {
        return Some(Repair::DropRow(row.id));
    }
    // An id that the state does not know yet was not removed.
    if let Some(id) = membership.nodes.keys().find(|id| state.was_removed(**id)) {
        return Some(Repair::RemoveFromRaft(*id));
    }
    state.members.values().find_map(|row| {
        let raft_node = membership.nodes.get(&row.id)?;
        let node = MemberNode { address: row.address.clone(), ..raft_node.clone() };
        (node != *raft_node).then_some(Repair::Move(row.id, node))
    })
}

async fn execute(core: &Core, own: LeaderId, membership: &CurrentMembership, repair: Repair) -> Result<(), Refusal> {
    match repair {
        Repair::Settle => membership.settle(core).await.map(|_| ()),
        Repair::DropRow(id) => {
            tracing::info!(event = "removal_finished", member = id, "finishing the interrupted removal of a member");
            write_here(core, own, Command::RemoveMember { id }.into(), rand::random()).await?;
            Ok(())
        }
        Repair::RemoveFromRaft(_) if failpoint::skips("plant.removed-votes") => Ok(()),
        Repair::RemoveFromRaft(id) => {
            tracing::info!(member = id, "dropping a removed member from the Raft membership");
            let one = BTreeSet::from([id]);
            let votes = membership.voters.contains(&id);
            let out = if votes { ChangeMembers::RemoveVoters(one) } else { ChangeMembers::RemoveNodes(one) };
            membership.change(core, out).await
        }
        Repair::Move(id, node) => {
            tracing::info!(member = id, name = node.name, address = node.address, "updating the address of a member");
            membership.change(core, ChangeMembers::SetNodes(BTreeMap::from([(id, node)]))).await
        }
    }
}

/// Runs until the member closes; works while it leads.
pub(crate) async fn run(core: Core) {
    let mut leadership = core.leadership().clone();
    let keep = async {
        while leadership.wait_for(|now| now.own.is_some()).await.is_ok() {
            tokio::time::sleep(CHECK_INTERVAL).await;
            reconcile(&core).await;
        }
    };
    tokio::select! {
        () = keep => {}
        () = core.closing().cancelled() => {}
    }
}

async fn reconcile(core: &Core) {
    // A change in progress finishes itself.
    let Ok(_alone) = core.inner.membership.try_lock() else { return };
    let Some(own) = core.leadership().borrow().own else { return };
    let view = core.view();
    // Wait until the view has an entry of this leadership.
    if view.applied.is_none_or(|at| at.leader_id != own) {
        return;
    }
    let membership = CurrentMembership::now(core);
    let Some(repair) = plan(&membership, &CurrentMembership::from(&view.membership), &view.state) else { return };
    if let Err(refusal) = execute(core, own, &membership, repair.clone()).await {
        tracing::debug!(?repair, %refusal, "a membership repair failed and will be retried");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_state::Sample;
    use sdm_state::Reply;
    use sdm_state::command::AddMember;

    fn node(name: &str, address: &str) -> MemberNode {
        MemberNode { name: name.to_owned(), address: address.to_owned() }
    }

    #[test]
    fn finishes_dead_leaders_change_and_ignores_joining_member() {
        let mut sample = Sample::new();
        let founder = sample.state.members.get(&1).expect("the founder").clone();
        let raft_node = node(founder.name.as_str(), &founder.address);
        let mut membership = CurrentMembership::default();
        membership.nodes.insert(1, raft_node.clone());
        membership.voters.insert(1);
        let at_rest = membership.clone();
        assert_eq!(plan(&membership, &membership, &sample.state), None);

        membership.joint = true;
        assert_eq!(plan(&membership, &at_rest, &sample.state), Some(Repair::Settle));

        // No start was reported, so the member may be about to be admitted.
        let empty = CurrentMembership::default();
        assert_eq!(plan(&empty, &empty, &sample.state), None);
        sample.apply(Command::ReportStart { id: 1, starts: 1, address: founder.address.clone() });
        assert_eq!(plan(&empty, &empty, &sample.state), Some(Repair::DropRow(1)));
        assert_eq!(plan(&empty, &at_rest, &sample.state), None, "its going is not committed yet");
        assert_eq!(plan(&at_rest, &at_rest, &sample.state), None);

        sample.apply(Command::ReportStart { id: 1, starts: 2, address: "moved:1".to_owned() });
        let moved = Repair::Move(1, node(founder.name.as_str(), "moved:1"));
        assert_eq!(plan(&at_rest, &at_rest, &sample.state), Some(moved));
    }

    #[test]
    fn drops_removed_member_but_not_later_member() {
        let mut sample = Sample::new();
        let add = Command::AddMember(AddMember {
            name: "m2".parse().unwrap(),
            address: "m2:1".to_owned(),
            incarnation: "2".to_owned(),
            version: String::new(),
            feature_level_max: sample.state.meta.feature_level,
        });
        let Reply::Member(id) = sample.apply(add) else { panic!("it gets an id") };
        let founder = &sample.state.members.get(&1).expect("the founder").address;
        let mut membership = CurrentMembership::default();
        membership.nodes = [(1, node("m1", founder)), (id, node("m2", "m2:1"))].into();
        membership.voters = [1].into();
        assert_eq!(plan(&membership, &membership, &sample.state), None);
        sample.apply(Command::RemoveMember { id });
        assert_eq!(plan(&membership, &membership, &sample.state), Some(Repair::RemoveFromRaft(id)));
        membership.nodes.remove(&id);
        // Its row is in an entry that is not applied here yet.
        membership.nodes.insert(id + 1_000, node("m3", "m3:1"));
        assert_eq!(plan(&membership, &membership, &sample.state), None);
    }
}
