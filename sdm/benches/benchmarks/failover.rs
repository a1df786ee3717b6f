//! Measures the time from a failure of the leader to the next lock grant, which a client requests continuously from
//! another member. The leader is killed, or stopped with SIGSTOP like a silent host. etcd, if it is installed, runs the
//! silent rounds too. The member returns before the next round.
//!
//! ```sh
//! cargo bench -p sdm -- failover     # SDM_BENCH_ROUNDS; SDM_BENCH_CLIENTS=64 for load meanwhile
//! ```

use crate::etcd::Etcd;
use crate::settings::setting;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::lock_service_client::LockServiceClient;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Started;
use sdm_test_cluster::Topology;
use sdm_test_processes::Stopped;
use std::time::Duration;
use std::time::Instant;
use tokio::runtime::Runtime;
use tonic::transport::Channel;
use tonic::transport::Endpoint;

/// Pause before retrying a refused request.
const PAUSE: Duration = Duration::from_millis(2);

/// A request is repeated after this time, because etcd drops a request that it forwarded to a silent leader.
const TRY_TIME: Duration = Duration::from_millis(100);

/// Idle time before a failure, so that connections are open and leases are fresh.
const SETTLE: Duration = Duration::from_secs(2);

/// Timeout for a grant.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A session at one member.
struct Session {
    client: LockServiceClient<Channel>,
    session: v1::SessionKey,
    sequence: u64,
}

impl Session {
    async fn begin(address: &str, round: u64) -> Self {
        let channel = Endpoint::from_shared(format!("http://{address}")).expect("an address").connect_lazy();
        let mut client = LockServiceClient::new(channel);
        let nonce = format!("failover-{}-{round}", std::process::id());
        let request = v1::OpenSessionRequest { label: "failover".to_owned(), ttl_ms: 60_000, nonce };
        let opened = client.open_session(request).await.expect("a session").into_inner();
        Self { client, session: opened.session.expect("its key"), sequence: 0 }
    }

    /// Requests a lock on a free name.
    async fn grant(&mut self, round: u64) -> Result<(), tonic::Status> {
        self.sequence += 1;
        let resource = format!("user/failover/{round}/{}", self.sequence);
        let request = v1::AcquireRequest {
            session: Some(self.session),
            sequence: self.sequence,
            resources: vec![v1::LockedResource { resource, mode: "X".to_owned() }],
            wait_ms: 0,
            why: "failover".to_owned(),
        };
        self.client.acquire(request).await.map(drop)
    }
}

/// Repeats a request until it succeeds, and returns the time since `begun`.
async fn first_grant(begun: Instant, mut grant: impl AsyncFnMut() -> Result<(), tonic::Status>) -> Duration {
    loop {
        match tokio::time::timeout(TRY_TIME, grant()).await {
            Ok(Ok(())) => return begun.elapsed(),
            failure => assert!(begun.elapsed() < TIMEOUT, "no grant after {TIMEOUT:?}: {failure:?}"),
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Kills or stops the leader, and returns the time until another member's next grant.
fn round(cluster: &mut Cluster, runtime: &Runtime, round: u64, silent: bool) -> Duration {
    let leader = cluster.leader();
    let names = cluster.member_names();
    let others: Vec<&String> = names.iter().filter(|name| **name != leader).collect();
    let other = others[usize::try_from(round).expect("few rounds") % others.len()];
    let mut session = runtime.block_on(Session::begin(cluster.address_of(other), round));
    runtime.block_on(session.grant(round)).expect("a grant before anything happens");
    let begun = Instant::now();
    let stopped = silent.then(|| Stopped::new(vec![cluster.pid(&leader)]));
    if !silent {
        cluster.kill(&leader);
    }
    let took = runtime.block_on(first_grant(begun, async || session.grant(round).await));
    match stopped {
        Some(stopped) => stopped.resume(),
        None => cluster.start_node(&leader),
    }
    cluster.await_members(names.len());
    took
}

async fn etcd_round(etcd: &Etcd, round: u64) -> Duration {
    let leader = etcd.leader().await;
    let other = (leader + 1 + usize::try_from(round % 2).expect("0 or 1")) % 3;
    let mut client = etcd.client(other).await.expect("a lease");
    let mut sequence = 0;
    let mut grant = async || {
        sequence += 1;
        client.lock(format!("failover/{round}/{sequence}")).await
    };
    grant().await.expect("a grant before anything happens");
    let begun = Instant::now();
    let _stopped = Stopped::new(vec![etcd.pids()[leader]]);
    first_grant(begun, grant).await
}

/// Runs the rounds, prints their figures and returns the median.
fn measure(what: &str, rounds: std::ops::Range<u64>, mut round: impl FnMut(u64) -> Duration) -> Duration {
    let settled = |number| {
        // A varying pause keeps the failure from always falling at the same point between two heartbeats.
        std::thread::sleep(SETTLE + Duration::from_millis(rand::random_range(0..300)));
        round(number)
    };
    let mut took: Vec<Duration> = rounds.map(settled).collect();
    took.sort_unstable();
    let (median, longest) = (took[took.len() / 2], took[took.len() - 1]);
    println!("{what}: {} rounds, median {} ms, maximum {} ms", took.len(), median.as_millis(), longest.as_millis());
    median
}

fn load(cluster: &Cluster, clients: u64) -> Option<Started> {
    let clients = (clients > 0).then(|| clients.to_string())?;
    Some(cluster.sdm().start(&["bench", "locks", "--clients", &clients, "--seconds", "3600"]))
}

pub fn run() {
    let rounds = setting("SDM_BENCH_ROUNDS", 20);
    let mut cluster = Cluster::start(&Topology { hosts: Vec::new(), ..Topology::three_members() });
    let runtime = Runtime::new().expect("a runtime");
    let load = load(&cluster, setting("SDM_BENCH_CLIENTS", 0));
    measure("sdm, leader killed", 0..rounds, |number| round(&mut cluster, &runtime, number, false));
    let silent =
        measure("sdm, leader silent", rounds..2 * rounds, |number| round(&mut cluster, &runtime, number, true));
    let is_loaded = load.is_some();
    drop((load, cluster));
    if is_loaded || std::process::Command::new("etcd").arg("--version").output().is_err() {
        println!("SKIPPED: the comparison needs etcd (Debian's etcd-server) and runs without load");
        return;
    }
    let etcd = Etcd::start();
    let theirs = measure("etcd, leader silent", 0..rounds, |number| runtime.block_on(etcd_round(&etcd, number)));
    println!("sdm / etcd: {:.2} (target: at most 0.75)", silent.as_secs_f64() / theirs.as_secs_f64());
}
