//! Tests the leader's ticks and session leases on simulated clocks.

use crate::cluster;
use cluster::Cluster;
use cluster::TIMEOUT;
use cluster::TIMING;
use cluster::open_session_for;
use futures_util::FutureExt;
use futures_util::StreamExt;
use futures_util::TryFutureExt;
use futures_util::TryStreamExt;
use futures_util::future::BoxFuture;
use sdm_coordinator::Core;
use sdm_coordinator::Start;
use sdm_proto::ids::TxnId;
use sdm_proto::net::Connection;
use sdm_proto::net::Incoming;
use sdm_proto::net::Transport;
use sdm_proto::values::RaftTiming;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::command::SessionRef;
use sdm_test_support::clock::SimulatedClock;
use sdm_test_support::network::SimulatedNetwork;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering;
use std::task::Context;
use std::task::Poll;
use std::task::ready;
use std::time::Duration;
use tokio::io::AsyncRead;
use tokio::io::AsyncWrite;
use tokio::io::ReadBuf;
use tokio::time::Instant;

const TTL_MS: u64 = 10_000;

/// How long a leader keeps such a lease.
const KEPT_MS: u64 = sdm_proto::limits::lease_kept_ms(TTL_MS);

fn soon() -> Instant {
    Instant::now() + TIMEOUT
}

async fn session(core: &Core, nonce: &str) -> SessionRef {
    match core.propose(open_session_for(nonce, TTL_MS), soon()).await.unwrap().reply {
        Reply::Session { session, .. } => session,
        reply => panic!("{reply}"),
    }
}

/// Waits until the member's applied state matches `wanted`.
async fn applied(core: &Core, wanted: impl Fn(&sdm_state::State) -> bool) {
    let mut changes = core.watch();
    let waiting = async {
        while !wanted(&core.view().state) {
            changes.changed().await.unwrap();
        }
    };
    tokio::time::timeout(TIMEOUT, waiting).await.expect("the state becomes as wanted");
}

/// Three members on one clock.
async fn on_one_clock() -> (Cluster, SimulatedClock) {
    let clock = SimulatedClock::default();
    let cluster = Cluster::on_clock(&["a", "b", "c"], &clock).await;
    (cluster, clock)
}

