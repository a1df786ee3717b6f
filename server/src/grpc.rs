//! Builds gRPC servers with the same pings, windows and frame sizes as the channels to them.

use crate::metrics::GrpcMetrics;
use sdm_proto::limits;
use sdm_proto::net::CONNECTION_WINDOW;
use sdm_proto::net::STREAM_WINDOW;
use sdm_proto::tls::AccessLayer;
use tonic::transport::Server;
use tower::layer::util::Identity;
use tower::layer::util::Stack;

/// A server builder that authorizes each call by the role in the client's certificate.
#[must_use]
pub fn server() -> Server<Stack<AccessLayer, Identity>> {
    builder().layer(AccessLayer)
}

/// Like [`server`], and counts all calls, including the denied ones.
#[must_use]
pub fn counted_server(metrics: GrpcMetrics) -> Server<Stack<AccessLayer, Stack<GrpcMetrics, Identity>>> {
    builder().layer(metrics).layer(AccessLayer)
}

fn builder() -> Server {
    Server::builder()
        .http2_keepalive_interval(Some(limits::KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(limits::KEEPALIVE_TIMEOUT))
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_frame_size(limits::FRAME_BYTES_MAX)
        .tcp_nodelay(true)
}
