//! Starts and stops a worker: opens the data directory, listens, and runs the gateway, the supervisor and the gRPC
//! server until shutdown or a refusal by the cluster.

use super::attempt::AttemptContext;
use super::first_luns::FirstLuns;
use super::lockspaces::Lockspaces;
use super::reconciler::Supervisor;
use super::unreaped::Unreaped;
use super::write_queue::WriteQueue;
use crate::assignment::allowed_paths::AllowedPaths;
use crate::data_dir::DataDir;
use crate::data_dir::DataDirError;
use crate::data_dir::DiskDataDir;
use crate::data_dir::LeftoverProcesses;
use crate::data_dir::Membership;
use crate::gateway::Gateway;
use crate::gateway::GatewayError;
use crate::gateway::GatewaySettings;
use crate::gateway::Outbox;
use crate::http;
use crate::metrics::WorkerMetrics;
use crate::process::IoProcesses;
use crate::transfer::Inspector;
use crate::transfer::ProgressBoard;
use crate::transfer::PullClient;
use crate::transfer::Tickets;
use crate::transfer::TransferServer;
use futures_util::future::BoxFuture;
use sdm_host_io::runs::Claim;
use sdm_proto::auth::ClusterSecret;
use sdm_proto::auth::OwnIdentity;
use sdm_proto::auth::PeerIdentity;
use sdm_proto::ids::ClusterId;
use sdm_proto::net::Incoming;
use sdm_proto::net::Transport;
use sdm_proto::refusal::Refusal;
use sdm_proto::runtime::BlockingPool;
use sdm_proto::runtime::Clock;
use sdm_proto::tls::Role;
use sdm_server::http::HttpListener;
use std::future::Future;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

/// How long a starting worker waits for its predecessor's I/O processes. Only those stuck in the kernel outlive it.
/// They write to names that are never reused, and in-place changes and all work on their LUNs wait for them.
const EARLIER_PROCESSES_WAIT_MS: u64 = 2_000;

/// The polling interval during that wait.
const EARLIER_PROCESSES_LOOK_MS: u64 = 20;

/// The polling interval afterwards.
const STUCK_PROCESSES_LOOK_MS: u64 = 1_000;

/// How long a stopping worker waits for its processes and streams to end.
const ENDING_WAIT: Duration = Duration::from_secs(3);

/// How long it then waits to leave its lockspaces, which takes sanlock up to three seconds.
const LEAVING_WAIT: Duration = Duration::from_secs(5);

#[derive(Debug, Clone)]
pub struct WorkerConfig {
    /// The cluster refuses a second live worker with the same name.
    pub name: String,
    /// The `host:port` to listen on. Port 0 picks a free port.
    pub listen: String,
    /// The `host:port` of the HTTP listener, if there is one.
    pub http_listen: Option<String>,
    /// The address that peers connect to, if it differs from `listen`.
    pub advertise: Option<String>,
    /// Created if missing.
    pub data_dir: PathBuf,
    /// `host:port` of members, any of them.
    pub coordinators: Vec<String>,
    /// Moves the worker to this cluster, which was restored from a backup.
    pub readmit: Option<ClusterId>,
    /// The path prefixes that the worker may access. Empty means all.
    pub reach: Vec<PathBuf>,
    /// The number of job slots. The cluster queues further jobs.
    pub max_jobs: u32,
    /// The caller must ensure that a worker without TLS or a secret listens only on loopback.
    pub secret: ClusterSecret,
    pub transport: Arc<dyn Transport>,
    /// The clock for leases.
    pub clock: Arc<dyn Clock>,
    pub processes: Arc<dyn IoProcesses>,
    /// Runs short blocking work on the data directory.
    pub pool: BlockingPool,
}

/// Why a worker stopped without a shutdown request.
#[derive(Debug, thiserror::Error)]
pub enum WorkerError {
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error("cannot listen at {address}")]
    Listen {
        address: String,
        #[source]
        source: io::Error,
    },
    #[error("{0}")]
    Config(String),
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error("the worker's server failed")]
    Server(#[source] Box<dyn std::error::Error + Send + Sync>),
}

impl From<GatewayError> for WorkerError {
    fn from(error: GatewayError) -> Self {
        match error {
            GatewayError::Refused(refusal) => Self::Refused(refusal),
            GatewayError::DataDir(error) => Self::DataDir(error),
        }
    }
}

