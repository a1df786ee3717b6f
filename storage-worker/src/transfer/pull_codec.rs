//! gRPC's framing of a pull's responses. tonic would copy each piece into its own buffer on both workers. Here the source
//! sends a piece from its shared buffer, and the target copies it once, from HTTP/2's frames into its shared buffer.
//!
//! The bytes on the wire are those that tonic writes. tonic still handles the request and the headers, and the body
//! passes it as an extension of the response.

use bytes::Buf;
use bytes::BufMut;
use bytes::Bytes;
use bytes::BytesMut;
use http::Extensions;
use http::HeaderMap;
use http_body::Body as _;
use http_body::Frame;
use prost::Message as _;
use prost::encoding::WireType;
use prost::encoding::encode_key;
use prost::encoding::encode_varint;
use sdm_host_io::order::SharedBuffers;
use sdm_proto::limits;
use sdm_proto::wire::internal::v1::PullResponse;
use sdm_proto::wire::internal::v1::pull_response::Message;
use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::PoisonError;
use std::task::Context;
use std::task::Poll;
use std::task::ready;
use tokio_stream::Stream;
use tonic::Code;
use tonic::Status;
use tonic::body::Body;

/// A message's compression flag and length.
const PREFIX_BYTES: usize = 5;

/// The numbers of `PullResponse.piece` and `Piece.data`.
const PIECE_FIELD: u32 = 2;
const DATA_FIELD: u32 = 2;

/// A body as an extension, which must be `Clone` and `Sync`.
#[derive(Clone)]
struct DetachedBody(Arc<Mutex<Body>>);

fn store_body(extensions: &mut Extensions, body: Body) {
    extensions.insert(DetachedBody(Arc::new(Mutex::new(body))));
}

fn take_body(extensions: &mut Extensions) -> Option<Body> {
    let DetachedBody(body) = extensions.remove()?;
    let mut body = body.lock().unwrap_or_else(PoisonError::into_inner);
    Some(std::mem::take(&mut *body))
}

/// Makes `messages` the body of a response, once that has passed [`attach_body`].
pub(super) fn respond_with<S>(extensions: &mut Extensions, messages: S)
where
    S: Stream<Item = Result<PullResponse, Status>> + Send + Unpin + 'static,
{
    store_body(extensions, Body::new(Encoder { messages, data: Bytes::new(), has_ended: false }));
}

/// The server's layer. It leaves the responses of other calls as they are.
pub(super) fn attach_body(mut response: http::Response<Body>) -> http::Response<Body> {
    if let Some(body) = take_body(response.extensions_mut()) {
        *response.body_mut() = body;
    }
    response
}

/// The client's layer, which keeps the body for [`PullStream::new`].
pub(super) fn detach_body(mut response: http::Response<Body>) -> http::Response<Body> {
    let body = std::mem::take(response.body_mut());
    store_body(response.extensions_mut(), body);
    response
}

/// Returns a message's encoding in two parts. The second is the data of a piece, or empty.
fn encode(mut response: PullResponse) -> (Bytes, Bytes) {
    let mut fields = Vec::new();
    let mut data = Bytes::new();
    match &mut response.message {
        Some(Message::Piece(piece)) if !piece.data.is_empty() => {
            encode_key(PIECE_FIELD, WireType::LengthDelimited, &mut fields);
            encode_varint(piece.encoded_len() as u64, &mut fields);
            data = std::mem::take(&mut piece.data);
            fields.extend(piece.encode_to_vec());
            encode_key(DATA_FIELD, WireType::LengthDelimited, &mut fields);
            encode_varint(data.len() as u64, &mut fields);
        }
        _ => fields = response.encode_to_vec(),
    }
    let mut head = BytesMut::with_capacity(PREFIX_BYTES + fields.len());
    head.put_u8(0);
    head.put_u32(u32::try_from(fields.len() + data.len()).unwrap_or(u32::MAX));
    head.put_slice(&fields);
    (head.freeze(), data)
}

/// The source's side.
struct Encoder<S> {
    messages: S,
    /// The rest of the current message.
    data: Bytes,
    has_ended: bool,
}

impl<S: Stream<Item = Result<PullResponse, Status>> + Unpin> http_body::Body for Encoder<S> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if !self.data.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(std::mem::take(&mut self.data)))));
        }
        if self.has_ended {
            return Poll::Ready(None);
        }
        let status = match ready!(Pin::new(&mut self.messages).poll_next(cx)) {
            Some(Ok(response)) => {
                let (head, data) = encode(response);
                self.data = data;
                return Poll::Ready(Some(Ok(Frame::data(head))));
            }
            Some(Err(status)) => status,
            None => Status::ok(""),
        };
        self.has_ended = true;
        let mut trailers = HeaderMap::new();
        Poll::Ready(Some(status.add_header(&mut trailers).map(|()| Frame::trailers(trailers))))
    }
}

