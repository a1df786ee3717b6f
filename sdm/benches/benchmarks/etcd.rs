//! Runs etcd for comparison: three members on the loopback network that use the same disk as sdm, and clients that lock
//! through etcd's gRPC API. The few required messages are defined by hand.

use sdm_demo_support::Process;
use sdm_demo_support::free_addresses;
use sdm_proto::auth::ClusterSecret;
use sdm_proto::net::Transport;
use sdm_proto::tls::Tls;
use sdm_test_processes::Scratch;
use sdm_test_processes::start_process;
use sdm_test_processes::text;
use sdm_test_processes::until;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;
use std::time::Instant;
use tonic::Status;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic::transport::Endpoint;
use tonic_prost::ProstCodec;

/// Client lease in seconds. It outlasts any run, so no renewal is needed.
const LEASE_SECONDS: i64 = 600;

/// Lock names per client, as in `sdm bench`.
const NAMES: u64 = 64;

/// `etcdserverpb.LeaseGrantRequest`.
#[derive(Clone, Copy, PartialEq, prost::Message)]
struct LeaseGrantRequest {
    #[prost(int64, tag = "1")]
    ttl: i64,
}

/// The used fields of `etcdserverpb.LeaseGrantResponse`.
#[derive(Clone, Copy, PartialEq, prost::Message)]
struct LeaseGrantResponse {
    #[prost(int64, tag = "2")]
    id: i64,
}

/// `etcdserverpb.LeaseRevokeRequest`.
#[derive(Clone, Copy, PartialEq, prost::Message)]
struct LeaseRevokeRequest {
    #[prost(int64, tag = "1")]
    id: i64,
}

/// `v3lockpb.LockRequest`.
#[derive(Clone, PartialEq, prost::Message)]
struct LockRequest {
    #[prost(bytes = "vec", tag = "1")]
    name: Vec<u8>,
    #[prost(int64, tag = "2")]
    lease: i64,
}

/// The used fields of `v3lockpb.LockResponse`.
#[derive(Clone, PartialEq, prost::Message)]
struct LockResponse {
    #[prost(bytes = "vec", tag = "2")]
    key: Vec<u8>,
}

/// `v3lockpb.UnlockRequest`.
#[derive(Clone, PartialEq, prost::Message)]
struct UnlockRequest {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
}

/// The used fields of `etcdserverpb.StatusResponse`.
#[derive(Clone, Copy, PartialEq, prost::Message)]
struct StatusResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<ResponseHeader>,
    #[prost(uint64, tag = "4")]
    leader: u64,
}

/// The used fields of `etcdserverpb.ResponseHeader`.
#[derive(Clone, Copy, PartialEq, prost::Message)]
struct ResponseHeader {
    #[prost(uint64, tag = "2")]
    member_id: u64,
}

/// A response whose fields are ignored.
#[derive(Clone, Copy, PartialEq, prost::Message)]
struct Nothing {}

/// Three members.
pub struct Etcd {
    members: Vec<Process>,
    endpoints: Vec<String>,
    /// Set if clients use TLS.
    tls: Option<Arc<dyn Transport>>,
    // Declared after the processes, so that they exit before it is removed.
    _scratch: Scratch,
}

impl Etcd {
    /// Starts the members with etcd's defaults and waits until they serve.
    pub fn start() -> Self {
        Self::start_with(None)
    }

    /// Like `start`, with mutual TLS if the identities of a member and of a client are given.
    pub fn start_with(identities: Option<(PathBuf, PathBuf)>) -> Self {
        let scheme = if identities.is_some() { "https" } else { "http" };
        let scratch = Scratch::new("etcd");
        let mut endpoints = free_addresses(6).expect("ports are free");
        let peer_addresses = endpoints.split_off(3);
        let peers: Vec<String> =
            peer_addresses.iter().enumerate().map(|(n, peer)| format!("m{n}={scheme}://{peer}")).collect();
        let members = endpoints.iter().zip(&peer_addresses).enumerate().map(|(n, (client, peer))| {
            let mut command = Command::new("etcd");
            let client = format!("{scheme}://{client}");
            let peer = format!("{scheme}://{peer}");
            command.args(["--name", &format!("m{n}"), "--data-dir", text(&scratch.dir(&format!("m{n}")))]);
            command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
            command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
            command.args(["--initial-cluster", &peers.join(","), "--initial-cluster-state", "new"]);
            command.args(["--log-level", "error"]);
            if let Some((member, _)) = &identities {
                command.args(["--client-cert-auth", "--peer-client-cert-auth"]);
                for (flag, file) in [("trusted-ca-file", "ca.pem"), ("cert-file", "cert.pem"), ("key-file", "key.pem")]
                {
                    command.arg(format!("--{flag}")).arg(member.join(file));
                    command.arg(format!("--peer-{flag}")).arg(member.join(file));
                }
            }
            start_process(command, &scratch.join(&format!("m{n}.log")))
        });
        let members = members.collect();
        let tls =
            identities.map(|(_, client)| Tls::open(&client).expect("an identity").transport(&ClusterSecret::default()));
        let etcd = Self { members, endpoints, tls, _scratch: scratch };
        let runtime = tokio::runtime::Runtime::new().expect("a runtime");
        until("etcd serves", || runtime.block_on(etcd.client(0)).map(drop).map_err(|status| status.to_string()));
        etcd
    }

