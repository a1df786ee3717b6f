//! The `Transport` trait, which provides byte connections, and its TCP implementation.

use super::listener;
use crate::certificates::Credential;
use crate::certificates::Tls;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use std::io;
use std::pin::Pin;
use std::task::Context;
use std::task::Poll;
use tokio::io::AsyncRead;
use tokio::io::AsyncWrite;
use tokio::io::ReadBuf;

pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// One byte connection.
pub struct Connection {
    stream: Box<dyn Stream>,
    peer: Peer,
}

impl Connection {
    /// Wraps a stream from this peer.
    pub fn new(stream: impl Stream + 'static, peer: impl Into<String>) -> Self {
        Self { stream: Box::new(stream), peer: Peer { address: peer.into(), credential: Credential::PlainText } }
    }

    pub(crate) fn with_credential(mut self, credential: Credential) -> Self {
        self.peer.credential = credential;
        self
    }

    #[must_use]
    pub fn peer(&self) -> &Peer {
        &self.peer
    }
}

/// Accepted connections. The stream continues after an error.
pub type Incoming = BoxStream<'static, io::Result<Connection>>;

/// How connections are made.
pub trait Transport: Send + Sync + std::fmt::Debug + 'static {
    /// Connects to the member at `host:port`.
    fn connect(&self, address: String) -> BoxFuture<'static, io::Result<Connection>>;
    /// Listens at `host:port`; answers with the real address (a port of 0 is replaced) and the
    /// connections.
    fn listen(&self, address: String) -> BoxFuture<'static, io::Result<(String, Incoming)>>;
    /// Like `connect`, to a worker. TLS verifies the server's role.
    fn connect_worker(&self, address: String) -> BoxFuture<'static, io::Result<Connection>> {
        self.connect(address)
    }
    /// Checks only whether the port accepts connections, without a handshake.
    fn probe(&self, address: String) -> BoxFuture<'static, io::Result<()>> {
        let connecting = self.connect(address);
        Box::pin(async move { connecting.await.map(drop) })
    }
    /// Like `listen`, without TLS. The HTTP listener limits its connections before their handshakes.
    fn listen_plain(&self, address: String) -> BoxFuture<'static, io::Result<(String, Incoming)>> {
        self.listen(address)
    }
    /// Starts TLS for HTTP/1.1 on a connection from `listen_plain`. `None` if that fails, or without TLS.
    fn accept_https(&self, _connection: Connection) -> BoxFuture<'static, Option<Connection>> {
        Box::pin(async { None })
    }
    /// The identity, if this transport uses TLS.
    fn tls(&self) -> Option<&Tls> {
        None
    }
}

/// TCP.
#[derive(Debug, Clone, Copy, Default)]
pub struct TcpTransport;

impl Transport for TcpTransport {
    fn connect(&self, address: String) -> BoxFuture<'static, io::Result<Connection>> {
        Box::pin(async move {
            let stream = tokio::net::TcpStream::connect(&address).await?;
            stream.set_nodelay(true)?;
            Ok(Connection::new(stream, address))
        })
    }

    fn listen(&self, address: String) -> BoxFuture<'static, io::Result<(String, Incoming)>> {
        Box::pin(async move {
            let listener = tokio::net::TcpListener::bind(&address).await?;
            let bound = listener.local_addr()?.to_string();
            Ok((bound, listener::accept(listener, listener::connections_max())))
        })
    }
}

#[cfg(feature = "server")]
impl tonic::transport::server::Connected for Connection {
    type ConnectInfo = Peer;

    fn connect_info(&self) -> Peer {
        self.peer.clone()
    }
}

/// The other end of a connection.
#[derive(Debug, Clone)]
pub struct Peer {
    pub address: String,
    /// Meaningful only for an accepted connection.
    pub credential: Credential,
}

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.stream).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.stream).poll_shutdown(cx)
    }
}
