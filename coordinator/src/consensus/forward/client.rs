//! The follower's end of the forwarding stream. Waiting commands are sent in one message, and replies arrive in any
//! order. If the stream breaks, the outcome of unanswered commands is unknown and their callers retry.

use crate::consensus::leader_routing::Attempt;
use crate::consensus::peers::PeerChannel;
use crate::consensus::peers::Peers;
use bytes::Bytes;
use sdm_proto::limits;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::status::from_status;
use sdm_proto::wire::internal::v1 as wire;
use sdm_proto::wire::internal::v1::forward_answer::Outcome;
use sdm_proto::wire::internal::v1::member_service_client::MemberServiceClient;
use sdm_raft_store::NodeId;
use std::collections::BTreeMap;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::PoisonError;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::OwnedSemaphorePermit;
use tokio::sync::Semaphore;
use tokio::sync::mpsc;
use tokio::sync::oneshot;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

/// The queue length. Further callers wait for a free slot.
const QUEUE_MAX: usize = 1024;

/// The most commands in flight on one stream. Further commands wait in the queue.
pub(crate) const IN_FLIGHT_MAX: usize = 4096;

/// The byte budget for queued and unanswered commands. Without it, 4096 large commands could use a gigabyte, here and
/// on the leader.
pub(crate) const STREAM_BYTES_MAX: usize = 16 << 20;
const _: () = assert!(STREAM_BYTES_MAX >= limits::COMMAND_BYTES_MAX);

/// The most commands and bytes in one batch, far below the message size limit.
const BATCH_MAX: usize = 256;
const BATCH_BYTES_MAX: usize = 1 << 20;
const _: () = assert!(BATCH_BYTES_MAX + limits::COMMAND_BYTES_MAX < limits::MESSAGE_BYTES_MAX);

/// Messages buffered for the connection. With two, one is always ready and later commands are batched.
const MESSAGES_MAX: usize = 2;

const OPEN_TIME: Duration = Duration::from_secs(2);

struct Waiting {
    command: Bytes,
    entropy: [u8; 16],
    answer: Answer,
}

/// The caller's reply channel, and the byte budget that its command holds until the reply.
struct Answer {
    sender: oneshot::Sender<Result<wire::ForwardResponse, Refusal>>,
    _room: OwnedSemaphorePermit,
}

/// A forwarding stream to one leader. Clones share it.
#[derive(Clone)]
pub(crate) struct ForwardStream {
    id: NodeId,
    address: String,
    queue: mpsc::Sender<Waiting>,
    room: Arc<Semaphore>,
    opened: Arc<AtomicBool>,
    /// Whether this stream or an earlier one to the same leader was ever open.
    reached: Arc<AtomicBool>,
}

impl ForwardStream {
    /// Completes when the stream has ended.
    pub async fn ended(&self) {
        self.queue.closed().await;
    }

    /// Whether the leader ever answered on this stream.
    pub fn was_open(&self) -> bool {
        self.opened.load(Ordering::Relaxed)
    }

    /// Whether this stream or an earlier one to the same leader was ever open. Any caller may have replaced a broken
    /// stream before the probe sees it.
    pub fn reached(&self) -> bool {
        self.reached.load(Ordering::Relaxed)
    }

    /// Sends a command and waits for its reply or the end of the stream.
    pub async fn forward(&self, command: Bytes, entropy: [u8; 16]) -> Attempt<wire::ForwardResponse> {
        match self.answer(command, entropy).await {
            Some(Ok(response)) => Attempt::Done(response),
            Some(Err(refusal)) => Attempt::of_refusal(refusal),
            None => {
                let message = format!("lost the connection to the leader, member {} at {}", self.id, self.address);
                Attempt::Again(Refusal::new(Class::Unavailable, Reason::LeaderLost, message))
            }
        }
    }

    /// Returns `None` if the stream has ended.
    async fn answer(&self, command: Bytes, entropy: [u8; 16]) -> Option<Result<wire::ForwardResponse, Refusal>> {
        // The budget is released when the stream ends, and the queue then refuses the command.
        let bytes = u32::try_from(command.len().min(STREAM_BYTES_MAX)).ok()?;
        let room = self.room.clone().acquire_many_owned(bytes).await.ok()?;
        let (sender, answered) = oneshot::channel();
        let answer = Answer { sender, _room: room };
        self.queue.send(Waiting { command, entropy, answer }).await.ok()?;
        answered.await.ok()
    }
}

