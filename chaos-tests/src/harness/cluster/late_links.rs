//! Links on which everything comes late, in order, and nothing is lost. The kernels that this runs on delay nothing by themselves
//! (netem is seldom built), so on every host a proxy takes the connections that its processes make, and passes on what
//! goes through them after a while.

use super::network::PORT;
use crate::harness::loop_fs::tool;
use anyhow::Context;
use anyhow::Result;
use rustix::thread::LinkNameSpaceType;
use rustix::thread::move_into_link_name_space;
use socket2::SockRef;
use std::fs::File;
use std::net::Ipv4Addr;
use std::ops::Range;
use std::os::fd::AsFd;
use std::path::Path;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;
use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::io::AsyncRead;
use tokio::io::AsyncReadExt;
use tokio::io::AsyncWrite;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;
use tokio::net::TcpSocket;
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// Where a host's proxy listens, on the host's loopback.
const PROXY_PORT: u16 = PORT - 1;

/// What the proxies mark their own connections with, which go the straight way.
const MARK: u32 = 7;

/// How late everything comes, in milliseconds, one way.
const LATE_MS: Range<u64> = 50..250;

/// Read at once, at most.
const PIECE: usize = 64 << 10;

/// Pieces on their way through one connection, at most; with more its sender waits.
const ON_THEIR_WAY: usize = 1_024;

/// Pause after a connection that could not be accepted.
const AGAIN_AFTER: Duration = Duration::from_millis(20);

/// Links that are late until this is dropped.
#[derive(Debug)]
pub struct LateLinks {
    hosts: Vec<Host>,
    passed: Arc<AtomicU64>,
}

/// The proxy of one host.
#[derive(Debug)]
struct Host {
    namespace: PathBuf,
    // Dropping it ends the proxy.
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl LateLinks {
    /// From now on what the hosts of these network namespaces send each other comes late. Connections that they have are reset.
    ///
    /// # Errors
    /// A tool or a thread fails.
    pub fn begin(namespaces: &[PathBuf]) -> Result<Self> {
        let mut all = Self { hosts: Vec::new(), passed: Arc::default() };
        for namespace in namespaces {
            all.hosts.push(Host::begin(namespace, all.passed.clone())?);
        }
        Ok(all)
    }

    /// How many pieces went through.
    pub fn passed(&self) -> u64 {
        self.passed.load(Ordering::Relaxed)
    }
}

/// Connections to others go to the proxy; those that were made before are reset, or they would go on the straight way.
fn rules() -> String {
    let meant = format!("ip daddr != 127.0.0.0/8 tcp dport {PORT} meta mark != {MARK}");
    format!(
        "table ip late {{
            chain new {{ type nat hook output priority -100; {meant} redirect to :{PROXY_PORT}; }}
            chain old {{ type filter hook output priority 0; {meant} reject with tcp reset; }}
        }}"
    )
}

fn nft(namespace: &Path, rules: &str) -> Result<()> {
    let held = format!("--net={}", namespace.display());
    tool("nsenter", &[held.as_ref(), "nft".as_ref(), rules.as_ref()])
}

impl Host {
    fn begin(namespace: &Path, passed: Arc<AtomicU64>) -> Result<Self> {
        let (stop, stopped) = oneshot::channel();
        let (ready, listens) = mpsc::channel();
        let file = File::open(namespace)?;
        let proxy = move || {
            if let Err(error) = serve(&file, &ready, stopped, &passed) {
                // Whoever waits for it is told; later there is nothing that could fail.
                _ = ready.send(Err(error));
            }
        };
        let thread = std::thread::Builder::new().name("late-links".to_owned()).spawn(proxy)?;
        let host = Self { namespace: namespace.to_owned(), stop: Some(stop), thread: Some(thread) };
        listens.recv().context("a proxy ended at once")??;
        nft(namespace, &rules())?;
        Ok(host)
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        // The straight way first: whoever loses a connection makes another at once.
        if let Err(error) = nft(&self.namespace, "delete table ip late") {
            eprintln!("chaos-tests: links stay late: {error:#}");
        }
        self.stop = None;
        if self.thread.take().is_some_and(|thread| thread.join().is_err()) {
            eprintln!("chaos-tests: a proxy of late links panicked");
        }
    }
}

/// The proxy's thread: what it opens lies in that host's network.
fn serve(
    namespace: &File,
    ready: &mpsc::Sender<Result<()>>,
    stopped: oneshot::Receiver<()>,
    passed: &Arc<AtomicU64>,
) -> Result<()> {
    move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, PROXY_PORT)).await?;
        _ = ready.send(Ok(()));
        let accepting = async {
            loop {
                match listener.accept().await {
                    // A connection that breaks is one that both sides see broken.
                    Ok((caller, _)) => drop(tokio::spawn(pass_on(caller, passed.clone()))),
                    // That of a caller who has given up, or no descriptor is left for a moment.
                    Err(_) => tokio::time::sleep(AGAIN_AFTER).await,
                }
            }
        };
        tokio::select! {
            () = accepting => {}
            _ = stopped => {}
        }
        Ok(())
    })
}

async fn pass_on(caller: TcpStream, passed: Arc<AtomicU64>) -> std::io::Result<()> {
    let meant = SockRef::from(&caller).original_dst_v4()?;
    let meant = meant.as_socket().ok_or(std::io::ErrorKind::AddrNotAvailable)?;
    let socket = TcpSocket::new_v4()?;
    SockRef::from(&socket).set_mark(MARK)?;
    let called = socket.connect(meant).await?;
    caller.set_nodelay(true)?;
    called.set_nodelay(true)?;
    let ((from_caller, to_caller), (from_called, to_called)) = (caller.into_split(), called.into_split());
    tokio::try_join!(later(from_caller, to_called, &passed), later(from_called, to_caller, &passed))?;
    Ok(())
}

/// Passes on what comes, each piece so much later, in order.
async fn later(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    passed: &AtomicU64,
) -> std::io::Result<()> {
    let (sender, mut on_their_way) = tokio::sync::mpsc::channel::<(Instant, Vec<u8>)>(ON_THEIR_WAY);
    let reading = async move {
        loop {
            let mut piece = vec![0; PIECE];
            let length = from.read(&mut piece).await?;
            piece.truncate(length);
            let due = Instant::now() + Duration::from_millis(rand::random_range(LATE_MS));
            if length == 0 || sender.send((due, piece)).await.is_err() {
                return Ok(());
            }
        }
    };
    let writing = async {
        while let Some((due, piece)) = on_their_way.recv().await {
            tokio::time::sleep_until(due).await;
            to.write_all(&piece).await?;
            passed.fetch_add(1, Ordering::Relaxed);
        }
        to.shutdown().await
    };
    tokio::try_join!(reading, writing)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn what_passes_comes_late_whole_and_in_order() {
        let (mut near, from) = tokio::io::duplex(PIECE);
        let (to, mut far) = tokio::io::duplex(PIECE);
        let passed = Arc::new(AtomicU64::new(0));
        let counted = passed.clone();
        tokio::spawn(async move { later(from, to, &counted).await });
        let begun = Instant::now();
        let mut got = Vec::new();
        for word in ["one ", "two ", "three"] {
            near.write_all(word.as_bytes()).await.unwrap();
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        drop(near);
        far.read_to_end(&mut got).await.unwrap();
        assert_eq!((String::from_utf8(got).unwrap().as_str(), passed.load(Ordering::Relaxed)), ("one two three", 3));
        assert!(begun.elapsed() >= Duration::from_millis(LATE_MS.start));
    }
}
