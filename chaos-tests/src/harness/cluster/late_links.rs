//! Delays traffic between hosts without loss or reordering. Test kernels often lack netem, so a transparent proxy on
//! each host delays that host's outgoing connections.

use anyhow::Context;
use anyhow::Result;
use rustix::thread::LinkNameSpaceType;
use rustix::thread::move_into_link_name_space;
use sdm_test_processes::PORT;
use sdm_test_processes::run_tool;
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

const PROXY_PORT: u16 = PORT - 1;

/// The socket mark that exempts a proxy's own connections from redirection.
const MARK: u32 = 7;

/// The one-way delay.
const LATE_MS: Range<u64> = 50..250;

const CHUNK: usize = 64 << 10;

/// The maximum number of buffered chunks per connection, beyond which the sender blocks.
const ON_THEIR_WAY: usize = 1_024;

const AGAIN_AFTER: Duration = Duration::from_millis(20);

/// Delays traffic until it is dropped.
#[derive(Debug)]
pub struct LateLinks {
    hosts: Vec<Host>,
    passed: Arc<AtomicU64>,
}

#[derive(Debug)]
struct Host {
    namespace: PathBuf,
    // Dropping it stops the proxy.
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl LateLinks {
    /// Starts the proxies in these network namespaces. Existing connections are reset.
    pub fn begin(namespaces: &[PathBuf]) -> Result<Self> {
        let mut all = Self { hosts: Vec::new(), passed: Arc::default() };
        for namespace in namespaces {
            all.hosts.push(Host::begin(namespace, all.passed.clone())?);
        }
        Ok(all)
    }

    /// How many pieces the proxies have forwarded.
    pub fn passed(&self) -> u64 {
        self.passed.load(Ordering::Relaxed)
    }
}

/// Redirects new connections to the proxy, and resets existing ones, which would bypass it.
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
    run_tool("nsenter", &[held.as_ref(), "nft".as_ref(), rules.as_ref()])
}

impl Host {
    fn begin(namespace: &Path, passed: Arc<AtomicU64>) -> Result<Self> {
        let (stop, stopped) = oneshot::channel();
        let (ready, listens) = mpsc::channel();
        let file = File::open(namespace)?;
        let proxy = move || {
            if let Err(error) = serve(&file, &ready, stopped, &passed) {
                // Only startup can fail, and `begin` is waiting for its result.
                _ = ready.send(Err(error));
            }
        };
        let thread = std::thread::Builder::new().name("late-links".to_owned()).spawn(proxy)?;
        let host = Self { namespace: namespace.to_owned(), stop: Some(stop), thread: Some(thread) };
        listens.recv().context("a proxy exited during startup")??;
        nft(namespace, &rules())?;
        Ok(host)
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        // Remove the redirection first, because clients reconnect immediately.
        if let Err(error) = nft(&self.namespace, "delete table ip late") {
            eprintln!("chaos-tests: cannot remove the link delay: {error:#}");
        }
        self.stop = None;
        if self.thread.take().is_some_and(|thread| thread.join().is_err()) {
            eprintln!("chaos-tests: a delay proxy panicked");
        }
    }
}

/// Runs a proxy on this thread, inside the host's network namespace.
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
                    // Both ends see any error as a broken connection.
                    Ok((caller, _)) => drop(tokio::spawn(pass_on(caller, passed.clone()))),
                    // The caller gave up, or descriptors ran out for a moment.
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

/// Forwards each chunk after a random delay, in order.
async fn later(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    passed: &AtomicU64,
) -> std::io::Result<()> {
    let (sender, mut on_their_way) = tokio::sync::mpsc::channel::<(Instant, Vec<u8>)>(ON_THEIR_WAY);
    let reading = async move {
        loop {
            let mut chunk = vec![0; CHUNK];
            let length = from.read(&mut chunk).await?;
            chunk.truncate(length);
            let due = Instant::now() + Duration::from_millis(rand::random_range(LATE_MS));
            if length == 0 || sender.send((due, chunk)).await.is_err() {
                return Ok(());
            }
        }
    };
    let writing = async {
        while let Some((due, chunk)) = on_their_way.recv().await {
            tokio::time::sleep_until(due).await;
            to.write_all(&chunk).await?;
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
    async fn delayed_data_arrives_complete_and_in_order() {
        let (mut near, from) = tokio::io::duplex(CHUNK);
        let (to, mut far) = tokio::io::duplex(CHUNK);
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
