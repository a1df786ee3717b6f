//! Clients pause for longer than their lease while holding a lock, and then write anyway. No lock service can prevent
//! that, but a resource can reject the write if the lock has a fencing token. Runs against an existing sdm cluster or
//! etcd.
//!
//! - `resource`: the protected resource
//! - `etcd`: the etcd client

mod etcd;
mod resource;

use self::etcd::Etcd;
use self::resource::Resource;
use self::resource::Writes;
use crate::workload::Answer;
use crate::workload::Endpoints;
use anyhow::Result;
use rand::RngExt;
use rand::SeedableRng;
use rand::rngs::StdRng;
use sdm_client::services::locks;
use sdm_proto::net::TcpTransport;
use sdm_proto::net::Transport;
use sdm_proto::token::Token;
use sdm_proto::wire::v1;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;
use std::time::Instant;

/// The shortest lease that sdm allows.
const TTL: Duration = Duration::from_secs(3);

const NAMES: u32 = 2;

/// One lock holder in this many pauses.
const STANDS_STILL_ONE_OF: u32 = 4;

/// The time limit of one request, including the wait for the lock.
const TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Clone, Debug)]
pub enum Service {
    /// The addresses of an sdm cluster without a secret.
    Sdm(Vec<String>),
    Etcd(String),
}

#[derive(Clone, Debug)]
pub struct StaleWrites {
    pub service: Service,
    pub without_tokens: bool,
    pub clients: usize,
    pub time: Duration,
    pub seed: u64,
}

impl StaleWrites {
    /// Runs the scenario. It succeeds if the resource accepted no write from a client that had lost its lock.
    pub fn run(self) -> Result<ExitCode> {
        let writes = tokio::runtime::Runtime::new()?.block_on(self.race())?;
        if writes.in_time == 0 {
            anyhow::bail!("no client acquired a lock from {:?}; check that it is running", self.service);
        }
        let Writes { in_time, refused, let_through } = writes;
        if refused + let_through == 0 {
            anyhow::bail!(
                "none of the {in_time} writes came from a client that had lost its lock; increase --seconds \
                     or --clients"
            );
        }
        let verdict = if let_through == 0 { "PASSED" } else { "FAILED" };
        println!(
            "{verdict}: {in_time} writes under the lock, {} stale writes ({refused} refused by their tokens, \
                 {let_through} accepted)",
            refused + let_through
        );
        Ok(if let_through == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }

    async fn race(&self) -> Result<Writes> {
        let resource = Arc::new(Resource::new());
        let end = Instant::now() + self.time;
        let mut working = tokio::task::JoinSet::new();
        for number in 0..self.clients {
            let random = StdRng::seed_from_u64(self.seed.wrapping_add(number as u64));
            let locks = Locks::of(&self.service, number)?;
            let client = Client { locks, random, resource: resource.clone(), shows_tokens: !self.without_tokens };
            working.spawn(client.work_until(end));
        }
        while working.join_next().await.is_some() {}
        Ok(resource.writes())
    }
}

enum Locks {
    Sdm(Endpoints),
    Etcd(Etcd),
}

struct Held {
    lease: Lease,
    ttl: Duration,
    token: Option<Token>,
}

enum Lease {
    Sdm(v1::SessionKey),
    Etcd(i64),
}

impl Locks {
    fn of(service: &Service, number: usize) -> Result<Self> {
        let transport: Arc<dyn Transport> = Arc::new(TcpTransport);
        Ok(match service {
            Service::Sdm(addresses) => Locks::Sdm(Endpoints::over(&transport, addresses, number)?),
            Service::Etcd(address) => Locks::Etcd(Etcd::new(address)?),
        })
    }

    async fn take(&mut self, name: &str) -> Result<Held, String> {
        match self {
            Locks::Sdm(members) => take_from_sdm(members, name).await,
            Locks::Etcd(etcd) => match tokio::time::timeout(TIMEOUT, etcd.lock(name, TTL)).await {
                Ok(Ok((lease, ttl))) => Ok(Held { lease: Lease::Etcd(lease), ttl, token: None }),
                Ok(Err(status)) => Err(status.to_string()),
                Err(_) => Err("not granted in time".to_owned()),
            },
        }
    }

    async fn give_back(&mut self, held: Held) {
        match (self, held.lease) {
            (Locks::Sdm(members), Lease::Sdm(session)) => {
                let request = v1::CloseSessionRequest { session: Some(session) };
                // An expired session is already closed.
                let _ =
                    members.call(TIMEOUT, |channel| async move { locks(channel).close_session(request).await }).await;
            }
            (Locks::Etcd(etcd), Lease::Etcd(lease)) => etcd.revoke(lease).await,
            _ => {}
        }
    }
}

async fn take_from_sdm(members: &mut Endpoints, name: &str) -> Result<Held, String> {
    let nonce = uuid::Uuid::from_bytes(rand::random()).to_string();
    let call = |channel| {
        let ttl_ms = u64::try_from(TTL.as_millis()).unwrap_or(u64::MAX);
        let request = v1::OpenSessionRequest { label: "stale writes".to_owned(), ttl_ms, nonce: nonce.clone() };
        async move { locks(channel).open_session(request).await }
    };
    let (session, ttl) = match members.call(TIMEOUT, call).await.0 {
        Answer::Done(v1::OpenSessionResponse { session: Some(session), ttl_ms, .. }) => {
            (session, Duration::from_millis(ttl_ms))
        }
        other => return Err(format!("no session: {other:?}")),
    };
    let call = |channel| {
        let locked = v1::LockedResource { resource: format!("user/stale/{name}"), mode: "X".to_owned() };
        let (session, resources) = (Some(session), vec![locked]);
        let wait_ms = u64::try_from(TTL.as_millis()).unwrap_or(u64::MAX);
        let request = v1::AcquireRequest { session, sequence: 1, resources, wait_ms, why: String::new() };
        async move { locks(channel).acquire(request).await }
    };
    match members.call(TIMEOUT, call).await.0 {
        Answer::Done(granted) => {
            let token = granted.token.parse().map_err(|_| format!("invalid token {:?}", granted.token))?;
            Ok(Held { lease: Lease::Sdm(session), ttl, token: Some(token) })
        }
        other => Err(format!("{other:?}")),
    }
}

struct Client {
    locks: Locks,
    random: StdRng,
    resource: Arc<Resource<Token>>,
    shows_tokens: bool,
}

impl Client {
    async fn work_until(mut self, end: Instant) {
        while Instant::now() < end {
            let name = format!("thing-{}", self.random.random_range(0..NAMES));
            let held = match self.locks.take(&name).await {
                Ok(held) => held,
                Err(why) => {
                    tracing::debug!(why, "no lock");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                    continue;
                }
            };
            let read = self.resource.read(&name, held.token.filter(|_| self.shows_tokens));
            // A paused client can neither renew its lease nor check the time.
            let still = match self.random.random_range(0..STANDS_STILL_ONE_OF) {
                0 => held.ttl * 2,
                _ => Duration::from_millis(self.random.random_range(0..50)),
            };
            tokio::time::sleep(still).await;
            self.resource.write(&name, read);
            self.locks.give_back(held).await;
        }
    }
}
