//! Proposes a command: the leader timestamps and appends it, and the caller gets the reply of `apply`.
//!
//! A command is retried when the outcome of an earlier try is unknown, such as after a broken stream or a leader
//! change. That is safe because every command is idempotent in the state: transactions by id, sessions by nonce and
//! epoch, session requests by sequence number, attempts and garbage by token, and members by incarnation. The others
//! set a value instead of adding to one. An abort or a retry request is refused the second time, which its service
//! handles. All tries carry the same entropy.

use crate::consensus::core::Core;
use crate::consensus::core::Proposed;
use crate::consensus::divergence;
use crate::consensus::leader_routing::Attempt;
use crate::consensus::leader_routing::Leader;
use crate::consensus::leader_routing::at_leader;
use crate::consensus::leader_routing::not_leader;
use crate::consensus::leader_routing::stopping;
use bytes::Bytes;
use openraft::errors::ClientWriteError;
use openraft::impls::ProgressResponder;
use sdm_proto::failpoint;
use sdm_proto::limits;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::runtime::unix_ms;
use sdm_proto::wire::internal::v1::ForwardRequest;
use sdm_proto::wire::internal::v1::ForwardResponse;
use sdm_raft_store::EncodedEntry;
use sdm_raft_store::LeaderId;
use sdm_raft_store::MemberNode;
use sdm_raft_store::NodeId;
use sdm_state::Command;
use sdm_state::Entry;
use sdm_state::Reply;
use sdm_state::encoding::envelope;
use std::sync::OnceLock;
use std::time::Duration;
use tokio::time::Instant;

/// How long a planted bug waits for a majority.
const EARLY: Duration = Duration::from_millis(200);

/// A write at this member that did not succeed.
#[derive(Debug)]
pub(crate) enum WriteError {
    /// The entry was not appended anywhere.
    NotAppended(Refusal),
    /// The entry was not appended, and a retry would not help.
    Refused(Refusal),
    /// It may be in the log, now or later.
    Unknown(Refusal),
}

impl From<WriteError> for Refusal {
    fn from(error: WriteError) -> Self {
        match error {
            WriteError::NotAppended(refusal) | WriteError::Refused(refusal) | WriteError::Unknown(refusal) => refusal,
        }
    }
}

/// See `Core::propose`.
pub(crate) async fn propose(core: &Core, command: Command, deadline: Instant) -> Result<Proposed, Refusal> {
    let proposed = propose_answer(core, command, deadline).await?;
    // Wait for the local apply, so that the caller can read its own write.
    applied_here(core, proposed.index, deadline).await?;
    Ok(proposed)
}

/// See `Core::applied_here`.
pub(crate) async fn applied_here(core: &Core, index: u64, deadline: Instant) -> Result<(), Refusal> {
    let applied = tokio::time::timeout_at(deadline, core.inner.view.wait_applied(index)).await;
    applied.map(|_| ()).map_err(|_| behind(core, index))
}

/// See `Core::propose_answer`.
pub(crate) fn propose_answer(
    core: &Core,
    command: Command,
    deadline: Instant,
) -> impl Future<Output = Result<Proposed, Refusal>> + Send {
    // Box the command first, because each enclosing future would otherwise hold a copy of it.
    propose_boxed(core, Box::new(command), deadline)
}

async fn propose_boxed(core: &Core, command: Box<Command>, deadline: Instant) -> Result<Proposed, Refusal> {
    let entropy: [u8; 16] = rand::random();
    // The command is encoded separately only if it is forwarded.
    let bytes = OnceLock::new();
    at_leader(core, deadline, |leader| {
        let command = &command;
        let bytes = &bytes;
        async move {
            match leader {
                Leader::Here(own) => match write_here(core, own, command.clone(), entropy).await {
                    Ok(proposed) => Attempt::Done(proposed),
                    Err(WriteError::Refused(refusal)) => Attempt::Refused(refusal),
                    Err(error) => Attempt::Again(error.into()),
                },
                Leader::There(id, node) => {
                    let bytes = bytes.get_or_init(|| Bytes::from(envelope::encode_command(command)));
                    if let Err(refusal) = refuse_large(bytes.len()) {
                        return Attempt::Refused(refusal);
                    }
                    let attempt = forward(core, id, &node, bytes.clone(), entropy).await;
                    decode_reply(attempt, &node)
                }
            }
        }
    })
    .await
}

/// Refuses a command that exceeds the size limit.
fn refuse_large(bytes: usize) -> Result<(), Refusal> {
    if bytes <= limits::COMMAND_BYTES_MAX {
        return Ok(());
    }
    let message = format!("the request is {bytes} bytes long, but the limit is {}", limits::COMMAND_BYTES_MAX);
    Err(Refusal::new(Class::Exhausted, Reason::CommandTooLarge, message)
        .hint("split the request, or shorten its text fields"))
}

fn behind(core: &Core, index: u64) -> Refusal {
    let at = core.view().applied_index().unwrap_or_default();
    let message = format!(
        "the request was committed as entry {index}, but member {} has only applied entries up to {at}",
        core.member_name()
    );
    Refusal::new(Class::Timeout, Reason::MemberBehind, message)
        .hint("to get the result, repeat the request with the same request id, here or at another endpoint")
}

