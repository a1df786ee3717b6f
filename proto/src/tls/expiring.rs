//! A stream that fails once its peer is no longer trusted. This ends running calls too, and spares each call a check.

use crate::certificates::CertificateInfo;
use crate::certificates::Tls;
use futures_util::future::BoxFuture;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Context;
use std::task::Poll;
use std::time::Duration;
use tokio::io::AsyncRead;
use tokio::io::AsyncWrite;
use tokio::io::ReadBuf;

/// Timers do not follow changes of the wall clock, so a long wait reads it again at this interval.
const RECHECK: Duration = Duration::from_secs(60);

pub(super) struct Expiring<S> {
    stream: S,
    /// `None` once it has completed.
    end: Option<BoxFuture<'static, ()>>,
}

impl<S: Unpin> Expiring<S> {
    pub fn after(stream: S, time: Duration) -> Self {
        Self { stream, end: Some(Box::pin(tokio::time::sleep(time))) }
    }

    /// Lasts until the peer's certificate expires or is revoked.
    pub fn with_certificate(stream: S, tls: &Tls, certificate: Arc<CertificateInfo>) -> Self {
        let tls = tls.clone();
        let end = async move {
            let mut revocations = tls.revocations();
            let revoked = async { revocations.wait_for(|revoked| revoked.contains(&certificate)).await.is_ok() };
            let expired = async {
                while !certificate.remaining().is_zero() {
                    tokio::time::sleep(certificate.remaining().min(RECHECK)).await;
                }
            };
            let cause = tokio::select! {
                _ = revoked => "was revoked",
                () = expired => "has expired",
            };
            tracing::info!(peer = %certificate.principal, "closing a connection whose certificate {cause}");
        };
        // An exhausted task budget must not hide the end while the stream still delivers data.
        Self { stream, end: Some(Box::pin(tokio::task::unconstrained(end))) }
    }

    fn checked(&mut self, cx: &mut Context<'_>) -> io::Result<Pin<&mut S>> {
        if self.end.as_mut().is_some_and(|end| end.as_mut().poll(cx).is_pending()) {
            return Ok(Pin::new(&mut self.stream));
        }
        self.end = None;
        Err(io::Error::new(io::ErrorKind::ConnectionAborted, "the peer has no valid certificate"))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Expiring<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.checked(cx)?.poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Expiring<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.checked(cx)?.poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.checked(cx)?.poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
