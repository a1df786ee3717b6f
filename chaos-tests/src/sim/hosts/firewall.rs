//! A firewall in front of a host's port. It affects the connections to that host, but not those that the host opens.

use crate::sim::fault::Firewall;
use std::collections::BTreeMap;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;
use std::task::Context;
use std::task::Poll;
use std::task::Waker;
use std::task::ready;
use tokio::io::AsyncRead;
use tokio::io::AsyncWrite;
use tokio::io::ReadBuf;

#[derive(Debug, Default)]
struct Rules {
    blocked: BTreeMap<String, Firewall>,
    waiting: Vec<Waker>,
}

/// The rules of all hosts. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Firewalls(Arc<Mutex<Rules>>);

impl Firewalls {
    fn rules(&self) -> MutexGuard<'_, Rules> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn block(&self, host: &str, how: Firewall) {
        self.rules().blocked.insert(host.to_owned(), how);
    }

    pub fn unblock(&self, host: &str) {
        let mut rules = self.rules();
        rules.blocked.remove(host);
        for waker in rules.waiting.drain(..) {
            waker.wake();
        }
    }

    /// Whether a packet reaches the host. TCP repeats a dropped one until it does.
    pub fn poll_pass(&self, host: &str, rejection: io::ErrorKind, cx: &Context<'_>) -> Poll<io::Result<()>> {
        let mut rules = self.rules();
        match rules.blocked.get(host) {
            None => Poll::Ready(Ok(())),
            Some(Firewall::Rejects) => Poll::Ready(Err(rejection.into())),
            Some(Firewall::Drops) => {
                rules.waiting.push(cx.waker().clone());
                Poll::Pending
            }
        }
    }
}

/// The client's end of a connection to `host`.
pub struct Filtered<S> {
    pub stream: S,
    pub host: String,
    pub firewalls: Firewalls,
}

impl<S: AsyncRead + Unpin> AsyncRead for Filtered<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Filtered<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.firewalls.poll_pass(&self.host, io::ErrorKind::ConnectionReset, cx))?;
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
