//! Pipelined replication to one peer: requests are sent before earlier ones are answered, and answers arrive in order.
//! The input is read only while the output is polled, so a session that openraft drops cannot consume requests of the
//! next one.

use super::convert;
use super::convert::Range;
use crate::consensus::peers::PeerChannel;
use crate::consensus::peers::unreachable;
use futures_util::Stream;
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use openraft::OptionalSend;
use openraft::errors::RPCError;
use openraft::raft::AppendEntriesRequest;
use openraft::raft::AppendResult;
use sdm_proto::wire::internal::v1 as wire;
use sdm_proto::wire::internal::v1::raft_service_client::RaftServiceClient;
use sdm_raft_store::LogId;
use sdm_raft_store::TypeConfig;
use std::collections::VecDeque;
use std::pin::Pin;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

/// Requests in flight to one peer: enough to keep its disk busy, few enough (16 MiB) to keep this
/// member small.
const IN_FLIGHT_MAX: usize = 16;

/// How long the oldest request may stay unanswered, and how long opening a session may take. A lost
/// answer would wedge the session for good; an fsync on a busy disk may take a second.
const ANSWER_TIME: Duration = Duration::from_secs(4);

/// How long a commit index that is not urgent waits for entries.
const COMMIT_DELAY: Duration = Duration::from_millis(2);

/// Sees every request, and returns whether the peer needs its commit index at once.
pub(crate) type IsUrgent = Box<dyn FnMut(&AppendEntriesRequest<TypeConfig>) -> bool + Send>;

type Answer = Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>;

/// A commit notification that waits for entries to be sent with.
struct HeldCommit {
    news: wire::AppendRequest,
    is_urgent: bool,
    /// Completes when the notification must be sent by itself.
    due: Pin<Box<dyn Future<Output = ()> + Send>>,
}

/// A request that is not answered yet.
struct SentRequest {
    range: Range,
    sent: Instant,
}

struct Session<S> {
    client: RaftServiceClient<PeerChannel>,
    peer: String,
    input: S,
    is_urgent: IsUrgent,
    /// Whether the input may have more.
    more: bool,
    /// None before the first request is there, and after the input ended.
    requests: Option<mpsc::Sender<wire::AppendRequest>>,
    /// None before the first request is there.
    responses: Option<Streaming<wire::AppendResponse>>,
    in_flight: VecDeque<SentRequest>,
    /// The last log id that the peer acknowledged.
    matching: Option<LogId>,
    /// Whether the peer has answered on this stream. Until then an empty request is a probe, which needs an answer.
    has_answered: bool,
    held: Option<HeldCommit>,
    deadline: Instant,
    over: bool,
}

/// Returns the responses of a session for this input, each with the time at which its request was sent.
///
/// The session connects only when there is something to send. openraft applies its backoff when the input is polled, so
/// connecting first would retry a dead peer in a tight loop.
pub(crate) fn session<'s, S>(
    client: RaftServiceClient<PeerChannel>,
    peer: String,
    input: S,
    is_urgent: IsUrgent,
) -> BoxStream<'s, (Option<Instant>, Answer)>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
{
    let session = Session {
        client,
        peer,
        input,
        is_urgent,
        more: true,
        requests: None,
        responses: None,
        in_flight: VecDeque::new(),
        matching: None,
        has_answered: false,
        held: None,
        deadline: Instant::now(),
        over: false,
    };
    let output = futures_util::stream::unfold(session, |mut session| async move {
        let answer = session.next().await?;
        Some((answer, session))
    });
    Box::pin(output)
}