    pub fn pids(&self) -> Vec<u32> {
        self.members.iter().map(Process::pid).collect()
    }

    /// The number of the member that leads.
    pub async fn leader(&self) -> usize {
        for number in 0..self.members.len() {
            let mut client = self.client(number).await.expect("a lease");
            let status: StatusResponse =
                client.call("/etcdserverpb.Maintenance/Status", Nothing {}).await.expect("a status");
            if status.header.is_some_and(|header| header.member_id == status.leader) {
                return number;
            }
        }
        panic!("etcd has no leader");
    }

    pub async fn client(&self, number: usize) -> Result<Client, Status> {
        Client::new(self.channel(&self.endpoints[number % self.endpoints.len()]), number).await
    }

    fn channel(&self, address: &str) -> Channel {
        match &self.tls {
            Some(transport) => sdm_proto::net::channel(transport, address).expect("an address"),
            None => Endpoint::from_shared(format!("http://{address}")).expect("an address").connect_lazy(),
        }
    }

    /// Runs lock and unlock loops in `clients` clients, each with its own lease, over `connections` connections per
    /// member. Returns the sorted latencies in microseconds.
    pub fn measure(&self, clients: u32, connections: u32, time: Duration) -> Vec<u64> {
        // One thread, as `sdm bench` has.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        runtime.block_on(async {
            let channel = |address: &String| self.channel(address);
            let sets: Vec<Vec<Channel>> =
                (0..connections).map(|_| self.endpoints.iter().map(channel).collect()).collect();
            let mut ready = Vec::new();
            for number in 0..clients as usize {
                let set = &sets[number % sets.len()];
                ready.push(Client::new(set[number % set.len()].clone(), number).await.expect("a lease"));
            }
            let end = Instant::now() + time;
            let working: Vec<_> = ready.into_iter().map(|client| tokio::spawn(client.work_until(end))).collect();
            let mut latencies = Vec::new();
            for work in working {
                latencies.extend(work.await.expect("a client does not panic").expect("etcd locks and unlocks"));
            }
            latencies.sort_unstable();
            latencies
        })
    }
}

pub struct Client {
    grpc: Grpc<Channel>,
    number: usize,
    lease: i64,
}

impl Client {
    async fn new(channel: Channel, number: usize) -> Result<Self, Status> {
        let mut client = Self { grpc: Grpc::new(channel), number, lease: 0 };
        let granted: LeaseGrantResponse =
            client.call("/etcdserverpb.Lease/LeaseGrant", LeaseGrantRequest { ttl: LEASE_SECONDS }).await?;
        client.lease = granted.id;
        Ok(client)
    }

    async fn call<Q, A>(&mut self, path: &'static str, request: Q) -> Result<A, Status>
    where
        Q: prost::Message + 'static,
        A: prost::Message + Default + 'static,
    {
        self.grpc.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
        let codec: ProstCodec<Q, A> = ProstCodec::default();
        let path = PathAndQuery::from_static(path);
        self.grpc.unary(tonic::Request::new(request), path, codec).await.map(tonic::Response::into_inner)
    }

    /// Takes a lock and keeps it.
    pub async fn lock(&mut self, name: String) -> Result<(), Status> {
        let request = LockRequest { name: name.into_bytes(), lease: self.lease };
        self.call("/v3lockpb.Lock/Lock", request).await.map(|Nothing {}| ())
    }

    async fn work_until(mut self, end: Instant) -> Result<Vec<u64>, Status> {
        let mut latencies = Vec::new();
        for iteration in 0_u64.. {
            let begun = Instant::now();
            let name = format!("bench/{}/{}", self.number, iteration % NAMES).into_bytes();
            let locked: LockResponse =
                self.call("/v3lockpb.Lock/Lock", LockRequest { name, lease: self.lease }).await?;
            let Nothing {} = self.call("/v3lockpb.Lock/Unlock", UnlockRequest { key: locked.key }).await?;
            if Instant::now() > end {
                break;
            }
            latencies.push(u64::try_from(begun.elapsed().as_micros()).unwrap_or(u64::MAX));
        }
        let Nothing {} = self.call("/etcdserverpb.Lease/LeaseRevoke", LeaseRevokeRequest { id: self.lease }).await?;
        Ok(latencies)
    }
}
