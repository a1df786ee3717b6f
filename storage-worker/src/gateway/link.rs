//! One gRPC stream to one member. It carries messages and does not interpret them.

use futures_util::future::BoxFuture;
use sdm_proto::auth::CallCredentials;
use sdm_proto::limits;
use sdm_proto::net;
use sdm_proto::net::Transport;
use sdm_proto::wire::internal::v1::GatewayMessage;
use sdm_proto::wire::internal::v1::WorkerMessage;
use sdm_proto::wire::internal::v1::worker_gateway_service_client::WorkerGatewayServiceClient;
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::Streaming;

/// The capacity of the send queue: one report per assignment, plus room for pings.
const TO_MEMBER_MAX: usize = 2 * limits::ASSIGNMENTS_MAX;

pub(super) enum LinkEvent {
    Message(Box<GatewayMessage>),
    /// The connection could not be made, was refused, or broke.
    Broken(Status),
}

enum State {
    Opening(BoxFuture<'static, Result<Streaming<GatewayMessage>, Status>>),
    Open(Box<Streaming<GatewayMessage>>),
}

pub(super) struct Link {
    state: State,
    to_member: mpsc::Sender<WorkerMessage>,
    pub(super) endpoint: String,
    pub(super) hello_ms: u64,
    /// The time of the last welcome or pong; initially the time of the hello.
    pub(super) heard_ms: u64,
    /// Whether the member answered the hello.
    pub(super) welcomed: bool,
    /// Whether the member reads encoded reports.
    pub(super) encoded_orders: bool,
    /// When the next ping goes out.
    pub(super) ping_at_ms: u64,
}

impl Link {
    /// Begins to connect; the hello is the first message.
    pub(super) fn open(
        transport: &Arc<dyn Transport>,
        credentials: CallCredentials,
        endpoint: String,
        hello: WorkerMessage,
        now_ms: u64,
    ) -> Self {
        let (to_member, outgoing) = mpsc::channel(TO_MEMBER_MAX);
        // An empty channel has room for one.
        let _ = to_member.try_send(hello);
        let channel = net::channel(transport, &endpoint);
        let opening = async move {
            let channel = channel.map_err(|error| Status::unavailable(error.to_string()))?;
            let mut client = WorkerGatewayServiceClient::with_interceptor(channel, credentials)
                .max_decoding_message_size(limits::ASSIGNMENTS_BYTES_MAX)
                .max_encoding_message_size(limits::MESSAGE_BYTES_MAX);
            let response = client.open_session(ReceiverStream::new(outgoing)).await?;
            Ok(response.into_inner())
        };
        Self {
            state: State::Opening(Box::pin(opening)),
            to_member,
            endpoint,
            hello_ms: now_ms,
            heard_ms: now_ms,
            welcomed: false,
            encoded_orders: false,
            ping_at_ms: now_ms,
        }
    }

    /// The next event. Dropping the future loses nothing.
    pub(super) async fn next(&mut self) -> LinkEvent {
        loop {
            match &mut self.state {
                State::Opening(opening) => match opening.await {
                    Ok(stream) => self.state = State::Open(Box::new(stream)),
                    Err(status) => return LinkEvent::Broken(status),
                },
                State::Open(stream) => {
                    return match stream.message().await {
                        Ok(Some(message)) => LinkEvent::Message(Box::new(message)),
                        Ok(None) => LinkEvent::Broken(Status::unavailable("the member closed the connection")),
                        Err(status) => LinkEvent::Broken(status),
                    };
                }
            }
        }
    }

    /// Flushes and closes the stream, and waits until the member has closed it too.
    pub(super) async fn close(mut self) {
        // The stream to the member ends when its last sender is gone.
        self.to_member = mpsc::channel(1).0;
        while let LinkEvent::Message(_) = self.next().await {}
    }

    /// Returns false if the queue is full or closed.
    pub(super) fn send(&self, message: WorkerMessage) -> bool {
        self.to_member.try_send(message).is_ok()
    }

    /// The free capacity of the queue, minus a reserve for pings.
    pub(super) fn room(&self) -> usize {
        self.to_member.capacity().saturating_sub(limits::ASSIGNMENTS_MAX / 4)
    }
}