impl<S> Session<S>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
{
    async fn next(&mut self) -> Option<(Option<Instant>, Answer)> {
        while !self.over && (self.more || !self.in_flight.is_empty()) {
            let Some(responses) = &mut self.responses else {
                let first = self.input.next().await?;
                if let Err(reason) = self.open().await.and_then(|()| self.on_request(Some(first))) {
                    return Some((None, self.fail(reason)));
                }
                continue;
            };
            tokio::select! {
                biased;
                response = responses.message() => {
                    let sent = self.in_flight.front().map(|sent_request| sent_request.sent);
                    return Some((sent, self.on_response(response)));
                }
                request = next_request(&mut self.input, self.requests.as_ref()),
                    if self.more && self.in_flight.len() < IN_FLIGHT_MAX =>
                {
                    if let Err(reason) = self.on_request(request) {
                        return Some((None, self.fail(reason)));
                    }
                }
                () = due(self.held.as_mut()), if self.held.is_some() => {
                    if let Some(HeldCommit { news, .. }) = self.held.take()
                        && let Err(reason) = self.send(news)
                    {
                        return Some((None, self.fail(reason)));
                    }
                }
                () = tokio::time::sleep_until(self.deadline), if !self.in_flight.is_empty() => {
                    let reason = format!("no answer to entries within {ANSWER_TIME:?}");
                    return Some((None, self.fail(reason)));
                }
            }
        }
        None
    }

    async fn open(&mut self) -> Result<(), String> {
        let (requests, receiver) = mpsc::channel(IN_FLIGHT_MAX);
        let opening = self.client.stream_append(ReceiverStream::new(receiver));
        match tokio::time::timeout(ANSWER_TIME, opening).await {
            Ok(Ok(response)) => self.responses = Some(response.into_inner()),
            Ok(Err(status)) => return Err(status.message().to_owned()),
            Err(_) => return Err(format!("no stream was opened within {ANSWER_TIME:?}")),
        }
        self.requests = Some(requests);
        Ok(())
    }

    fn on_request(&mut self, request: Option<AppendEntriesRequest<TypeConfig>>) -> Result<(), String> {
        let Some(request) = request else {
            // A held commit index is sent with the next session or a heartbeat.
            self.held = None;
            self.more = false;
            self.requests = None;
            return Ok(());
        };
        let sent_request = SentRequest { range: convert::range(&request), sent: Instant::now() };
        let mut message = convert::append(&request).map_err(|error| error.to_string())?;
        // Commit notifications are half of the traffic under light load. They need no response, because the peer
        // acknowledges the entries themselves.
        message.news = self.has_answered && request.entries.is_empty();
        let is_urgent = (self.is_urgent)(&request);
        if message.news {
            let due: Pin<Box<dyn Future<Output = ()> + Send>> = match &mut self.held {
                Some(held) if held.is_urgent || !is_urgent => {
                    held.news = message;
                    return Ok(());
                }
                // Yield first, so that waiters run and new entries can carry the commit index.
                _ if is_urgent => Box::pin(tokio::task::yield_now()),
                _ => Box::pin(tokio::time::sleep(COMMIT_DELAY)),
            };
            self.held = Some(HeldCommit { news: message, is_urgent, due });
            return Ok(());
        }
        self.held = None;
        if self.in_flight.is_empty() {
            self.deadline = Instant::now() + ANSWER_TIME;
        }
        self.in_flight.push_back(sent_request);
        self.send(message)
    }

    fn send(&mut self, message: wire::AppendRequest) -> Result<(), String> {
        // The channel has room, because a request is taken only then.
        match &self.requests {
            Some(requests) if requests.try_send(message).is_ok() => Ok(()),
            _ => Err("the connection is closed".to_owned()),
        }
    }

    fn on_response(&mut self, response: Result<Option<wire::AppendResponse>, tonic::Status>) -> Answer {
        let response = match response {
            Ok(Some(response)) => response,
            Ok(None) => return self.fail("the stream ended early".to_owned()),
            Err(status) => return self.fail(status.message().to_owned()),
        };
        self.has_answered = true;
        self.deadline = Instant::now() + ANSWER_TIME;
        // A commit notification is answered only if refused. The peer then also lacks all later entries.
        let sent_range = self.in_flight.pop_front().map(|request| request.range);
        match convert::read_append_response(sent_range.unwrap_or((self.matching, None)), &response) {
            Ok(Ok(_)) if sent_range.is_none() => self.fail("received an answer without a request".to_owned()),
            Ok(result) => {
                self.matching = result.as_ref().ok().copied().flatten().max(self.matching);
                // Both ends stop reading after a refusal.
                self.over = result.is_err();
                Ok(result)
            }
            Err(error) => self.fail(error.to_string()),
        }
    }