/// Holds this member's current forwarding stream.
#[derive(Default)]
pub(crate) struct Forwarder {
    current: Mutex<Option<ForwardStream>>,
}

impl Forwarder {
    /// Returns the stream to this leader, and opens one if none is alive.
    pub fn stream_to(&self, peers: &Peers, id: NodeId, address: &str) -> Result<ForwardStream, Refusal> {
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        let same = |stream: &&ForwardStream| stream.id == id && stream.address == address;
        if let Some(stream) = current.as_ref().filter(same)
            && !stream.queue.is_closed()
        {
            return Ok(stream.clone());
        }
        let client = peers.member(id, address)?;
        let (queue, waiting) = mpsc::channel(QUEUE_MAX);
        let opened = Arc::<AtomicBool>::default();
        let reached = current.as_ref().filter(same).map(|stream| Arc::clone(&stream.reached)).unwrap_or_default();
        let stream = ForwardStream {
            id,
            address: address.to_owned(),
            queue,
            room: Arc::new(Semaphore::new(STREAM_BYTES_MAX)),
            opened: opened.clone(),
            reached: reached.clone(),
        };
        tokio::spawn(async move {
            let mut waiting = waiting;
            if let Err(status) = run(client, &mut waiting, [&opened, &reached]).await {
                tracing::debug!(member = id, reason = %from_status(&status).message, "the forwarding stream to the leader ended");
            }
            // Dropping the queue notifies the waiting callers.
            drop(waiting);
        });
        // The previous stream ends when its last user drops it.
        *current = Some(stream.clone());
        Ok(stream)
    }

    /// Drops the stream, because there is no remote leader.
    pub fn close(&self) {
        *self.current.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }
}

type Client = MemberServiceClient<PeerChannel>;

/// Runs a stream until it breaks or its last user drops it.
async fn run(mut client: Client, queue: &mut mpsc::Receiver<Waiting>, open: [&AtomicBool; 2]) -> Result<(), Status> {
    let (messages, outgoing) = mpsc::channel(MESSAGES_MAX);
    let opening = client.forward_stream(ReceiverStream::new(outgoing));
    let opened = tokio::time::timeout(OPEN_TIME, opening).await;
    let mut answers =
        opened.map_err(|_| Status::unavailable("timed out opening the forwarding stream to the leader"))??.into_inner();
    for open in open {
        open.store(true, Ordering::Relaxed);
    }
    let mut waiting = InFlight::default();
    let mut received = Vec::new();
    let mut unsent = VecDeque::new();
    loop {
        tokio::select! {
            message = answers.message() => match message? {
                Some(message) => waiting.answer(message)?,
                None => return Err(Status::unavailable("the leader closed the forwarding stream")),
            },
            count = queue.recv_many(&mut received, BATCH_MAX), if unsent.is_empty() && waiting.has_room() => {
                if count == 0 {
                    return Ok(());
                }
                unsent.extend(received.drain(..));
            }
            place = messages.reserve(), if !unsent.is_empty() => {
                let place = place.map_err(|_| Status::unavailable("the connection is closed"))?;
                place.send(waiting.batch(&mut unsent));
            }
        }
    }
}

/// The commands that await a reply, by sequence number.
#[derive(Default)]
struct InFlight {
    last: u64,
    answers: BTreeMap<u64, Answer>,
}

impl InFlight {
    fn has_room(&self) -> bool {
        self.answers.len() < IN_FLIGHT_MAX
    }

    /// Builds the next message from as many commands as fit.
    fn batch(&mut self, unsent: &mut VecDeque<Waiting>) -> wire::ForwardBatch {
        let mut items = Vec::with_capacity(unsent.len());
        let mut bytes = 0;
        while bytes < BATCH_BYTES_MAX {
            let Some(Waiting { command, entropy, answer }) = unsent.pop_front() else { break };
            bytes += command.len();
            self.last += 1;
            self.answers.insert(self.last, answer);
            let entropy = Bytes::copy_from_slice(&entropy);
            items.push(wire::ForwardItem { number: self.last, command, entropy });
        }
        wire::ForwardBatch { items }
    }