/// Runs a worker until `shutdown` completes.
///
/// # Errors
/// The directory or the address cannot be used, or the cluster definitely refuses this worker.
pub async fn run(config: WorkerConfig, shutdown: impl Future<Output = ()> + Send) -> Result<(), WorkerError> {
    run_with(config, shutdown, std::future::pending(), CancellationToken::new()).await
}

/// Like [`run`], but polls `heartbeat` in the supervisor's task. It therefore starts when the worker has started, and
/// makes no progress while the supervisor is blocked. `admitted` is cancelled when the worker has its first session.
pub async fn run_with(
    config: WorkerConfig,
    shutdown: impl Future<Output = ()> + Send,
    heartbeat: impl Future<Output = !> + Send + 'static,
    admitted: CancellationToken,
) -> Result<(), WorkerError> {
    let path = config.data_dir.clone();
    let data_dir = config
        .pool
        .run(move || DiskDataDir::open(&path))
        .await
        .unwrap_or_else(|source| Err(DataDirError::Io { action: "open", path: config.data_dir.clone(), source }))?;
    run_boxed(config, Arc::new(data_dir), Box::pin(shutdown), Box::pin(heartbeat), admitted).await
}

/// Like [`run`], with a data directory that is already open. `config.data_dir` is ignored.
pub async fn run_in_data_dir(
    config: WorkerConfig,
    data_dir: Arc<dyn DataDir>,
    shutdown: impl Future<Output = ()> + Send,
) -> Result<(), WorkerError> {
    run_boxed(config, data_dir, Box::pin(shutdown), Box::pin(std::future::pending()), CancellationToken::new()).await
}

/// Neither generic nor `async`, so that the worker is compiled once, here, and not again in each program that runs it.
#[inline(never)]
fn run_boxed<'a>(
    config: WorkerConfig,
    data_dir: Arc<dyn DataDir>,
    shutdown: BoxFuture<'a, ()>,
    heartbeat: BoxFuture<'static, !>,
    admitted: CancellationToken,
) -> BoxFuture<'a, Result<(), WorkerError>> {
    Box::pin(serve(config, data_dir, shutdown, heartbeat, admitted))
}

async fn serve(
    config: WorkerConfig,
    data_dir: Arc<dyn DataDir>,
    mut shutdown: BoxFuture<'_, ()>,
    heartbeat: BoxFuture<'static, !>,
    admitted: CancellationToken,
) -> Result<(), WorkerError> {
    if config.coordinators.is_empty() {
        return Err(WorkerError::Config("a worker needs the address of at least one coordinator".to_owned()));
    }
    if let Some(tls) = config.transport.tls() {
        tls.check_server(Role::Worker, &config.name)?;
    }
    let (address, incoming) = config
        .transport
        .listen(config.listen.clone())
        .await
        .map_err(|source| WorkerError::Listen { address: config.listen.clone(), source })?;
    let claim = config.processes.hypervisor().map(|_| config.processes.run_dir().claim()).transpose()?;
    let http = match &config.http_listen {
        Some(address) => Some(HttpListener::start(&config.transport, address, http::startup_router()).await?),
        None => None,
    };
    if let Some(cluster) = config.readmit {
        readmit(&data_dir, cluster, config.pool).await?;
    }
    let worker = data_dir.identity().worker;
    tracing::info!(address, %worker, name = config.name, "listening");
    let remains = tokio::select! {
        () = &mut shutdown => return Ok(()),
        remains = await_earlier_processes(&data_dir, config.pool, &config.clock) => remains,
    };
    let (gone, predecessor) = watch::channel(remains);
    let watching = watch_stuck_processes(Arc::clone(&data_dir), config.pool, Arc::clone(&config.clock), gone);
    let _watching = AbortOnDropHandle::new(tokio::spawn(watching));
    Parts::new(config, data_dir, address, WriteQueue::new(predecessor), http.as_ref(), claim)
        .run(incoming, shutdown, heartbeat, admitted)
        .await
}