/// The bytes that have arrived and are not decoded yet.
#[derive(Default)]
struct Received {
    /// None is empty.
    frames: VecDeque<Bytes>,
    length: usize,
    buffers: Option<Arc<SharedBuffers>>,
}

impl Received {
    fn push(&mut self, frame: Bytes) {
        if !frame.is_empty() {
            self.length += frame.len();
            self.frames.push_back(frame);
        }
    }
}

impl Buf for Received {
    fn remaining(&self) -> usize {
        self.length
    }

    fn chunk(&self) -> &[u8] {
        self.frames.front().map(Bytes::chunk).unwrap_or_default()
    }

    fn advance(&mut self, mut count: usize) {
        self.length -= count;
        while let Some(frame) = self.frames.front_mut() {
            if count < frame.len() {
                return frame.advance(count);
            }
            count -= frame.len();
            self.frames.pop_front();
        }
    }

    /// prost gets the data of a piece from here.
    fn copy_to_bytes(&mut self, length: usize) -> Bytes {
        if let Some(mut slot) = self.buffers.as_ref().and_then(|buffers| buffers.claim(length)) {
            self.copy_to_slice(slot.bytes_mut());
            return slot.freeze();
        }
        let mut bytes = BytesMut::with_capacity(length);
        bytes.put(self.take(length));
        bytes.freeze()
    }
}

/// The target's side.
pub(crate) struct PullStream {
    body: Body,
    received: Received,
    /// The length of the next message, once its prefix has been read.
    next_length: Option<usize>,
}

impl PullStream {
    /// Takes the body of a response that has passed [`detach_body`].
    pub(super) fn new(extensions: &mut Extensions) -> Self {
        Self { body: take_body(extensions).unwrap_or_default(), received: Received::default(), next_length: None }
    }

    /// Places the data of pieces in these buffers while they have room.
    pub(crate) fn receive_into(&mut self, buffers: Option<Arc<SharedBuffers>>) {
        self.received.buffers = buffers;
    }

    /// The next message, or `None` at the end of the stream. The future may be dropped and the call repeated.
    pub(super) async fn message(&mut self) -> Result<Option<PullResponse>, Status> {
        loop {
            if let Some(response) = self.decode()? {
                return Ok(Some(response));
            }
            let Some(frame) = std::future::poll_fn(|cx| Pin::new(&mut self.body).poll_frame(cx)).await else {
                return Ok(None);
            };
            match frame?.into_data() {
                Ok(data) => self.received.push(data),
                Err(trailers) => {
                    return match trailers.trailers_ref().and_then(Status::from_header_map) {
                        Some(status) if status.code() != Code::Ok => Err(status),
                        _ => Ok(None),
                    };
                }
            }
        }
    }

    /// Returns `None` until a whole message has arrived.
    fn decode(&mut self) -> Result<Option<PullResponse>, Status> {
        if self.next_length.is_none() && self.received.remaining() >= PREFIX_BYTES {
            self.next_length = Some(self.read_prefix()?);
        }
        let Some(length) = self.next_length.take_if(|length| *length <= self.received.remaining()) else {
            return Ok(None);
        };
        let response = PullResponse::decode((&mut self.received).take(length));
        response.map(Some).map_err(|error| Status::internal(error.to_string()))
    }