    fn answer(&mut self, message: wire::ForwardAnswers) -> Result<(), Status> {
        for answer in message.items {
            let outcome = match answer.outcome {
                Some(Outcome::Done(response)) => Ok(response),
                Some(Outcome::Refused(refusal)) => Err(Refusal::from(&refusal)),
                None => return Err(Status::internal("the leader sent a reply without an outcome")),
            };
            if let Some(waiting) = self.answers.remove(&answer.number) {
                // The caller may have timed out.
                _ = waiting.sender.send(outcome);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn waiting(bytes: usize) -> (Waiting, oneshot::Receiver<Result<wire::ForwardResponse, Refusal>>) {
        let (sender, answered) = oneshot::channel();
        let room = Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap();
        let answer = Answer { sender, _room: room };
        (Waiting { command: vec![7; bytes].into(), entropy: [1; 16], answer }, answered)
    }

    #[tokio::test]
    async fn commands_wait_for_capacity_and_fail_when_stream_ends() {
        let (queue, mut received) = mpsc::channel(QUEUE_MAX);
        let room = Arc::new(Semaphore::new(STREAM_BYTES_MAX));
        let (opened, reached) = (Arc::default(), Arc::default());
        let stream = ForwardStream { id: 1, address: "a:1".to_owned(), queue, room, opened, reached };
        let forward = |bytes: usize| {
            let stream = stream.clone();
            tokio::spawn(async move { stream.answer(vec![7; bytes].into(), [1; 16]).await })
        };
        let first = forward(STREAM_BYTES_MAX);
        let waiting = received.recv().await.unwrap();
        let second = forward(10);
        tokio::task::yield_now().await;
        assert!(received.try_recv().is_err(), "there was no room for it");
        let done = wire::ForwardResponse { index: 9, reply: Bytes::new() };
        let mut table = InFlight::default();
        table.batch(&mut VecDeque::from([waiting]));
        assert!(received.try_recv().is_err(), "the leader has not answered yet");
        let items = vec![wire::ForwardAnswer { number: 1, outcome: Some(Outcome::Done(done.clone())) }];
        table.answer(wire::ForwardAnswers { items }).unwrap();
        assert_eq!(first.await.unwrap(), Some(Ok(done)));
        let waiting = received.recv().await.unwrap();
        assert_eq!(waiting.command.len(), 10);
        let third = forward(STREAM_BYTES_MAX);
        tokio::task::yield_now().await;
        drop((received, waiting));
        assert_eq!((second.await.unwrap(), third.await.unwrap()), (None, None));
    }

    #[test]
    fn message_batches_waiting_commands_up_to_size_limit() {
        let mut table = InFlight::default();
        let (mut unsent, mut answered): (VecDeque<_>, Vec<_>) =
            [10, BATCH_BYTES_MAX, 20, 30].map(waiting).into_iter().unzip();
        assert_eq!(table.batch(&mut unsent).items.len(), 2);
        let rest = table.batch(&mut unsent);
        assert_eq!(rest.items.iter().map(|item| item.number).collect::<Vec<_>>(), [3, 4]);
        assert!(unsent.is_empty());
        let done = wire::ForwardResponse { index: 9, reply: Bytes::new() };
        let refused = Refusal::new(Class::Precondition, Reason::Locked, "held");
        let items = vec![
            wire::ForwardAnswer { number: 4, outcome: Some(Outcome::Done(done.clone())) },
            wire::ForwardAnswer { number: 1, outcome: Some(Outcome::Refused((&refused).into())) },
            // No caller waits for this reply.
            wire::ForwardAnswer { number: 77, outcome: Some(Outcome::Done(done.clone())) },
        ];
        table.answer(wire::ForwardAnswers { items }).unwrap();
        let [first, _second, _third, fourth] = &mut answered[..] else { panic!("four") };
        assert_eq!(fourth.try_recv().unwrap(), Ok(done));
        assert_eq!(first.try_recv().unwrap().unwrap_err().reason, "LOCKED");
        assert_eq!(table.answers.len(), 2);
        let empty = vec![wire::ForwardAnswer { number: 2, outcome: None }];
        assert!(table.answer(wire::ForwardAnswers { items: empty }).is_err());
    }
}
