//! The startup and shutdown sequence of a member.
//!
//! ```text
//!  data directory ─ listen ─ identity (read, bootstrap or join) ─ Raft ─ internal services ─ admission ─ public API
//! ```

use crate::config::MemberConfig;
use crate::config::Start;
use crate::consensus::core::Core;
use crate::consensus::identity_check;
use crate::consensus::identity_check::LocalIdentity;
use crate::consensus::peers::Peers;
use crate::error::MemberError;
use crate::http;
use crate::lifecycle::bootstrap;
use crate::lifecycle::join;
use crate::lifecycle::setup_marker::SetupMarker;
use crate::lifecycle::setup_marker::SetupStep;
use crate::lifecycle::start_counter::StartCounter;
use crate::lifecycle::tasks::Tasks;
use crate::metrics::MemberMetrics;
use crate::query_pool::QueryPool;
use crate::server;
use crate::server::readiness::ReadinessGate;
use crate::server::readiness::Stage;
use futures_util::future::LocalBoxFuture;
use sdm_proto::auth::OwnIdentity;
use sdm_proto::auth::PeerIdentity;
use sdm_proto::net::Incoming;
use sdm_proto::tls::Role;
use sdm_raft_store::Identity;
use sdm_raft_store::IdentityFile;
use sdm_raft_store::MemberDisk;
use sdm_raft_store::disk::Closed;
use sdm_raft_store::identity::IdentityError;
use sdm_server::http::HttpListener;
use sdm_server::metrics::GrpcMetrics;
use std::net::IpAddr;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tonic_health::server::HealthReporter;

/// The timeout for the leadership transfer and for open calls at shutdown.
const CLOSE_TIME: Duration = Duration::from_secs(4);

/// Runs a member until `shutdown` completes or the member fails. On return, the data directory can be opened again.
pub async fn run(config: MemberConfig, shutdown: impl Future<Output = ()> + Send) -> Result<(), MemberError> {
    run_with(config, shutdown, |_| ()).await
}

/// Like [`run`], but passes the [`Core`] to `ready` once this process is a member. The data directory stays locked
/// while a clone of it exists.
pub async fn run_with(
    config: MemberConfig,
    shutdown: impl Future<Output = ()> + Send,
    ready: impl FnOnce(Core) + Send,
) -> Result<(), MemberError> {
    run_boxed(config, Box::pin(shutdown), Box::new(ready)).await
}

/// Neither generic nor `async`, so that the member is compiled once, here, and not again in each program that runs it.
#[inline(never)]
fn run_boxed<'a>(
    config: MemberConfig,
    shutdown: LocalBoxFuture<'a, ()>,
    ready: Box<dyn FnOnce(Core) + 'a>,
) -> LocalBoxFuture<'a, Result<(), MemberError>> {
    Box::pin(async move {
        if let Some(tls) = config.transport.tls() {
            tls.check_server(Role::Member, config.name.as_str()).map_err(MemberError::Refused)?;
        }
        // First, so that health probes get an answer while a large log loads.
        let http = listen_http(&config).await?;
        let disk = match &config.disk {
            Some(disk) => disk.clone(),
            None => MemberDisk::open(&config.data_dir).await?,
        };
        let closed = disk.closed();
        let outcome = run_on(config, disk, http, shutdown, ready).await;
        wait_released(closed).await;
        tracing::debug!("released the data directory");
        outcome
    })
}

/// Waits until the data directory is released.
pub(super) async fn wait_released(closed: Closed) {
    if tokio::time::timeout(CLOSE_TIME, closed.wait()).await.is_err() {
        tracing::warn!("the data directory is still in use and will be released when the process exits");
    }
}