/// Replaces the cluster that the data directory belongs to.
async fn readmit(data_dir: &Arc<dyn DataDir>, cluster: ClusterId, pool: BlockingPool) -> Result<(), WorkerError> {
    let known = data_dir.membership().map(|of| of.cluster_id);
    let wanted = cluster.to_string();
    if known.as_ref() == Some(&wanted) {
        return Ok(());
    }
    tracing::warn!(from = known, to = wanted, "readmitting this worker to another cluster because of --readmit");
    let data_dir = Arc::clone(data_dir);
    let membership = Membership { cluster_id: wanted, epoch: 0, last_session: 0 };
    let written = pool.run(move || data_dir.join(&membership)).await;
    Ok(written
        .unwrap_or_else(|source| Err(DataDirError::Io { action: "write", path: "worker.json".into(), source }))?)
}

/// Waits a limited time for the I/O processes of an earlier worker process, and returns those that are left.
async fn await_earlier_processes(
    data_dir: &Arc<dyn DataDir>,
    pool: BlockingPool,
    clock: &Arc<dyn Clock>,
) -> LeftoverProcesses {
    let give_up_ms = clock.now_ms() + EARLIER_PROCESSES_WAIT_MS;
    loop {
        let looked_at = Arc::clone(data_dir);
        // The pool fails only while the runtime ends.
        let remains = pool.run(move || looked_at.earlier_processes()).await.unwrap_or_default();
        let now_ms = clock.now_ms();
        if remains.is_nothing() {
            return remains;
        }
        if now_ms >= give_up_ms {
            tracing::warn!(paths = ?remains.paths, "I/O processes of an earlier worker have not exited; their storage hangs");
            return remains;
        }
        clock.sleep_until(now_ms + EARLIER_PROCESSES_LOOK_MS).await;
    }
}

/// Polls until the leftover processes have exited, and publishes each result.
async fn watch_stuck_processes(
    data_dir: Arc<dyn DataDir>,
    pool: BlockingPool,
    clock: Arc<dyn Clock>,
    left: watch::Sender<LeftoverProcesses>,
) {
    while !left.borrow().is_nothing() {
        clock.sleep_until(clock.now_ms() + STUCK_PROCESSES_LOOK_MS).await;
        let looked_at = Arc::clone(&data_dir);
        let Ok(remains) = pool.run(move || looked_at.earlier_processes()).await else { continue };
        if remains.is_nothing() {
            tracing::info!("the I/O processes of an earlier worker have exited");
        }
        left.send_replace(remains);
    }
    // Keep the sender alive for later receivers.
    std::future::pending::<()>().await;
}

/// The parts of a worker before they run.
struct Parts {
    gateway: Gateway,
    supervisor: Supervisor,
    lockspaces: Lockspaces,
    server: TransferServer,
    stop: CancellationToken,
}

impl Parts {
    fn new(
        config: WorkerConfig,
        data_dir: Arc<dyn DataDir>,
        address: String,
        write_queue: WriteQueue,
        http: Option<&HttpListener>,
        claim: Option<Claim>,
    ) -> Self {
        let identity = OwnIdentity::default();
        // A worker that is being readmitted does not know the cluster's epoch yet.
        if let Some(membership) = data_dir.membership().filter(|of| of.epoch > 0) {
            let name = format!("worker/{}", data_dir.identity().worker);
            identity.set(PeerIdentity { cluster_id: membership.cluster_id, epoch: membership.epoch, name });
        }
        let tickets = Tickets::default();
        let progress = ProgressBoard::default();
        let outbox = Outbox::default();
        let lock = data_dir.children_lock();
        let name = Arc::from(config.name.as_str());
        let settings = GatewaySettings {
            name: config.name,
            address: config.advertise.unwrap_or(address),
            reach: config.reach.iter().map(|path| path.to_string_lossy().into_owned()).collect(),
            runs_vms: config.processes.hypervisor().is_some(),
            max_jobs: config.max_jobs,
            coordinators: config.coordinators,
            secret: config.secret.clone(),
            identity: identity.clone(),
            data_dir: Arc::clone(&data_dir),
            transport: Arc::clone(&config.transport),
            clock: Arc::clone(&config.clock),
            pool: config.pool,
        };
        let metrics = Arc::new(WorkerMetrics::default());
        let reach = AllowedPaths::new(config.reach.clone());
        let inspector = Inspector::new(Arc::clone(&config.processes), metrics.io.clone(), lock.clone(), reach.clone());
        let (gateway, desired) = Gateway::new(settings, outbox.clone());
        if let Some(listener) = http {
            listener.set_routes(http::router(
                desired.clone(),
                Arc::clone(&metrics),
                &config.transport,
                listener.is_public(),
            ));
        }
        let pull = PullClient {
            transport: config.transport,
            secret: config.secret.clone(),
            identity: identity.clone(),
            clock: Arc::clone(&config.clock),
        };
        let first_luns = FirstLuns::default();
        let lockspaces = Lockspaces {
            daemon: config.processes.lease_daemon(),
            data_dir,
            pool: config.pool,
            clock: Arc::clone(&config.clock),
            reach,
            outbox: outbox.clone(),
            desired: desired.clone(),
            first_luns: first_luns.clone(),
        };
        let context = AttemptContext {
            processes: config.processes,
            lock,
            clock: config.clock,
            tickets: tickets.clone(),
            progress: progress.clone(),
            pull,
            name,
            unreaped: Unreaped::default(),
            write_queue,
            metrics: Arc::clone(&metrics),
            live_order_ended: Arc::default(),
            first_luns,
        };
        Self {
            gateway,
            lockspaces,
            supervisor: Supervisor::new(context, config.reach, outbox, desired, claim),
            server: TransferServer {
                secret: config.secret,
                identity,
                tickets,
                progress,
                inspector,
                metrics: metrics.grpc.clone(),
            },
            stop: CancellationToken::new(),
        }
    }

