//! Workloads that grow the log but not the state: sessions acquire and release lock sets. Large sets trigger a snapshot
//! while a probe measures small ones; small sets produce many short log entries.

use super::times::Times;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::lock_service_client::LockServiceClient;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::PoisonError;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;
use std::time::Duration;
use std::time::Instant;
use tokio::task::JoinHandle;
use tonic::transport::Channel;

/// Number of sessions with large lock sets, which have the maximum number and length of names. The load is paced, so
/// that it saturates neither the disk nor the CPUs.
const SESSIONS: u64 = 4;
const NAMES: u64 = 64;
const NAME_BYTES: usize = 190;
const PAUSE: Duration = Duration::from_millis(1);

/// Sessions of the load with small lock sets, one name each, without a pause.
const SMALL_SESSIONS: u64 = 64;

/// Session lease, long enough for the whole measurement.
const TTL_MS: u64 = 600_000;

static WRITTEN: AtomicU64 = AtomicU64::new(0);
static PROBED: Mutex<Vec<(Instant, Duration)>> = Mutex::new(Vec::new());

/// An exclusive lock request for a resource.
pub fn resource(resource: String) -> v1::LockedResource {
    v1::LockedResource { resource, mode: "X".to_owned() }
}

pub struct Session {
    client: LockServiceClient<Channel>,
    key: Option<v1::SessionKey>,
    sequence: u64,
}

impl Session {
    pub async fn open(channel: Channel, label: &str) -> Self {
        let mut client = LockServiceClient::new(channel);
        let nonce = format!("{label}-{:?}", std::time::SystemTime::now());
        let open = v1::OpenSessionRequest { label: label.to_owned(), ttl_ms: TTL_MS, nonce };
        let opened = client.open_session(open).await.expect("a session").into_inner();
        Self { client, key: opened.session, sequence: 0 }
    }

    /// Acquires and releases a lock set.
    pub async fn pair(&mut self, resources: Vec<v1::LockedResource>) {
        self.sequence += 1;
        let (session, sequence) = (self.key, self.sequence);
        let acquire = v1::AcquireRequest { session, sequence, resources, wait_ms: 0, why: "bench".to_owned() };
        let lock_id = self.client.acquire(acquire).await.expect("granted").into_inner().lock_id;
        self.sequence += 1;
        let release = v1::ReleaseRequest { session, sequence: self.sequence, lock_id };
        self.client.release(release).await.expect("released");
    }

    pub async fn close(mut self) {
        self.client.close_session(v1::CloseSessionRequest { session: self.key }).await.expect("closed");
    }
}

pub struct Load {
    over: Arc<AtomicBool>,
    sessions: Vec<JoinHandle<()>>,
}

impl Load {
    /// Starts a load with small lock sets, and times each pair.
    pub fn small(channel: &Channel) -> Self {
        PROBED.lock().unwrap_or_else(PoisonError::into_inner).clear();
        let over = Arc::new(AtomicBool::new(false));
        let one = |number: u64| {
            let (channel, over) = (channel.clone(), over.clone());
            tokio::spawn(async move {
                let mut session = Session::open(channel, "small").await;
                while !over.load(Ordering::Relaxed) {
                    let begun = Instant::now();
                    session.pair(vec![resource(format!("user/small/{number}"))]).await;
                    PROBED.lock().unwrap_or_else(PoisonError::into_inner).push((begun, begun.elapsed()));
                }
                session.close().await;
            })
        };
        Self { sessions: (0..SMALL_SESSIONS).map(one).collect(), over: over.clone() }
    }

    /// Starts a load with large lock sets.
    pub fn large(channel: &Channel) -> Self {
        let over = Arc::new(AtomicBool::new(false));
        let one = |number: u64| {
            let (channel, over) = (channel.clone(), over.clone());
            tokio::spawn(async move {
                let mut session = Session::open(channel, "load").await;
                while !over.load(Ordering::Relaxed) {
                    let name = |at: u64| format!("user/{:0>width$}", format!("{number}-{at}"), width = NAME_BYTES);
                    session.pair((0..NAMES).map(|at| resource(name(at))).collect()).await;
                    WRITTEN.fetch_add(NAMES * NAME_BYTES as u64, Ordering::Relaxed);
                    tokio::time::sleep(PAUSE).await;
                }
                session.close().await;
            })
        };
        Self { sessions: (0..SESSIONS).map(one).collect(), over: over.clone() }
    }

    pub async fn end(self) {
        self.over.store(true, Ordering::Relaxed);
        for session in self.sessions {
            session.await.expect("the load went well");
        }
    }
}

/// Bytes of names that the load wrote.
pub fn written_bytes() -> u64 {
    WRITTEN.load(Ordering::Relaxed)
}

/// Acquires and releases small locks until the task is aborted.
pub async fn probe(channel: Channel) {
    let mut session = Session::open(channel, "probe").await;
    loop {
        let begun = Instant::now();
        session.pair(vec![resource("user/probe".to_owned())]).await;
        PROBED.lock().unwrap_or_else(PoisonError::into_inner).push((begun, begun.elapsed()));
    }
}

/// What the probe measured before `begun`, and between it and `ended`.
pub fn probed(begun: Instant, ended: Instant) -> (Times, Times) {
    let (mut before, mut meanwhile) = (Times::default(), Times::default());
    for (at, took) in PROBED.lock().unwrap_or_else(PoisonError::into_inner).iter() {
        if *at + *took < begun {
            before.add(*took);
        } else if *at < ended {
            meanwhile.add(*took);
        }
    }
    (before, meanwhile)
}