    fn read_prefix(&mut self) -> Result<usize, Status> {
        if self.received.get_u8() != 0 {
            return Err(Status::internal("the source sent a compressed message"));
        }
        let length = self.received.get_u32() as usize;
        if length > limits::MESSAGE_BYTES_MAX {
            let limit = limits::MESSAGE_BYTES_MAX;
            return Err(Status::out_of_range(format!("a message has {length} bytes, but the limit is {limit}")));
        }
        Ok(length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use sdm_host_io::order::CHUNK_BYTES_MAX;
    use sdm_proto::wire::internal::v1::PullVolume;
    use sdm_proto::wire::v1::Piece;

    /// A body of these frames, without trailers.
    struct Frames(VecDeque<Bytes>);

    impl http_body::Body for Frames {
        type Data = Bytes;
        type Error = Status;

        fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
            Poll::Ready(self.0.pop_front().map(|frame| Ok(Frame::data(frame))))
        }
    }

    fn piece(offset: u64, length: usize) -> PullResponse {
        let data = (0..=250).cycle().take(length).collect();
        let hole_bytes = u64::from(length == 0);
        PullResponse { message: Some(Message::Piece(Piece { offset, data, hole_bytes })) }
    }

    fn responses() -> Vec<PullResponse> {
        let volume = PullVolume { volume_id: "v".into(), file_size: 1 << 40, digest_only: true };
        let volume = PullResponse { message: Some(Message::Volume(volume)) };
        vec![volume, piece(0, 1), piece(1, 0), piece(1 << 33, CHUNK_BYTES_MAX), PullResponse::default(), piece(9, 127)]
    }

    /// What tonic writes, and so every earlier release.
    fn standard_encoding(response: &PullResponse) -> Vec<u8> {
        let message = response.encode_to_vec();
        [&[0][..], &u32::try_from(message.len()).unwrap().to_be_bytes(), &message].concat()
    }

    fn stream_of(bytes: &[u8], frame_bytes: usize) -> PullStream {
        let mut extensions = Extensions::new();
        store_body(&mut extensions, Body::new(Frames(bytes.chunks(frame_bytes).map(Bytes::copy_from_slice).collect())));
        PullStream::new(&mut extensions)
    }

    fn next(stream: &mut PullStream) -> Result<Option<PullResponse>, Status> {
        futures_util::FutureExt::now_or_never(stream.message()).unwrap()
    }

    #[test]
    fn the_encoding_is_the_standard_one_and_data_is_not_copied() {
        for response in responses() {
            let (head, data) = encode(response.clone());
            assert!([&head[..], &data[..]].concat() == standard_encoding(&response));
            assert!(head.len() < 32);
        }
    }

    #[test]
    fn the_standard_encoding_is_decoded_however_it_is_split() {
        let bytes: Vec<u8> = responses().iter().flat_map(standard_encoding).collect();
        let (buffers, _) = SharedBuffers::create().unwrap();
        for (frame_bytes, buffers) in [(3, None), (16_384, Some(buffers.clone())), (bytes.len(), Some(buffers))] {
            let mut stream = stream_of(&bytes, frame_bytes);
            stream.receive_into(buffers);
            for response in responses() {
                assert!(next(&mut stream).unwrap() == Some(response), "frames of {frame_bytes} bytes");
            }
            assert_eq!(next(&mut stream).unwrap(), None);
        }
    }

    #[test]
    fn a_piece_is_received_into_a_shared_buffer() {
        let (buffers, _) = SharedBuffers::create().unwrap();
        let mut stream = stream_of(&standard_encoding(&piece(0, CHUNK_BYTES_MAX)), 16_384);
        stream.receive_into(Some(buffers.clone()));
        let Some(Message::Piece(piece)) = next(&mut stream).unwrap().unwrap().message else { panic!("no piece") };
        let slot = buffers.put(&piece.data).unwrap();
        assert_eq!(buffers.take(slot, CHUNK_BYTES_MAX).unwrap().as_ptr(), piece.data.as_ptr());
    }

    #[test]
    fn an_error_of_the_source_follows_its_messages() {
        let mut extensions = Extensions::new();
        respond_with(&mut extensions, tokio_stream::iter([Ok(piece(0, 9)), Err(Status::data_loss("bad sector"))]));
        let mut stream = PullStream::new(&mut extensions);
        assert_eq!(next(&mut stream).unwrap(), Some(piece(0, 9)));
        let status = next(&mut stream).unwrap_err();
        assert_eq!((status.code(), status.message()), (Code::DataLoss, "bad sector"));
    }

    #[test]
    fn oversized_compressed_and_truncated_messages_are_not_returned() {
        assert_eq!(next(&mut stream_of(&[0, 0x7f, 0, 0, 0], 5)).unwrap_err().code(), Code::OutOfRange);
        assert_eq!(next(&mut stream_of(&[1, 0, 0, 0, 0], 5)).unwrap_err().code(), Code::Internal);
        let whole = standard_encoding(&piece(0, 100));
        assert_eq!(next(&mut stream_of(&whole[..whole.len() - 1], 7)).unwrap(), None);
    }

    proptest! {
        #[test]
        fn any_message_is_decoded_as_prost_decodes_it(
            message in prop::collection::vec(0..32_u8, 0..24),
            frame_bytes in 1..8_usize,
        ) {
            let length = u8::try_from(message.len()).unwrap();
            let bytes = [&[0, 0, 0, 0, length], message.as_slice(), &[0; PREFIX_BYTES]].concat();
            let decoded = next(&mut stream_of(&bytes, frame_bytes)).ok().flatten();
            prop_assert_eq!(decoded, PullResponse::decode(message.as_slice()).ok());
        }
    }
}