    async fn run(
        self,
        incoming: Incoming,
        shutdown: impl Future<Output = ()>,
        heartbeat: BoxFuture<'static, !>,
        admitted: CancellationToken,
    ) -> Result<(), WorkerError> {
        let Self { mut gateway, supervisor, lockspaces, server, stop } = self;
        let mut desired = lockspaces.desired.clone();
        let _admission = AbortOnDropHandle::new(tokio::spawn(async move {
            if desired.wait_for(|desired| desired.session.is_some()).await.is_ok() {
                admitted.cancel();
            }
        }));
        let leave = CancellationToken::new();
        let lockspaces = AbortOnDropHandle::new(tokio::spawn(lockspaces.run(leave.clone())));
        let stopped = stop.clone().cancelled_owned();
        let mut server = AbortOnDropHandle::new(tokio::spawn(server.serve(incoming, stopped)));
        let supervising = futures_util::future::select(Box::pin(supervisor.run(stop.clone())), heartbeat);
        let mut supervisor = AbortOnDropHandle::new(tokio::spawn(async { _ = supervising.await }));
        let _renewal = gateway.renewal().map(|renewal| AbortOnDropHandle::new(tokio::spawn(renewal)));
        let _recording = AbortOnDropHandle::new(tokio::spawn(gateway.recording_of_members()));
        let mut server_over = false;
        let ended = tokio::select! {
            () = shutdown => Ok(()),
            refused = gateway.run() => refused.map(|never| match never {}).map_err(WorkerError::from),
            served = &mut server => {
                server_over = true;
                Err(WorkerError::Server(match served {
                    Ok(Ok(())) => "the server exited unexpectedly".into(),
                    Ok(Err(error)) => error,
                    Err(error) => error.into(),
                }))
            }
        };
        stop.cancel();
        // The supervisor returns when the last process has been reaped, which hung storage can delay. After the
        // timeout, the remaining processes die with this one.
        let reaping = tokio::time::timeout(ENDING_WAIT, &mut supervisor);
        tokio::pin!(reaping);
        let reaped = tokio::select! {
            reaped = &mut reaping => reaped.is_ok(),
            // Keep the lease and send the final reports meanwhile.
            _ = gateway.run(), if ended.is_ok() => reaping.await.is_ok(),
        };
        if !reaped {
            tracing::warn!("timed out waiting for I/O processes to exit");
        } else if ended.is_ok() {
            // Close the session only now, when none of its attempts runs any more.
            gateway.close_session().await;
        }
        // sanlock keeps a lockspace's file open, which blocks an unmount, and it refuses to stop while it has one.
        if reaped {
            leave.cancel();
            if tokio::time::timeout(LEAVING_WAIT, lockspaces).await.is_err() {
                tracing::warn!("timed out leaving the sanlock lockspaces");
            }
        }
        if !server_over && tokio::time::timeout(ENDING_WAIT, &mut server).await.is_err() {
            tracing::debug!("open connections were closed");
        }
        ended
    }
}
