//! TCP connections that a process accepts: no more than leave it descriptors for everything else, and none that says
//! nothing. Whoever has no descriptor left for its log has to end.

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
const KEPT_FREE: u64 = 256;

/// Connections that are accepted however few descriptors there are.
const AT_LEAST: u64 = 64;

/// How long a new connection may say nothing. A caller begins with HTTP/2's preface, and only after it are there pings.
const FIRST_WORD_WITHIN: Duration = Duration::from_secs(10);

/// Pause after a connection could not be accepted: most reasons last for a while.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// How many connections this process may accept. It is first given as many descriptors as it may have: what a process
/// begins with, often 1,024, is meant for programs that use `select`.
pub(crate) fn connections_max() -> usize {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    // Should that fail, it keeps what it began with, which is read next.
    _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
    let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let most = files.saturating_sub(KEPT_FREE).max(AT_LEAST);
    usize::try_from(most).unwrap_or(usize::MAX).min(Semaphore::MAX_PERMITS)
}

/// Accepts connections, so many at the same time; further ones wait until one ends.
pub(crate) fn accept(listener: TcpListener, most: usize) -> Incoming {
    let slots = Arc::new(Semaphore::new(most));
    Box::pin(futures_util::stream::unfold((listener, slots), |(listener, slots)| async move {
        // Nobody closes it.
        let slot = Arc::clone(&slots).acquire_owned().await.ok()?;
        let accepted = listener.accept().await.and_then(|(stream, peer)| {
            stream.set_nodelay(true)?;
            let silent_until = Some(Box::pin(tokio::time::sleep(FIRST_WORD_WITHIN)));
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
    /// Until it has said something.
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
        let silent = || io::Error::new(io::ErrorKind::TimedOut, "it said nothing");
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
    async fn further_connections_wait_until_one_ends() {
        let (address, mut incoming) = listening(1).await;
        let _clients = [TcpStream::connect(address).await.unwrap(), TcpStream::connect(address).await.unwrap()];
        let first = incoming.next().await.unwrap().unwrap();
        let mut second = std::pin::pin!(incoming.next());
        assert!(futures_util::poll!(&mut second).is_pending());
        drop(first);
        assert!(second.await.unwrap().is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn who_says_nothing_is_hung_up_on_and_who_has_spoken_is_not() {
        let (address, mut incoming) = listening(2).await;
        let _silent = TcpStream::connect(address).await.unwrap();
        let mut accepted = incoming.next().await.unwrap().unwrap();
        assert_eq!(accepted.read_u8().await.unwrap_err().kind(), io::ErrorKind::TimedOut);

        let mut caller = TcpStream::connect(address).await.unwrap();
        let mut accepted = incoming.next().await.unwrap().unwrap();
        caller.write_u8(7).await.unwrap();
        caller.flush().await.unwrap();
        tokio::task::yield_now().await;
        assert_eq!(accepted.read_u8().await.unwrap(), 7);
        let waited = tokio::time::timeout(10 * FIRST_WORD_WITHIN, accepted.read_u8()).await;
        assert!(waited.is_err(), "it may be silent from then on: {waited:?}");
    }
}
