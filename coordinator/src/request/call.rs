//! Linearizable reads and proposals under one deadline. A request that waits for a worker between them takes a new one.

use crate::consensus::core::Core;
use crate::consensus::core::Proposed;
use crate::read_scope;
use crate::request::stale;
use sdm_proto::limits;
use sdm_proto::refusal::Refusal;
use sdm_raft_store::StateView;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::command::SessionRef;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Shorter than a client's shortest timeout, so that the client gets a refusal with a cause instead of a bare timeout.
const ANSWER_WITHIN: Duration = limits::LEADER_WAIT;

pub(crate) struct Call<'a> {
    core: &'a Core,
    deadline: Instant,
}

pub(crate) struct Answered {
    /// The reply of `apply`. Never a refusal.
    pub reply: Reply,
    /// Log index of the entry that was answered.
    pub index: u64,
    /// A view that holds the entry.
    pub view: Arc<StateView>,
}

impl<'a> Call<'a> {
    pub(crate) fn begin(core: &'a Core) -> Self {
        Self { core, deadline: Instant::now() + ANSWER_WITHIN }
    }

    /// Returns a linearizable view of the state, unless this is a read-only call that asked for a stale read.
    pub(crate) async fn read(&self) -> Result<Arc<StateView>, Refusal> {
        if read_scope::is_stale() {
            return Ok(stale::own_view(self.core));
        }
        self.core.read(self.deadline).await.map_err(stale::with_hint)
    }

    pub(crate) async fn propose(&self, command: Command) -> Result<Answered, Refusal> {
        let Proposed { index, reply } = self.core.propose(command, self.deadline).await?;
        match reply {
            Reply::Refused(refusal) => Err(refusal),
            reply => Ok(Answered { reply, index, view: self.core.view() }),
        }
    }

    /// Proposes a command without waiting until this member has applied it.
    pub(crate) fn propose_answer(
        &self,
        command: Command,
    ) -> impl Future<Output = Result<Proposed, Refusal>> + Send + use<'a> {
        let proposing = Box::pin(self.core.propose_answer(command, self.deadline));
        async move {
            let proposed = proposing.await?;
            match proposed.reply {
                Reply::Refused(refusal) => Err(refusal),
                _ => Ok(proposed),
            }
        }
    }

    /// Waits until this member's view holds an entry.
    pub(crate) async fn applied_here(&self, index: u64) -> Result<(), Refusal> {
        self.core.applied_here(index, self.deadline).await
    }

    /// Renews a session on the leader, and returns whether it was renewed.
    pub(crate) async fn keep_alive(&self, session: SessionRef) -> Result<bool, Refusal> {
        Ok(self.keep_all_alive(vec![session]).await?.contains(&session))
    }

    /// Renews sessions on the leader, and returns the renewed ones.
    pub(crate) async fn keep_all_alive(&self, sessions: Vec<SessionRef>) -> Result<Vec<SessionRef>, Refusal> {
        self.core.keep_alive(sessions, self.deadline).await
    }
}
