//! TCP listener that caps open connections, so that the log never runs out of file descriptors, and closes connections
//! that send no first byte in time.

use super::transport::Connection;
use super::transport::Incoming;
use rustix::process::Resource;
use rustix::process::Rlimit;
use rustix::process::getrlimit;
use rustix::process::setrlimit;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Context;
use std::task::Poll;
use std::time::Duration;
use tokio::io::AsyncRead;
use tokio::io::AsyncWrite;
use tokio::io::ReadBuf;
use tokio::net::TcpListener;
use tokio::net::TcpStream;
use tokio::sync::OwnedSemaphorePermit;
use tokio::sync::Semaphore;
use tokio::time::Sleep;

/// Descriptors that accepted connections leave free: for the log, snapshots, calls to others and I/O processes.
const RESERVED_DESCRIPTORS: u64 = 256;

/// Connections that are accepted however few descriptors there are.
const CONNECTIONS_MIN: u64 = 64;

/// Timeout for a connection's first byte. HTTP/2 pings start only after the client's preface.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(10);

/// Pause after a connection could not be accepted: most reasons last for a while.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Raises the soft limit on open files to the hard limit, and returns how many connections may be accepted.
pub(crate) fn connections_max() -> usize {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    // On failure the old limit stays, and is read below.
    _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
    let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let most = files.saturating_sub(RESERVED_DESCRIPTORS).max(CONNECTIONS_MIN);
    usize::try_from(most).unwrap_or(usize::MAX).min(Semaphore::MAX_PERMITS)
}

/// Accepts up to `most` connections at a time. Further ones wait.
pub(crate) fn accept(listener: TcpListener, most: usize) -> Incoming {
    let slots = Arc::new(Semaphore::new(most));
    Box::pin(futures_util::stream::unfold((listener, slots), |(listener, slots)| async move {
        // The semaphore is never closed.
        let slot = Arc::clone(&slots).acquire_owned().await.ok()?;
        let accepted = listener.accept().await.and_then(|(stream, peer)| {
            stream.set_nodelay(true)?;
            let silent_until = Some(Box::pin(tokio::time::sleep(FIRST_BYTE_TIMEOUT)));
            Ok(Connection::new(Accepted { stream, silent_until, _slot: slot }, peer.to_string()))
        });
        if accepted.is_err() {
            tokio::time::sleep(ACCEPT_PAUSE).await;
        }
        Some((accepted, (listener, slots)))
    }))
}

struct Accepted {
    stream: TcpStream,
    /// Cleared after the first read.
    silent_until: Option<Pin<Box<Sleep>>>,
    _slot: OwnedSemaphorePermit,
}

impl AsyncRead for Accepted {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { stream, silent_until, .. } = &mut *self;
        let read = Pin::new(stream).poll_read(cx, buffer);
        let Some(until) = silent_until else { return read };
        if read.is_ready() {
            *silent_until = None;
            return read;
        }
        let silent = || io::Error::new(io::ErrorKind::TimedOut, "the client sent no data in time");
        until.as_mut().poll(cx).map(|()| Err(silent()))
    }
}

impl AsyncWrite for Accepted {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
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

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncReadExt;
    use tokio::io::AsyncWriteExt;
    use tokio_stream::StreamExt;

    async fn listening(most: usize) -> (std::net::SocketAddr, Incoming) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        (listener.local_addr().unwrap(), accept(listener, most))
    }

    #[tokio::test]
    async fn connections_over_limit_wait_until_one_closes() {
        let (address, mut incoming) = listening(1).await;
        let _clients = [TcpStream::connect(address).await.unwrap(), TcpStream::connect(address).await.unwrap()];
        let first = incoming.next().await.unwrap().unwrap();
        let mut second = std::pin::pin!(incoming.next());
        assert!(futures_util::poll!(&mut second).is_pending());
        drop(first);
        assert!(second.await.unwrap().is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_connection_that_never_sends_times_out() {
        let (address, mut incoming) = listening(2).await;
        let _silent = TcpStream::connect(address).await.unwrap();
        let mut accepted = incoming.next().await.unwrap().unwrap();
        assert_eq!(accepted.read_u8().await.unwrap_err().kind(), io::ErrorKind::TimedOut);

        // Paused time would jump to the timeout while the kernel delivers the byte.
        tokio::time::resume();
        let mut caller = TcpStream::connect(address).await.unwrap();
        caller.write_u8(7).await.unwrap();
        let mut accepted = incoming.next().await.unwrap().unwrap();
        assert_eq!(accepted.read_u8().await.unwrap(), 7);
        tokio::time::pause();
        let waited = tokio::time::timeout(10 * FIRST_BYTE_TIMEOUT, accepted.read_u8()).await;
        assert!(waited.is_err(), "it may be silent from then on: {waited:?}");
    }
}