async fn run_on(
    config: MemberConfig,
    disk: MemberDisk,
    http: Option<HttpListener>,
    shutdown: impl Future<Output = ()>,
    ready: impl FnOnce(Core),
) -> Result<(), MemberError> {
    let setup_marker = SetupMarker::of(&disk);
    let known = IdentityFile::of(&disk).read().await?;
    let pending = next_step(&config, &disk, known.as_ref(), &setup_marker).await?;
    refuse_exposed(&config)?;
    let (bound, incoming) = listen(&config).await?;
    let address = reachable_at(&config, &bound)?;
    tracing::info!(name = %config.name, %bound, %address, "listening");

    let health = HealthReporter::new();
    server::health::begin(&health).await;
    let gate = ReadinessGate::new(server::standard(&health), QueryPool::new(disk.pool()));
    let closing = CancellationToken::new();
    let grpc = GrpcMetrics::default();
    let serving = serve(gate.clone(), grpc.clone(), incoming, closing.clone());

    let mut life =
        Member { config, disk, setup_marker, address, health, gate, grpc, http, closing: closing.clone(), tasks: None };
    let mut serving = std::pin::pin!(serving);
    let outcome = tokio::select! {
        outcome = life.live(known, pending, ready) => outcome,
        served = &mut serving => Err(served.err().unwrap_or_else(|| MemberError::Serve("unexpected exit".to_owned()))),
        () = shutdown => {
            tracing::info!("shutting down");
            Ok(())
        }
    };
    let close = async {
        if outcome.is_ok()
            && let Some(tasks) = life.tasks.as_ref()
        {
            tasks.hand_over().await;
        }
        closing.cancel();
    };
    // The port keeps serving until the last call has ended.
    let (served, ()) = tokio::join!(tokio::time::timeout(CLOSE_TIME, serving), close);
    if served.is_err() {
        tracing::warn!("timed out waiting for open calls to finish");
    }
    tracing::debug!("the port is closed");
    life.end().await;
    outcome
}

/// Determines the remaining setup step and records it before it starts.
async fn next_step(
    config: &MemberConfig,
    disk: &MemberDisk,
    known: Option<&Identity>,
    file: &SetupMarker,
) -> Result<Option<SetupStep>, MemberError> {
    let pending = file.read().await?;
    if let Some(identity) = known {
        if identity.name != config.name.as_str() {
            let requested = config.name.to_string();
            return Err(MemberError::AnotherName { found: identity.name.clone(), requested });
        }
        if let (Start::Join(via), Some(SetupStep::Joining { incarnation, .. })) = (&config.start, &pending) {
            // This member has an id but is not admitted yet. The member that it asked first may be gone.
            let via = via.clone();
            tracing::info!(via, "this member is not admitted yet, requesting admission");
            let next = SetupStep::Joining { via, stay_learner: config.stay_learner, incarnation: *incarnation };
            file.write(next.clone()).await?;
            return Ok(Some(next));
        }
        if config.start != Start::Resume {
            tracing::info!(
                name = identity.name,
                node = identity.node_id,
                "the data directory already contains a member, resuming it (--join only adds an address for \
                     the identity check)"
            );
        }
        return Ok(pending);
    }
    IdentityFile::of(disk).refuse_leftover_data().await?;
    if StartCounter::of(disk).read().await? > 0 {
        return Err(IdentityError::Gone("a start counter").into());
    }
    let next = match (&config.start, pending) {
        (Start::Resume, None) => return Err(MemberError::NothingThere(config.data_dir.clone())),
        (Start::Resume, Some(pending)) | (Start::Bootstrap, Some(pending @ SetupStep::FoundingWith { .. })) => pending,
        (Start::Bootstrap, _) => SetupStep::Founding,
        // Keep the incarnation, so that an id from an earlier try is reused.
        (Start::Join(via), Some(SetupStep::Joining { incarnation, .. })) => {
            SetupStep::Joining { via: via.clone(), stay_learner: config.stay_learner, incarnation }
        }
        (Start::Join(via), _) => SetupStep::Joining {
            via: via.clone(),
            stay_learner: config.stay_learner,
            incarnation: bootstrap::random_uuid(),
        },
    };
    file.write(next.clone()).await?;
    Ok(Some(next))
}

fn host_of(address: &str) -> &str {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.trim_start_matches('[').trim_end_matches(']')
}

/// Without TLS or a secret, any client that reaches the port would control the storage.
fn refuse_exposed(config: &MemberConfig) -> Result<(), MemberError> {
    let host = host_of(&config.listen);
    let loopback = host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
    if loopback || config.secret.is_set() || config.transport.tls().is_some() {
        Ok(())
    } else {
        Err(MemberError::Exposed(config.listen.clone()))
    }
}

async fn listen(config: &MemberConfig) -> Result<(String, Incoming), MemberError> {
    let listening = config.transport.listen(config.listen.clone()).await;
    listening.map_err(|source| MemberError::Listen { address: config.listen.clone(), source })
}

async fn listen_http(config: &MemberConfig) -> Result<Option<HttpListener>, MemberError> {
    let Some(address) = &config.http_listen else { return Ok(None) };
    HttpListener::start(&config.transport, address, http::startup_router()).await.map(Some).map_err(MemberError::Http)
}

/// The address that peers connect to.
fn reachable_at(config: &MemberConfig, bound: &str) -> Result<String, MemberError> {
    let address = config.advertise.clone().unwrap_or_else(|| bound.to_owned());
    let anywhere = host_of(&address).parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified());
    let port = address.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok()).unwrap_or_default();
    if anywhere || port == 0 { Err(MemberError::NotReachable(address)) } else { Ok(address) }
}

