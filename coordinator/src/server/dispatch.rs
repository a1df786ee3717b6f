//! Passes the calls of the public services to their handlers, along the routes that `build.rs` generates.
//!
//! Unary calls cross tonic as bytes, so that its generic code is compiled once instead of once per
//! RPC. Streams keep their message types, which saves an allocation per message.

use crate::request::mutation::MutationResult;
use crate::services;
use crate::services::Context;
use bytes::Bytes;
use futures_util::Stream;
use futures_util::future::BoxFuture;
use prost::Message;
use sdm_proto::refusal::Refusal;
use sdm_proto::status::to_status;
use sdm_proto::wire::unary::BytesCodec;
use sdm_proto::wire::v1;
use std::sync::Arc;
use std::task;
use std::task::Poll;
use tonic::Request;
use tonic::Response;
use tonic::Status;
use tonic::Streaming;
use tonic::body::Body;
use tonic::codec::Codec;
use tonic::server::Grpc;
use tonic_prost::ProstCodec;
use tower::Service;

include!(concat!(env!("OUT_DIR"), "/routes.rs"));

type ResponseFuture = BoxFuture<'static, Result<http::Response<Body>, !>>;
type HandlerFuture<Output> = BoxFuture<'static, Result<Response<Output>, Status>>;
type Handler<Input, Output> = fn(Arc<Context>, Request<Input>) -> HandlerFuture<Output>;

/// Serves any of the `SERVICES`.
#[derive(Clone)]
pub(super) struct PublicService {
    pub context: Arc<Context>,
    pub request_bytes_max: usize,
    pub response_bytes_max: usize,
}

impl PublicService {
    fn grpc<C: Codec>(&self, codec: C) -> Grpc<C> {
        Grpc::new(codec)
            .max_decoding_message_size(self.request_bytes_max)
            .max_encoding_message_size(self.response_bytes_max)
    }
}

impl Service<axum::extract::Request> for PublicService {
    type Response = http::Response<Body>;
    type Error = !;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, _: &mut task::Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: axum::extract::Request) -> ResponseFuture {
        route(IncomingCall { service: self.clone(), request: request.map(Body::new) })
    }
}

struct IncomingCall {
    service: PublicService,
    request: http::Request<Body>,
}

impl IncomingCall {
    fn unary(self, handler: Handler<Bytes, Vec<u8>>) -> ResponseFuture {
        let mut grpc = self.service.grpc(BytesCodec);
        let method = Method { context: self.service.context, handler };
        Box::pin(async move { Ok(grpc.unary(method, self.request).await) })
    }

    fn server_streaming<Input, Output, Outputs>(self, handler: Handler<Input, Outputs>) -> ResponseFuture
    where
        Input: Message + Default + 'static,
        Output: Message + 'static,
        Outputs: Stream<Item = Result<Output, Status>> + Send + 'static,
    {
        let mut grpc = self.service.grpc(ProstCodec::<Output, Input>::new());
        let method = Method { context: self.service.context, handler };
        Box::pin(async move { Ok(grpc.server_streaming(method, self.request).await) })
    }

    fn streaming<Input, Output, Outputs>(self, handler: Handler<Streaming<Input>, Outputs>) -> ResponseFuture
    where
        Input: Message + Default + 'static,
        Output: Message + 'static,
        Outputs: Stream<Item = Result<Output, Status>> + Send + 'static,
    {
        let mut grpc = self.service.grpc(ProstCodec::<Output, Input>::new());
        let method = Method { context: self.service.context, handler };
        Box::pin(async move { Ok(grpc.streaming(method, self.request).await) })
    }
}

fn unknown_method() -> ResponseFuture {
    Box::pin(std::future::ready(Ok(Status::unimplemented("").into_http())))
}

/// A handler with its context, in the form that tonic calls.
struct Method<Input, Output> {
    context: Arc<Context>,
    handler: Handler<Input, Output>,
}

impl<Input, Output> Service<Request<Input>> for Method<Input, Output> {
    type Response = Response<Output>;
    type Error = Status;
    type Future = HandlerFuture<Output>;

    fn poll_ready(&mut self, _: &mut task::Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Input>) -> Self::Future {
        (self.handler)(self.context.clone(), request)
    }
}

/// A malformed message gets the same status as from `ProstCodec`.
fn decode<Input: Message + Default>(request: Request<Bytes>) -> Result<Request<Input>, Status> {
    let (metadata, extensions, bytes) = request.into_parts();
    let message = Input::decode(bytes).map_err(|error| Status::internal(error.to_string()))?;
    Ok(Request::from_parts(metadata, extensions, message))
}

/// Encodes the response at once, so that a query does that on its own thread.
fn reply<Output: Message>(result: Result<impl Into<Output>, Refusal>) -> Result<Response<Vec<u8>>, Status> {
    respond(result.map(|message| message.into().encode_to_vec()))
}

fn respond<Output>(result: Result<Output, Refusal>) -> Result<Response<Output>, Status> {
    result.map(Response::new).map_err(|refusal| to_status(&refusal))
}