/// Writes one entry as the leader of exactly this leadership.
pub(crate) async fn write_here(
    core: &Core,
    leader: LeaderId,
    command: Box<Command>,
    entropy: [u8; 16],
) -> Result<Proposed, WriteError> {
    let inner = &core.inner;
    // Nothing is proposed before this leadership's own first entry is applied.
    inner.stopwatch.started(leader).await;
    divergence::check(core, &command).await?;
    let view = core.view();
    // An entry of a newer level must not be appended, because some member could not read it.
    if let Err(refusal) = view.state.check_feature_level(&command) {
        return Ok(Proposed { index: view.applied_index().unwrap_or_default(), reply: Reply::Refused(refusal) });
    }
    let meta = &view.state.meta;
    let stamp_ms = if divergence::agrees(&view) {
        inner.stopwatch.stamp(leader, meta.clock_ms, meta.settings.clock_step_max_ms)
    } else {
        // These entries may resolve the divergence. They must not make anything due.
        inner.stopwatch.paused_stamp(leader, meta.clock_ms)
    };
    let Some(stamp_ms) = stamp_ms else {
        return Err(WriteError::NotAppended(not_leader(core)));
    };
    let (responder, outcome) = ProgressResponder::complete_only();
    let entry = EncodedEntry::new(Entry { stamp_ms, unix_ms: unix_ms(), entropy, command: *command });
    // The limit applies to the command, which is shorter than its entry.
    if entry.bytes().len() > limits::COMMAND_BYTES_MAX {
        refuse_large(envelope::encode_command(&entry.command).len()).map_err(WriteError::Refused)?;
    }
    let early = failpoint::skips("plant.acknowledge-early").then(|| entry.clone());
    let proposal = inner.proposals.begin();
    if inner.raft.write(entry).with_leader(leader).responder(responder).await.is_err() {
        return Err(WriteError::NotAppended(stopping(core)));
    }
    let outcome = match early {
        None => outcome.await,
        // A bug that tests plant: acknowledge an entry that only the leader has.
        Some(early) => match tokio::time::timeout(EARLY, outcome).await {
            Ok(outcome) => outcome,
            Err(_) => {
                let index = view.applied_index().unwrap_or_default();
                return Ok(Proposed { index, reply: view.state.clone().apply(index + 1, &early) });
            }
        },
    };
    match outcome {
        Ok(Ok(written)) => {
            proposal.committed();
            Ok(Proposed { index: written.log_id.index, reply: written.data })
        }
        Ok(Err(ClientWriteError::LogEntryDiscarded(_))) => {
            let message = format!("member {} lost leadership during the request", core.member_name());
            Err(WriteError::Unknown(Refusal::new(Class::Unavailable, Reason::OutcomeUnknown, message)))
        }
        Ok(Err(error)) => {
            tracing::debug!(%error, "failed to append an entry");
            Err(WriteError::NotAppended(not_leader(core)))
        }
        Err(_) => Err(WriteError::Unknown(stopping(core))),
    }
}

/// Sends a command to the leader over the forwarding stream.
async fn forward(
    core: &Core,
    id: NodeId,
    node: &MemberNode,
    command: Bytes,
    entropy: [u8; 16],
) -> Attempt<ForwardResponse> {
    match core.inner.forwarder.stream_to(&core.inner.peers, id, &node.address) {
        Ok(stream) => stream.forward(command, entropy).await,
        Err(refusal) => Attempt::Again(refusal),
    }
}

/// The leader's answer with its reply decoded.
fn decode_reply(attempt: Attempt<ForwardResponse>, node: &MemberNode) -> Attempt<Proposed> {
    let answer = match attempt {
        Attempt::Done(answer) => answer,
        Attempt::Refused(refusal) => return Attempt::Refused(refusal),
        Attempt::Again(refusal) => return Attempt::Again(refusal),
    };
    match envelope::decode_reply(&answer.reply) {
        Ok(reply) => Attempt::Done(Proposed { index: answer.index, reply }),
        Err(error) => Attempt::Refused(
            Refusal::new(
                Class::Unsupported,
                Reason::ReplyUnreadable,
                format!("cannot decode the reply of {} for entry {}: {error}", node.name, answer.index),
            )
            .hint("this member runs an older sdm than the leader: upgrade it, or use another endpoint"),
        ),
    }
}

/// The leader's side of `forward`: one try within this leadership, never forwarded again.
pub(crate) async fn propose_forwarded(
    core: &Core,
    own: LeaderId,
    command: &[u8],
    entropy: &[u8],
) -> Result<Proposed, Refusal> {
    let invalid = |message: String| Refusal::new(Class::Invalid, Reason::BadForward, message);
    if command.len() > limits::COMMAND_BYTES_MAX {
        return Err(invalid(format!("a forwarded command of {} bytes is too large", command.len())));
    }
    let command = envelope::decode_command(command).map_err(|error| {
        if error.is_newer() {
            Refusal::new(
                Class::Unsupported,
                Reason::NewerVersion,
                format!("the leader cannot decode the command: {error}"),
            )
            .hint("upgrade all members")
        } else {
            invalid(error.to_string())
        }
    })?;
    let entropy: [u8; 16] = entropy.try_into().map_err(|_| invalid("the entropy must be 16 bytes long".to_owned()))?;
    Ok(write_here(core, own, Box::new(command), entropy).await?)
}

/// Like `propose_forwarded`, for a unary call.
pub(crate) async fn propose_called(core: &Core, request: &ForwardRequest) -> Result<Proposed, Refusal> {
    let Some(own) = core.inner.leadership.borrow().own else { return Err(not_leader(core)) };
    let mut leadership = core.inner.leadership.clone();
    tokio::select! {
        written = propose_forwarded(core, own, &request.command, &request.entropy) => written,
        _ = leadership.wait_for(|now| now.own != Some(own)) => Err(not_leader(core)),
    }
}