fn join_a() -> Start {
    Start::Join("a:7400".to_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_clock_ticks_once_a_minute_and_lost_time_is_not_caught_up() {
    let clock = SimulatedClock::default();
    let cluster = Cluster::with_steady_leader(Some(&clock)).await;
    let core = cluster.core("b").await;
    let begun = core.read(soon()).await.unwrap().state.meta.clock_ms;
    clock.advance(61_000);
    applied(&core, |state| state.meta.clock_ms >= begun + 60_000).await;

    let before = core.read(soon()).await.unwrap().state.meta.clock_ms;
    clock.advance(3_600_000);
    applied(&core, |state| state.meta.clock_ms > before).await;
    // One more entry, so that a stopwatch which went on counting would show.
    session(&core, "later").await;
    let after = core.read(soon()).await.unwrap().state.meta.clock_ms;
    assert!(after <= before + 120_000, "an hour was lost, {} ms of it were caught up", after - before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn session_lives_with_keepalives_at_any_member_and_expires_without() {
    let clock = SimulatedClock::default();
    let cluster = Cluster::with_steady_leader(Some(&clock)).await;
    let (b, c) = (cluster.core("b").await, cluster.core("c").await);
    let (kept, left) = (session(&b, "kept").await, session(&b, "left").await);
    for core in [&b, &c, &b] {
        clock.advance(KEPT_MS / 2 + 1);
        assert_eq!(core.keep_alive(vec![kept], soon()).await.unwrap(), vec![kept]);
    }
    applied(&b, |state| state.sessions.get(&left.id).is_none()).await;
    assert!(b.read(soon()).await.unwrap().state.sessions.get(&kept.id).is_some());
    assert_eq!(c.keep_alive(vec![left, kept], soon()).await.unwrap(), vec![kept]);
    clock.advance(KEPT_MS + 1);
    applied(&b, |state| state.sessions.is_empty()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_leader_gives_every_session_its_full_lease_again() {
    let (mut cluster, clock) = on_one_clock().await;
    let leader = cluster.leader("a").await;
    let other = cluster.members.keys().find(|name| **name != leader).cloned().unwrap();
    let core = cluster.core(&other).await;
    let held = session(&core, "held").await;
    clock.advance(KEPT_MS - 1);
    cluster.kill(&leader);
    // Renewal goes through the new leader, which had no keepalive of this session before.
    core.read(soon()).await.unwrap();
    clock.advance(KEPT_MS - 1);
    assert_eq!(core.keep_alive(vec![held], soon()).await.unwrap(), vec![held]);
    clock.advance(KEPT_MS + 1);
    applied(&core, |state| state.sessions.get(&held.id).is_none()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partitioned_leader_renews_no_leases() {
    let (mut cluster, _clock) = on_one_clock().await;
    let leader = cluster.leader("a").await;
    let core = cluster.core(&leader).await;
    let held = session(&core, "held").await;
    cluster.isolate(&leader);
    let renewed = core.keep_alive(vec![held], Instant::now() + Duration::from_secs(3)).await;
    assert_eq!(renewed.unwrap_err().reason, "NO_QUORUM");
}

/// A transport that can limit incoming data. The excess is lost, like large packets on a link with a smaller MTU.
#[derive(Clone, Debug)]
struct Narrow {
    network: SimulatedNetwork,
    is_so: Arc<AtomicBool>,
}

struct NarrowConnection {
    connection: Connection,
    is_so: Arc<AtomicBool>,
    left: usize,
}

impl Transport for Narrow {
    fn connect(&self, address: String) -> BoxFuture<'static, io::Result<Connection>> {
        self.network.connect(address)
    }

    fn listen(&self, address: String) -> BoxFuture<'static, io::Result<(String, Incoming)>> {
        let is_so = Arc::clone(&self.is_so);
        let narrow = move |connection| {
            let narrow = NarrowConnection { connection, is_so: Arc::clone(&is_so), left: 64 << 10 };
            Connection::new(narrow, "a client behind a slow link")
        };
        let listened = self.network.listen(address);
        listened.map_ok(|(bound, incoming)| (bound, incoming.map_ok(narrow).boxed())).boxed()
    }
}

impl AsyncRead for NarrowConnection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.connection).poll_read(cx, buffer))?;
        if self.is_so.load(Ordering::Relaxed) {
            let came = buffer.filled().len() - before;
            let Some(left) = self.left.checked_sub(came) else {
                buffer.set_filled(before);
                // The task is never woken again.
                return Poll::Pending;
            };
            self.left = left;
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for NarrowConnection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.connection).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_shutdown(cx)
    }
}

/// A session that such a member kept alive would never learn of new work or of broken locks.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_without_replication_renews_no_leases() {
    let mut cluster = Cluster::on_clock(&["a", "b"], &SimulatedClock::default()).await;
    // Long election timeouts keep it following its leader.
    cluster.timing = RaftTiming { election_ms: 60_000, ..TIMING };
    let mut config = cluster.config("c", join_a());
    let is_so = Arc::new(AtomicBool::new(false));
    config.transport = Arc::new(Narrow { network: cluster.network.host("c"), is_so: Arc::clone(&is_so) });
    cluster.start_as("c", config);
    let (a, b, c) = (cluster.core("a").await, cluster.core("b").await, cluster.core("c").await);
    let held = session(&a, "held").await;
    assert_eq!(c.keep_alive(vec![held], soon()).await.unwrap(), vec![held]);

    is_so.store(true, Ordering::Relaxed);
    let large = Command::Abort { txn: TxnId::default(), reason: "x".repeat(200 << 10) };
    a.propose(large, soon()).await.unwrap();
    let deadline = soon();
    loop {
        let refusal = c.keep_alive(vec![held], Instant::now() + Duration::from_secs(2)).await.unwrap_err();
        if refusal.reason == "MEMBER_BEHIND" {
            break;
        }
        // On a busy machine, the leader's answer itself may be late.
        assert!(Instant::now() < deadline, "{refusal}");
    }
    assert_eq!(b.keep_alive(vec![held], soon()).await.unwrap(), vec![held]);

    is_so.store(false, Ordering::Relaxed);
    assert_eq!(c.keep_alive(vec![held], soon()).await.unwrap(), vec![held]);
}
