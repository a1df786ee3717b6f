//! Builds gRPC channels with the shared settings: a connect timeout, HTTP/2 pings that detect partitions,
//! and window and frame sizes for file streams.

use super::transport::Connection;
use super::transport::Transport;
use crate::limits;
use futures_util::future::BoxFuture;
use hyper_util::rt::TokioIo;
use std::io;
use std::sync::Arc;
use tonic::transport::Channel;
use tonic::transport::Endpoint;
use tonic::transport::Uri;

/// Bytes in flight of one stream, and of one connection. Covers 1 GiB/s at 4 ms, more than one
/// disk delivers.
pub const STREAM_WINDOW: u32 = 4 << 20;
pub const CONNECTION_WINDOW: u32 = 16 << 20;

/// A channel to the member at `host:port` that connects when first used, and again after each failure. It sets
/// no deadline: each call carries its own.
///
/// # Errors
/// The address does not read as `host:port`.
pub fn channel(transport: &Arc<dyn Transport>, address: &str) -> io::Result<Channel> {
    let transport = Arc::clone(transport);
    channel_over(Arc::new(move |address| transport.connect(address)), address)
}

/// Like [`channel`], to a worker.
pub fn worker_channel(transport: &Arc<dyn Transport>, address: &str) -> io::Result<Channel> {
    let transport = Arc::clone(transport);
    channel_over(Arc::new(move |address| transport.connect_worker(address)), address)
}

/// Whether a call failed because no connection could be opened, as opposed to one that broke.
#[must_use]
pub fn is_connect_failure(status: &tonic::Status) -> bool {
    let mut causes = std::iter::successors(std::error::Error::source(status), |&error| error.source());
    // tonic does not wrap the expiry of its own connect timeout.
    let is_timeout = |error: &io::Error| error.kind() == io::ErrorKind::TimedOut;
    causes.any(|error| error.is::<tonic::ConnectError>() || error.downcast_ref().is_some_and(is_timeout))
        && crate::certificates::handshake_failure(status).is_none()
}

type Connect = dyn Fn(String) -> BoxFuture<'static, io::Result<Connection>> + Send + Sync;

fn channel_over(connect: Arc<Connect>, address: &str) -> io::Result<Channel> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, format!("{address:?} is not HOST:PORT: {error}")))?
        .connect_timeout(limits::CONNECT_TIMEOUT)
        .http2_keep_alive_interval(limits::KEEPALIVE_INTERVAL)
        .keep_alive_timeout(limits::KEEPALIVE_TIMEOUT)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_frame_size(limits::FRAME_BYTES_MAX);
    let connector = tower::service_fn(move |uri: Uri| {
        let connect = Arc::clone(&connect);
        async move {
            let address = uri.authority().map(ToString::to_string).unwrap_or_default();
            let connecting = connect(address.clone());
            let connection = tokio::time::timeout(limits::CONNECT_TIMEOUT, connecting)
                .await
                .map_err(|_| io::Error::new(io::ErrorKind::TimedOut, format!("{address} did not answer in time")))??;
            Ok::<_, io::Error>(TokioIo::new(connection))
        }
    });
    Ok(endpoint.connect_with_connector_lazy(connector))
}
