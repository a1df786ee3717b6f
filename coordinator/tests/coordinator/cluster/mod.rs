//! A fixture with several members on real data directories and an in-memory network that can be partitioned. Each
//! member has its own thread and runtime, so that it can be killed like a process.

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use sdm_coordinator::Core;
use sdm_coordinator::MemberConfig;
use sdm_coordinator::MemberError;
use sdm_coordinator::Start;
use sdm_proto::auth::CallCredentials;
use sdm_proto::auth::ClusterSecret;
use sdm_proto::net::Connection;
use sdm_proto::net::Incoming;
use sdm_proto::net::Transport;
use sdm_proto::net::channel;
use sdm_proto::runtime::Clock;
use sdm_proto::values::RaftTiming;
use sdm_proto::wire::v1::GetStatusRequest;
use sdm_proto::wire::v1::GetStatusResponse;
use sdm_proto::wire::v1::cluster_service_client::ClusterServiceClient;
use sdm_state::Command;
use sdm_state::command::OpenSession;
use sdm_state::command::SessionOwner;
use sdm_test_member::Crash;
use sdm_test_member::SimulatedDisk;
use sdm_test_support::clock::SimulatedClock;
use sdm_test_support::network::SimulatedNetwork;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::Path;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;

/// The timeout for anything that must happen.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// Raft's timers in tests: shorter than real ones, far longer than an fsync.
pub const TIMING: RaftTiming = RaftTiming { heartbeat_ms: 100, election_ms: 500 };

/// Timers that never start an election during a test.
pub const ENDLESS: RaftTiming = RaftTiming { heartbeat_ms: 100, election_ms: 600_000 };

pub fn secret(text: &str) -> ClusterSecret {
    ClusterSecret::from_bytes(text.as_bytes()).unwrap()
}

/// A command with a countable effect: it opens a client session whose lease outlives the test.
pub fn open_session(nonce: &str) -> Command {
    open_session_for(nonce, 600_000)
}

/// Like `open_session`, with a custom lease.
pub fn open_session_for(nonce: &str, ttl_ms: u64) -> Command {
    let owner = SessionOwner::Client("a test".to_owned());
    Command::OpenSession(OpenSession { owner, ttl_ms, nonce: nonce.to_owned() })
}

/// A transport that reports every failure with the same error kind.
#[derive(Debug)]
struct FailingAs {
    network: SimulatedNetwork,
    kind: io::ErrorKind,
}

impl Transport for FailingAs {
    fn connect(&self, address: String) -> BoxFuture<'static, io::Result<Connection>> {
        let kind = self.kind;
        self.network.connect(address).map(move |made| made.map_err(|error| io::Error::new(kind, error))).boxed()
    }

    fn listen(&self, address: String) -> BoxFuture<'static, io::Result<(String, Incoming)>> {
        self.network.listen(address)
    }
}

/// How a member ends.
enum End {
    InOrder,
    Killed,
}

pub struct Running {
    end: Option<oneshot::Sender<End>>,
    thread: Option<JoinHandle<Option<Result<(), MemberError>>>>,
    core: watch::Receiver<Option<Core>>,
}

impl Running {
    /// The member's core, once it is a member.
    pub async fn core(&self) -> Core {
        let mut core = self.core.clone();
        let found = tokio::time::timeout(TIMEOUT, core.wait_for(Option::is_some)).await;
        found.expect("the member is one in time").expect("the member runs").clone().expect("just seen")
    }

    fn stop(&mut self, end: End) -> Option<Result<(), MemberError>> {
        // The receiver is gone if the member has already stopped.
        let _ = self.end.take()?.send(end);
        // The test's own handles must not keep the data directory locked.
        self.core = watch::channel(None).1;
        self.thread.take()?.join().expect("the member's thread does not panic")
    }

    /// Waits until the member stops by itself.
    pub async fn ended(mut self) -> Result<(), MemberError> {
        let thread = self.thread.take().expect("it runs");
        let keep = self.end.take();
        let outcome = tokio::task::spawn_blocking(move || thread.join()).await.unwrap().expect("no panic");
        drop(keep);
        outcome.expect("it was not killed")
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.stop(End::Killed);
    }
}

