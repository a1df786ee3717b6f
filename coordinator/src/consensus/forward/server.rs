//! The leader's end of the forwarding streams. Each command is proposed separately, and replies that are ready at the
//! same time are sent in one message.

use super::client::IN_FLIGHT_MAX;
use super::client::STREAM_BYTES_MAX;
use crate::consensus::core::Core;
use crate::consensus::leader_routing::not_leader;
use crate::consensus::propose::propose_forwarded;
use futures_util::FutureExt;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use sdm_proto::refusal::Refusal;
use sdm_proto::status::to_status;
use sdm_proto::wire::internal::v1 as wire;
use sdm_proto::wire::internal::v1::forward_answer::Outcome;
use sdm_raft_store::LeaderId;
use sdm_state::encoding::envelope;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::Streaming;

/// Messages buffered for the connection. Further replies wait and are batched.
const MESSAGES_MAX: usize = 2;

/// The most replies and bytes in one message. One reply is far below a megabyte.
const BATCH_MAX: usize = 256;
const BATCH_BYTES_MAX: usize = 1 << 20;

pub(crate) type Answers = ReceiverStream<Result<wire::ForwardAnswers, Status>>;

/// Serves a forwarding stream while this member is the leader.
pub(crate) fn serve(core: &Core, input: Streaming<wire::ForwardBatch>) -> Result<Answers, Refusal> {
    let Some(own) = core.inner.leadership.borrow().own else { return Err(not_leader(core)) };
    let (output, answers) = mpsc::channel(MESSAGES_MAX);
    let core = core.clone();
    tokio::spawn(async move {
        let ended = tokio::select! {
            ended = work(&core, own, input, &output) => ended,
            () = core.closing().cancelled() => Some(crate::consensus::leader_routing::stopping(&core)),
            // The follower disconnected.
            () = output.closed() => None,
        };
        if let Some(refusal) = ended {
            // The follower may have disconnected.
            _ = output.send(Err(to_status(&refusal))).await;
        }
    });
    Ok(ReceiverStream::new(answers))
}

/// Returns `None` when the follower closes the stream.
async fn work(
    core: &Core,
    own: LeaderId,
    mut input: Streaming<wire::ForwardBatch>,
    output: &mpsc::Sender<Result<wire::ForwardAnswers, Status>>,
) -> Option<Refusal> {
    let mut leadership = core.inner.leadership.clone();
    let over = async move {
        // An error means that Raft has stopped, which also ends the leadership.
        _ = leadership.wait_for(|now| now.own != Some(own)).await;
    };
    let mut over = std::pin::pin!(over);
    let mut writing = FuturesUnordered::new();
    // The size of the commands in flight. The follower should observe the same limit.
    let mut bytes = 0;
    loop {
        tokio::select! {
            biased;
            () = &mut over => return Some(not_leader(core)),
            Some(first) = writing.next(), if !writing.is_empty() => {
                let place = output.reserve().await.ok()?;
                let (answers, done) = batch_answers(first, &mut writing);
                bytes -= done;
                place.send(Ok(answers));
            }
            message = input.message(), if writing.len() < IN_FLIGHT_MAX && bytes < STREAM_BYTES_MAX => {
                let Ok(Some(batch)) = message else { return None };
                bytes += batch.items.iter().map(|item| item.command.len()).sum::<usize>();
                writing.extend(batch.items.into_iter().map(|item| write(core, own, item)));
            }
        }
    }
}

/// A reply and the size of its command.
type Written = (wire::ForwardAnswer, usize);

/// Batches a reply with all others that are ready. Also returns the size of their commands.
fn batch_answers<F: Future<Output = Written>>(
    (first, mut done): Written,
    writing: &mut FuturesUnordered<F>,
) -> (wire::ForwardAnswers, usize) {
    let bytes_of = |answer: &wire::ForwardAnswer| match &answer.outcome {
        Some(Outcome::Done(response)) => response.reply.len(),
        _ => 0,
    };
    let mut bytes = bytes_of(&first);
    let mut items = vec![first];
    while items.len() < BATCH_MAX && bytes < BATCH_BYTES_MAX {
        let Some(Some((answer, length))) = writing.next().now_or_never() else { break };
        bytes += bytes_of(&answer);
        done += length;
        items.push(answer);
    }
    (wire::ForwardAnswers { items }, done)
}

async fn write(core: &Core, own: LeaderId, item: wire::ForwardItem) -> Written {
    let outcome = match propose_forwarded(core, own, &item.command, &item.entropy).await {
        Ok(proposed) => {
            let reply = envelope::encode_reply(&proposed.reply).into();
            Outcome::Done(wire::ForwardResponse { index: proposed.index, reply })
        }
        Err(refusal) => Outcome::Refused((&refusal).into()),
    };
    (wire::ForwardAnswer { number: item.number, outcome: Some(outcome) }, item.command.len())
}
