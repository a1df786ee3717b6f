//! The encoding of unary calls, which `build.rs` puts into the generated clients. A message crosses tonic as bytes, so that
//! tonic's generic code is compiled once for each transport instead of once for each RPC.

use bytes::Buf;
use bytes::BufMut;
use bytes::Bytes;
use prost::Message;
use tonic::Request;
use tonic::Response;
use tonic::Status;
use tonic::codec::Codec;
use tonic::codec::DecodeBuf;
use tonic::codec::Decoder;
use tonic::codec::EncodeBuf;
use tonic::codec::Encoder;

pub(crate) fn encode<M: Message>(request: Request<M>) -> Request<Vec<u8>> {
    request.map(|message| message.encode_to_vec())
}

/// A malformed message gets the same status as from `ProstCodec`.
pub(crate) fn decode<M: Message + Default>(response: Result<Response<Bytes>, Status>) -> Result<Response<M>, Status> {
    let (metadata, bytes, extensions) = response?.into_parts();
    let message = M::decode(bytes).map_err(|error| Status::internal(error.to_string()))?;
    Ok(Response::from_parts(metadata, message, extensions))
}

/// The server decodes requests with it too.
pub struct BytesCodec;

impl Codec for BytesCodec {
    type Encode = Vec<u8>;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for BytesCodec {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, message: Vec<u8>, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&message);
        Ok(())
    }
}

impl Decoder for BytesCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        // This splits tonic's buffer, and copies nothing.
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}