/// Members by name, `a` at `a:7400` and so on.
pub struct Cluster {
    pub network: SimulatedNetwork,
    /// Declared before the directory, so that the members are dropped first.
    pub members: BTreeMap<String, Running>,
    dir: tempfile::TempDir,
    channels: BTreeMap<String, Channel>,
    /// Raft's timers of members that start from now on.
    pub timing: RaftTiming,
    /// Simulated disks that replace data directories, by member.
    pub disks: BTreeMap<String, SimulatedDisk>,
    /// The error kind of failed connections, for members that start from now on. Defaults to the network's own error.
    pub failure: Option<io::ErrorKind>,
    /// The clock of members that start from now on; the kernel's when not set.
    pub clock: Option<Arc<dyn Clock>>,
}

impl Cluster {
    pub fn new() -> Self {
        let _ = tracing_subscriber::fmt()
            .with_env_filter(tracing_subscriber::EnvFilter::from_default_env())
            .with_test_writer()
            .try_init();
        Self {
            network: SimulatedNetwork::default(),
            dir: tempfile::tempdir().unwrap(),
            members: BTreeMap::new(),
            channels: BTreeMap::new(),
            timing: TIMING,
            disks: BTreeMap::new(),
            failure: None,
            clock: None,
        }
    }

    /// A founder `a`, and others that joined it.
    pub async fn of(names: &[&str]) -> Self {
        let mut cluster = Self::new();
        cluster.found(names).await;
        cluster
    }

    /// Like `of`, with a clock that the test controls. No lease expires while it stands still.
    pub async fn on_clock(names: &[&str], clock: &SimulatedClock) -> Self {
        let mut cluster = Self::new();
        cluster.clock = Some(Arc::new(clock.clone()));
        cluster.found(names).await;
        cluster
    }

    /// The leader `a` and two followers. Only `c` has timers that expire, so a slow machine causes no election.
    pub async fn with_steady_leader(clock: Option<&SimulatedClock>) -> Self {
        let mut cluster = match clock {
            Some(clock) => Self::on_clock(&["a"], clock).await,
            None => Self::of(&["a"]).await,
        };
        for (name, timing) in [("b", ENDLESS), ("c", TIMING)] {
            cluster.timing = timing;
            cluster.start(name, Start::Join("a:7400".to_owned()));
            cluster.core(name).await;
        }
        cluster
    }

    async fn found(&mut self, names: &[&str]) {
        for (at, name) in names.iter().enumerate() {
            self.start(name, if at == 0 { Start::Bootstrap } else { Start::Join("a:7400".to_owned()) });
            self.members[*name].core().await;
        }
    }