    fn fail(&mut self, reason: String) -> Answer {
        self.over = true;
        Err(RPCError::Unreachable(unreachable(format!("{}: {reason}", self.peer))))
    }
}

/// Waits until the held commit notification must be sent.
async fn due(held: Option<&mut HeldCommit>) {
    match held {
        Some(held) => held.due.as_mut().await,
        None => std::future::pending().await,
    }
}

/// Takes the next request once there is room.
async fn next_request<S: Stream + Unpin>(
    input: &mut S,
    requests: Option<&mpsc::Sender<wire::AppendRequest>>,
) -> Option<S::Item> {
    if let Some(requests) = requests {
        // This is the only sender, so the slot stays free. A closed connection is detected on use.
        _ = requests.reserve().await;
    }
    input.next().await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consensus::peers::Peers;
    use crate::consensus::peers::Purpose;
    use futures_util::future::BoxFuture;
    use sdm_proto::auth::ClusterSecret;
    use sdm_proto::auth::OwnIdentity;
    use sdm_proto::net::Connection;
    use sdm_proto::net::Incoming;
    use sdm_proto::net::Transport;
    use sdm_raft_store::LeaderId;
    use sdm_raft_store::Vote;
    use std::io;
    use std::sync::Arc;
    use std::sync::atomic::AtomicUsize;
    use std::sync::atomic::Ordering;

    /// A transport without peers that counts connection attempts.
    #[derive(Debug, Default)]
    struct Nowhere(AtomicUsize);

    impl Transport for Nowhere {
        fn connect(&self, _address: String) -> BoxFuture<'static, io::Result<Connection>> {
            self.0.fetch_add(1, Ordering::SeqCst);
            Box::pin(async { Err(io::ErrorKind::ConnectionRefused.into()) })
        }

        fn listen(&self, _address: String) -> BoxFuture<'static, io::Result<(String, Incoming)>> {
            Box::pin(async { Err(io::ErrorKind::Unsupported.into()) })
        }
    }

    fn heartbeat() -> AppendEntriesRequest<TypeConfig> {
        AppendEntriesRequest {
            vote: Vote { leader_id: LeaderId { term: 1, node_id: 1 }, committed: true },
            prev_log_id: None,
            entries: Vec::new(),
            leader_commit: None,
        }
    }

    fn session_to_nowhere(
        input: impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    ) -> (Arc<Nowhere>, BoxStream<'static, Answer>) {
        let nowhere = Arc::new(Nowhere::default());
        let peers = Peers::new(nowhere.clone(), ClusterSecret::default(), OwnIdentity::default());
        let client = peers.raft(2, "nowhere:1", Purpose::Replication).unwrap();
        (nowhere, session(client, "member 2".to_owned(), input, Box::new(|_| true)).map(|(_, answer)| answer).boxed())
    }

    #[tokio::test]
    async fn connects_only_when_there_is_something_to_send() {
        let (nowhere, mut output) = session_to_nowhere(futures_util::stream::pending());
        assert!(futures_util::poll!(output.next()).is_pending());
        tokio::task::yield_now().await;
        assert_eq!(nowhere.0.load(Ordering::SeqCst), 0);
    }

    #[tokio::test]
    async fn dead_peer_yields_one_error_and_ends_stream() {
        let (nowhere, output) = session_to_nowhere(futures_util::stream::iter([heartbeat()]));
        let answers: Vec<Answer> = output.collect().await;
        assert!(matches!(answers.as_slice(), [Err(RPCError::Unreachable(_))]), "{answers:?}");
        assert_eq!(nowhere.0.load(Ordering::SeqCst), 1);
    }
}