async fn serve(
    gate: ReadinessGate,
    grpc: GrpcMetrics,
    incoming: Incoming,
    closing: CancellationToken,
) -> Result<(), MemberError> {
    let serving =
        sdm_server::grpc::counted_server(grpc).serve_with_incoming_shutdown(gate, incoming, closing.cancelled_owned());
    serving.await.map_err(|error| MemberError::Serve(error.to_string()))
}

/// The state of a member from startup to shutdown.
struct Member {
    config: MemberConfig,
    disk: MemberDisk,
    setup_marker: SetupMarker,
    address: String,
    health: HealthReporter,
    gate: ReadinessGate,
    grpc: GrpcMetrics,
    http: Option<HttpListener>,
    closing: CancellationToken,
    tasks: Option<Tasks>,
}

impl Member {
    /// Obtains an identity if there is none, then runs the member until it stops.
    async fn live(
        &mut self,
        known: Option<Identity>,
        pending: Option<SetupStep>,
        ready: impl FnOnce(Core),
    ) -> Result<(), MemberError> {
        let own = OwnIdentity::default();
        let peers = Peers::new(self.config.transport.clone(), self.config.secret.clone(), own.clone());
        // A restarted member may have voted before, and its data directory may be an old copy.
        let is_restart = known.is_some();
        let identity = match (known, &pending) {
            (Some(identity), _) => identity,
            (None, pending) => self.new_identity(&peers, pending.as_ref()).await?,
        };
        own.set(PeerIdentity {
            cluster_id: identity.cluster_id.to_string(),
            epoch: identity.epoch,
            name: format!("member/{}", identity.node_id),
        });
        let opened = sdm_raft_store::open(&self.disk).await?;
        let start_counter = StartCounter::of(&self.disk);
        let local = LocalIdentity {
            incarnation: identity.incarnation.to_string(),
            address: self.address.clone(),
            starts: AtomicU64::new(start_counter.read().await?),
            ..LocalIdentity::default()
        };
        let tasks =
            Tasks::start(&self.config, opened, self.disk.pool(), peers, local, !is_restart, self.closing.clone())
                .await?;
        let tasks = self.tasks.insert(tasks);
        if is_restart && pending.is_none() && tasks.core.inner.local.begin.log_end.is_none() {
            return Err(MemberError::LogGone);
        }
        let core = tasks.core.clone();
        self.gate.allow_raft(!is_restart);
        self.gate.open(Stage::Joining, server::all(&core, &self.health));
        if let Some(listener) = &self.http {
            let metrics = MemberMetrics::new(&core, &self.config, &self.grpc);
            tasks.spawn(metrics.clone().run());
            listener.set_routes(http::router(&core, &self.gate, metrics));
        }

        let activation = Activation { core: core.clone(), gate: self.gate.clone(), start_counter, is_restart };
        let via = match &self.config.start {
            Start::Join(via) => Some(via.clone()),
            Start::Bootstrap | Start::Resume => None,
        };
        let mut activation = std::pin::pin!(activation.begin(via));
        let mut is_active = false;
        {
            // A restarted member shows its local state while it waits for the others.
            let becoming = become_member(core.clone(), &identity, &self.address, pending, &self.setup_marker);
            let mut becoming = std::pin::pin!(becoming);
            // A removal may commit after the first check-in. Without further check-ins, the member would wait forever.
            let mut staying = std::pin::pin!(identity_check::monitor(&core));
            loop {
                tokio::select! {
                    took = &mut activation, if !is_active => {
                        took?;
                        is_active = true;
                        tasks.enable_elections();
                    }
                    refusal = &mut staying, if is_active => return Err(MemberError::Refused(refusal)),
                    became = &mut becoming => {
                        became?;
                        break;
                    }
                    failed = tasks.failed() => return Err(failed),
                }
            }
        }
        self.gate.admit(Stage::Open);
        tasks.serve(self.health.clone());
        tracing::info!(node = identity.node_id, name = identity.name, cluster = %identity.cluster_id, "this process is a member");
        ready(core);
        if !is_active {
            tokio::select! {
                took = &mut activation => took?,
                failed = tasks.failed() => return Err(failed),
            }
            tasks.enable_elections();
        }
        Err(tasks.failed().await)
    }