    pub fn data_dir(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// The names of the snapshots in a member's data directory.
    pub fn snapshots(&self, name: &str) -> Vec<String> {
        let entries = std::fs::read_dir(self.data_dir(name).join("snapshots")).unwrap();
        let names = entries.map(|entry| entry.unwrap().file_name().to_string_lossy().into_owned());
        names.filter(|name| name.starts_with("snap-")).collect()
    }

    pub fn config(&self, name: &str, start: Start) -> MemberConfig {
        let mut config = MemberConfig::new(name.parse().unwrap(), format!("{name}:7400"), self.data_dir(name), start);
        config.secret = secret("the secret of this test");
        let network = self.network.host(name);
        config.transport = match self.failure {
            Some(kind) => Arc::new(FailingAs { network, kind }),
            None => Arc::new(network),
        };
        config.timing = self.timing;
        config.disk = self.disks.get(name).map(SimulatedDisk::start);
        if let Some(clock) = &self.clock {
            config.clock = Arc::clone(clock);
        }
        config
    }

    pub fn start(&mut self, name: &str, start: Start) {
        self.start_as(name, self.config(name, start));
    }

    /// Starts a member with this configuration, once its previous run has released the data directory.
    pub fn start_as(&mut self, name: &str, config: MemberConfig) {
        wait_unlocked(&self.data_dir(name));
        self.members.insert(name.to_owned(), run(config));
    }

    /// Stops a member gracefully.
    pub fn stop(&mut self, name: &str) {
        let outcome = self.members.remove(name).expect("it runs").stop(End::InOrder);
        outcome.expect("it was not killed").expect("it ends in order");
    }

    /// Ends a member as SIGKILL does.
    pub fn kill(&mut self, name: &str) {
        self.members.remove(name).expect("it runs").stop(End::Killed);
    }

    /// Cuts a member's power: only what was synced is left of its simulated disk.
    pub fn cut_power(&mut self, name: &str) {
        self.disks[name].crash(Crash::LoseUnsynced);
        self.kill(name);
    }

    pub async fn core(&self, name: &str) -> Core {
        self.members[name].core().await
    }

    /// Proposes until a snapshot is taken and the start of the log is purged.
    pub async fn outgrow_the_log(&mut self) {
        let core = self.core("a").await;
        let deadline = Instant::now() + TIMEOUT;
        let abort = |reason: String| Command::Abort { txn: sdm_proto::ids::TxnId::default(), reason };
        for _ in 0..24 {
            let many = (0..500).map(|_| core.propose(abort(String::new()), deadline));
            for proposed in futures_util::future::join_all(many).await {
                proposed.unwrap();
            }
        }
        // A snapshot is taken after the log grows by some megabytes. It must cover the retained entries and a thousand
        // more, so that those are purged.
        let filler = "x".repeat(200 << 10);
        while !self.snapshots("a").iter().any(|name| snapshot_index(name) > 11_500) {
            core.propose(abort(filler.clone()), deadline).await.unwrap();
        }
        // Raft may need another turn of its loop to notice the snapshot and purge.
        for _ in 0..10 {
            core.propose(abort(String::new()), deadline).await.unwrap();
        }
    }

    /// Partitions a member from all other members, but not from the test's clients.
    pub fn isolate(&self, name: &str) {
        for other in self.members.keys().filter(|other| *other != name) {
            self.network.cut(name, other);
        }
    }

    pub fn client(&mut self, name: &str) -> ClusterServiceClient<InterceptedService<Channel, CallCredentials>> {
        let transport: Arc<dyn Transport> = Arc::new(self.network.host("test"));
        let channel = self
            .channels
            .entry(name.to_owned())
            .or_insert_with(|| channel(&transport, &format!("{name}:7400")).unwrap())
            .clone();
        let credentials = CallCredentials::public(secret("the secret of this test"));
        ClusterServiceClient::with_interceptor(channel, credentials)
    }

    pub async fn status(&mut self, name: &str) -> GetStatusResponse {
        let mut client = self.client(name);
        let status = tokio::time::timeout(TIMEOUT, client.get_status(GetStatusRequest {})).await;
        status.expect("status answers in time").expect("status answers").into_inner()
    }

    /// Waits until a member's status matches `wanted`.
    pub async fn status_until(&mut self, name: &str, wanted: impl Fn(&GetStatusResponse) -> bool) -> GetStatusResponse {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let status = self.status(name).await;
            // On a busy machine, the leader can confirm a status too late, and its other fields then say little.
            let is_late = status.checks.iter().any(|check| check.code == "CLUSTER_SLOW");
            if wanted(&status) && !is_late {
                return status;
            }
            assert!(Instant::now() < deadline, "the status of {name} stays {status:#?}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// The name of the leader that a member sees, confirmed.
    pub async fn leader(&mut self, seen_by: &str) -> String {
        self.status_until(seen_by, |status| status.has_quorum && !status.leader.is_empty()).await.leader
    }
}

fn snapshot_index(name: &str) -> u64 {
    name.rsplit('-').next().and_then(|index| index.parse().ok()).unwrap_or_default()
}

/// Waits until the data directory is unlocked. Killing a runtime leaves the log writer's thread running until it
/// notices that all handles are gone.
fn wait_unlocked(dir: &Path) {
    let Ok(lock) = File::open(dir.join("lock")) else { return };
    lock.lock().unwrap();
}

/// Runs a member on a thread of its own.
pub fn run(config: MemberConfig) -> Running {
    let (end, ending) = oneshot::channel();
    let (found, core) = watch::channel(None);
    let thread = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let outcome = runtime.block_on(async move {
            let (stop, stopped) = oneshot::channel::<()>();
            let ready = {
                let found = found.clone();
                move |core| {
                    found.send_replace(Some(core));
                }
            };
            let stopped = async move {
                // Never sent: only dropped.
                let _ = stopped.await;
                // The data directory is released only when all clones of the core are dropped.
                found.send_replace(None);
            };
            let mut member = Box::pin(sdm_coordinator::run_with(config, stopped, ready));
            tokio::select! {
                outcome = &mut member => Some(outcome),
                end = ending => match end {
                    Ok(End::InOrder) => {
                        drop(stop);
                        Some(member.await)
                    }
                    _ => None,
                },
            }
        });
        // Drop all remaining tasks.
        runtime.shutdown_timeout(TIMEOUT);
        if let Some(Err(error)) = &outcome {
            eprintln!("a member ended: {error}");
        }
        outcome
    });
    Running { end: Some(end), thread: Some(thread), core }
}
