//! The Raft membership at one moment. A change is proposed only if the membership is still the same, so it applies to
//! the membership that its safety checks saw.

use crate::consensus::core::Core;
use crate::consensus::leader_routing::not_leader;
use crate::consensus::leader_routing::stopping;
use openraft::ChangeMembers;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::ChangeMembershipError;
use openraft::errors::ClientWriteError;
use openraft::errors::RaftError;
use openraft::raft::Precondition;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_raft_store::LogId;
use sdm_raft_store::MemberNode;
use sdm_raft_store::NodeId;
use sdm_raft_store::StoredMembership;
use sdm_raft_store::TypeConfig;
use std::collections::BTreeMap;
use std::collections::BTreeSet;

/// The Raft membership at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct CurrentMembership {
    /// The entry that set this membership.
    log_id: Option<LogId>,
    /// The voters. In a joint configuration, the new voters.
    pub voters: BTreeSet<NodeId>,
    /// Whether this is a joint configuration.
    pub joint: bool,
    pub nodes: BTreeMap<NodeId, MemberNode>,
}

impl From<&StoredMembership> for CurrentMembership {
    fn from(stored: &StoredMembership) -> Self {
        let membership = stored.membership();
        let configs = membership.get_joint_config();
        Self {
            log_id: *stored.log_id(),
            voters: configs.last().cloned().unwrap_or_default(),
            joint: configs.len() > 1,
            nodes: membership.nodes().map(|(id, node)| (*id, node.clone())).collect(),
        }
    }
}

impl CurrentMembership {
    /// As this member sees it now.
    pub fn now(core: &Core) -> Self {
        let metrics = core.raft().server_metrics();
        let metrics = metrics.borrow_watched();
        Self::from(metrics.membership_config.as_ref())
    }

    pub fn name(&self, id: NodeId) -> String {
        self.nodes.get(&id).map_or_else(|| format!("member {id}"), |node| node.name.clone())
    }

    pub fn names<'a>(&self, ids: impl IntoIterator<Item = &'a NodeId>) -> String {
        let names: Vec<String> = ids.into_iter().map(|id| self.name(*id)).collect();
        names.join(", ")
    }

    /// Applies a change if the membership is still this one. A removed voter does not remain as a learner.
    ///
    /// # Errors
    /// MEMBERSHIP_CHANGING if the membership has changed, or NOT_LEADER. Both are retryable.
    pub async fn change(&self, core: &Core, change: ChangeMembers<NodeId, MemberNode>) -> Result<(), Refusal> {
        let unchanged = Precondition::LastMembershipLogId { last_membership_log_id: self.log_id };
        let changed = core.raft().change_membership_if(change, false, [unchanged]).await;
        changed.map(|_| ()).map_err(|error| refusal_of(core, error))
    }

    /// Finishes an interrupted joint configuration. Returns true if there was one, which makes `self` outdated.
    pub async fn settle(&self, core: &Core) -> Result<bool, Refusal> {
        if self.joint {
            tracing::info!(voters = self.names(&self.voters), "finishing an interrupted membership change");
            self.change(core, ChangeMembers::AddVoterIds(BTreeSet::new())).await?;
        }
        Ok(self.joint)
    }
}

/// Converts an openraft write error to a refusal.
pub(crate) fn refusal_of(core: &Core, error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> Refusal {
    let changing = |error: String| {
        Refusal::new(Class::Unavailable, Reason::MembershipChanging, error)
            .hint("another membership change is in progress; this change will be retried")
    };
    match error {
        RaftError::Fatal(_) => stopping(core),
        RaftError::APIError(ClientWriteError::PreconditionFailed(error)) => changing(error.to_string()),
        RaftError::APIError(ClientWriteError::ChangeMembershipError(
            error @ (ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_)),
        )) => changing(error.to_string()),
        RaftError::APIError(ClientWriteError::ChangeMembershipError(error)) => {
            Refusal::new(Class::Internal, Reason::MembershipRefused, error.to_string())
        }
        RaftError::APIError(_) => not_leader(core),
    }
}