    async fn new_identity(&self, peers: &Peers, pending: Option<&SetupStep>) -> Result<Identity, MemberError> {
        let identity = match pending {
            None => return Err(MemberError::NothingThere(self.config.data_dir.clone())),
            Some(SetupStep::Founding | SetupStep::FoundingWith { .. }) => bootstrap::new_identity(&self.config.name),
            Some(SetupStep::Joining { via, incarnation, .. }) => {
                let name = &self.config.name;
                let level = self.config.feature_level_max;
                join::ask_for_id(peers, name, via, &self.address, *incarnation, level).await?
            }
        };
        IdentityFile::of(&self.disk).write(&identity).await?;
        tracing::info!(node = identity.node_id, cluster = %identity.cluster_id, "wrote the member identity to the data directory");
        Ok(identity)
    }

    /// Stops the tasks and releases the data directory.
    async fn end(self) {
        if let Some(tasks) = self.tasks {
            tasks.end().await;
            tracing::debug!("stopped Raft and the background tasks");
        }
        // The routes hold the core, which holds the data directory.
        self.gate.open(Stage::Starting, tonic::service::Routes::default());
    }
}

/// Finishes the pending setup and waits until this member is in the Raft membership.
async fn become_member(
    core: Core,
    identity: &Identity,
    address: &str,
    pending: Option<SetupStep>,
    file: &SetupMarker,
) -> Result<(), MemberError> {
    match &pending {
        Some(SetupStep::Founding | SetupStep::FoundingWith { .. }) => {
            bootstrap::initialize(core.raft(), identity, address).await?
        }
        Some(SetupStep::Joining { via, stay_learner, .. }) => {
            let role = join::ask_for_admission(&core, via, *stay_learner).await?;
            tracing::info!(role, "admitted");
        }
        None => {}
    }
    let mut leadership = core.leadership().clone();
    if leadership.wait_for(|now| now.raft_members.contains_key(&identity.node_id)).await.is_err() {
        return Err(MemberError::Raft("unexpected exit".to_owned()));
    }
    // Skip this if an earlier start founded the cluster. This member may have been removed since, and would wait in
    // vain.
    let is_founding = matches!(pending, Some(SetupStep::Founding | SetupStep::FoundingWith { .. }));
    if is_founding && core.view().state.meta.cluster_id != Some(identity.cluster_id) {
        bootstrap::found(&core, identity, address).await?;
    }
    if let Some(SetupStep::FoundingWith { changes }) = &pending {
        bootstrap::record_certificates(&core, changes).await?;
    }
    if pending.is_some() {
        file.clear().await?;
    }
    Ok(())
}

/// Verifies and counts this start, then lets the member vote and accept entries.
struct Activation {
    core: Core,
    gate: ReadinessGate,
    start_counter: StartCounter,
    is_restart: bool,
}

impl Activation {
    async fn begin(self, via: Option<String>) -> Result<(), MemberError> {
        if self.is_restart {
            identity_check::verify_before_voting(&self.core, via.as_deref()).await.map_err(MemberError::Refused)?;
        }
        // Count the start before acknowledging anything, so that an older copy of the directory has a lower count.
        let starts = &self.core.inner.local.starts;
        let number = starts.load(Ordering::Acquire) + 1;
        self.start_counter.write(number).await?;
        starts.store(number, Ordering::Release);
        self.gate.allow_raft(true);
        tracing::info!(start = number, "this member now takes part in Raft");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use sdm_test_member::SimulatedDisk;
    use uuid::Uuid;

    #[tokio::test]
    async fn unadmitted_member_rejoins_at_latest_address_with_old_incarnation() {
        let disk = SimulatedDisk::new().start();
        let file = SetupMarker::of(&disk);
        let incarnation = Uuid::from_u128(7);
        let joining = |via: &str, stay_learner| SetupStep::Joining { via: via.to_owned(), stay_learner, incarnation };
        file.write(joining("a:7400", false)).await.unwrap();
        let identity = Identity {
            node_id: 3,
            name: "c".to_owned(),
            incarnation,
            ..bootstrap::new_identity(&"c".parse().unwrap())
        };
        let config = |start| MemberConfig::new("c".parse().unwrap(), "c:7400", "in memory", start);

        let resumed = next_step(&config(Start::Resume), &disk, Some(&identity), &file).await.unwrap();
        assert_eq!(resumed, Some(joining("a:7400", false)));
        let mut elsewhere = config(Start::Join("b:7400".to_owned()));
        elsewhere.stay_learner = true;
        let next = next_step(&elsewhere, &disk, Some(&identity), &file).await.unwrap();
        assert_eq!(next, Some(joining("b:7400", true)));
        assert_eq!(file.read().await.unwrap(), next, "the next start knows it, too");
        // An admitted member ignores the start flags.
        file.clear().await.unwrap();
        assert_eq!(next_step(&elsewhere, &disk, Some(&identity), &file).await.unwrap(), None);
    }
}
