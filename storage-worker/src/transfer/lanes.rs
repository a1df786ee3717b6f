//! Spreads a pull over several connections, which are its lanes. With Linux's default buffers, one TCP connection carries
//! about 3 MiB per round trip, whatever the window of HTTP/2. One connection also decrypts on only one core.
//!
//! The stream begins in lane 0, and both ends move to the next lane after each piece of data.

use std::collections::BTreeMap;
use std::sync::Arc;

use sdm_proto::wire::internal::v1::PullResponse;
use sdm_proto::wire::internal::v1::pull_response::Message;
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::pull_codec::PullStream;
use super::reader_stream::ReaderStream;
use sdm_host_io::order::SharedBuffers;

/// With a window of 4 MiB each, they fill 10 Gbit/s at 20 ms.
pub(super) const LANES: u32 = 8;

/// The response header of a source that uses the requested number of lanes.
pub(super) const LANES_HEADER: &str = "sdm-lanes";

type Item = Result<PullResponse, Status>;

/// The source's end of a lane, with the lane's number.
pub(super) type Lane = (u32, mpsc::Sender<Item>);

/// Returns the source's end of a new lane, and the messages of its response.
pub(super) fn lane(number: u32) -> (Lane, ReceiverStream<Item>) {
    let (sender, receiver) = mpsc::channel(1);
    ((number, sender), ReceiverStream::new(receiver))
}

fn has_data(response: &PullResponse) -> bool {
    matches!(&response.message, Some(Message::Piece(piece)) if !piece.data.is_empty())
}

/// Waits until there are `count` lanes, and deals the messages to them until either side ends.
pub(super) async fn deal(
    mut messages: ReaderStream<PullResponse>,
    first: Lane,
    count: u32,
    mut joining: mpsc::Receiver<Lane>,
) {
    let mut lanes = BTreeMap::from([first]);
    while lanes.len() < count as usize {
        let joined = tokio::select! {
            biased;
            joined = joining.recv() => joined,
            () = lanes[&0].closed() => None,
        };
        let Some((number, sender)) = joined.filter(|(number, _)| *number < count) else { return };
        lanes.insert(number, sender);
    }
    drop(joining);
    let mut current = 0;
    loop {
        let lane = &lanes[&current];
        let message = tokio::select! {
            biased;
            message = messages.next() => message,
            () = lane.closed() => None,
        };
        let Some(message) = message else { return };
        if message.as_ref().is_ok_and(has_data) {
            current = (current + 1) % count;
        }
        if lane.send(message).await.is_err() {
            return;
        }
    }
}

/// The target's end of all lanes.
pub(crate) struct PullLanes {
    lanes: Vec<PullStream>,
    current: usize,
}

impl PullLanes {
    pub(super) fn new(first: PullStream, others: Vec<PullStream>) -> Self {
        Self { lanes: std::iter::once(first).chain(others).collect(), current: 0 }
    }

    /// Places the data of pieces in these buffers while they have room.
    pub(crate) fn receive_into(&mut self, buffers: Option<Arc<SharedBuffers>>) {
        for lane in &mut self.lanes {
            lane.receive_into(buffers.clone());
        }
    }

    /// The next message, or `None` at the end of the stream. The future may be dropped and the call repeated.
    pub(super) async fn message(&mut self) -> Result<Option<PullResponse>, Status> {
        let message = self.lanes[self.current].message().await?;
        if message.as_ref().is_some_and(has_data) {
            self.current = (self.current + 1) % self.lanes.len();
        }
        Ok(message)
    }
}
