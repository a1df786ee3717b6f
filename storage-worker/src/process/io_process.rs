//! The supervisor's side of one I/O process: submits orders, carries their chunks and returns their outcomes. If the
//! process dies, its orders end only after it has been reaped, so "ended" always means "writes no more".

use super::Child;
use super::Exit;
use super::frame;
use super::frame::FromChild;
use super::frame::LeaseClaim;
use super::frame::OrderId;
use super::frame::OrderState;
use super::frame::Supply;
use super::frame::ToChild;
use bytes::Bytes;
use prometheus_client::metrics::counter::Counter;
use sdm_host_io::order::CHUNKS_IN_FLIGHT;
use sdm_host_io::order::Chunk;
use sdm_host_io::order::Order;
use sdm_host_io::order::Outcome;
use sdm_host_io::order::SharedBuffers;
use sdm_host_io::order::SpeedLimit;
use sdm_proto::net::file_offer::FileOffer;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;
use tokio::io::AsyncWriteExt;
use tokio::sync::Semaphore;
use tokio::sync::mpsc;
use tokio::sync::oneshot;
use tokio::sync::watch;

type Frame = (ToChild, Bytes);

/// Chunks that are sent to an order and not yet taken by it. The child has room for them, so it always reads on.
const WINDOW_CHUNKS: usize = 2 * CHUNKS_IN_FLIGHT;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OrderEnd {
    /// The order returned an outcome.
    Outcome(Outcome),
    /// Its process ended first, and was reaped.
    ProcessGone(Exit),
}

/// Routes the child's frames for one order to its caller.
struct Route {
    state: watch::Sender<OrderState>,
    chunks: mpsc::Sender<Chunk>,
    end: oneshot::Sender<OrderEnd>,
    window: Window,
}

/// The room for an order's input. It closes with the route.
struct Window(Arc<Semaphore>);

impl Drop for Window {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// Open routes; or how the process ended, once it was reaped.
enum Routes {
    Open(BTreeMap<OrderId, Route>),
    Gone(Exit),
}

/// The totals of a worker's I/O processes. Clones share them.
#[derive(Debug, Clone, Default)]
pub(crate) struct IoCounters {
    pub read: Counter,
    pub written: Counter,
    /// Processes that exited although the worker did not end them.
    pub failures: Counter,
}

struct Shared {
    counters: IoCounters,
    /// Set when the worker kills the process.
    is_killed: AtomicBool,
    pid: u32,
    buffers: Option<Arc<SharedBuffers>>,
    routes: Mutex<Routes>,
    next_id: AtomicU64,
    kill: Arc<dyn Fn() + Send + Sync>,
    exit: watch::Receiver<Option<Exit>>,
}

impl Shared {
    fn routes(&self) -> MutexGuard<'_, Routes> {
        self.routes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// One I/O process. A cheap clone; when the last one is dropped, the stream ends and the child exits.
#[derive(Clone)]
pub struct IoProcess {
    shared: Arc<Shared>,
    frames: mpsc::Sender<Frame>,
}

impl std::fmt::Debug for IoProcess {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("IoProcess").field("pid", &self.shared.pid).finish_non_exhaustive()
    }
}

/// Notifies when a process has been reaped.
#[derive(Debug, Clone)]
pub struct ExitWatch(watch::Receiver<Option<Exit>>);

impl ExitWatch {
    pub async fn reaped(self) -> Exit {
        reaped(self.0).await
    }
}

/// A submitted order.
#[derive(Debug)]
pub struct RunningOrder {
    id: OrderId,
    frames: mpsc::Sender<Frame>,
    state: watch::Receiver<OrderState>,
    end: oneshot::Receiver<OrderEnd>,
    exit: watch::Receiver<Option<Exit>>,
    chunks: Option<mpsc::Receiver<Chunk>>,
    window: Arc<Semaphore>,
}

/// Carries chunks into an order.
#[derive(Debug, Clone)]
pub struct ChunkSender {
    id: OrderId,
    frames: mpsc::Sender<Frame>,
    window: Arc<Semaphore>,
}

/// The process accepts no more chunks. The order's outcome gives the reason.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the I/O process accepts no more pieces")]
pub struct NotTaken;

pub(super) async fn reaped(mut exit: watch::Receiver<Option<Exit>>) -> Exit {
    match exit.wait_for(Option::is_some).await.map(|exit| exit.clone()) {
        Ok(Some(exit)) => exit,
        // The watcher only vanishes when the runtime shuts down. The exit is not proven, so never return.
        _ => std::future::pending().await,
    }
}

impl IoProcess {
    #[must_use]
    pub fn new(child: Child) -> Self {
        Self::counted(child, IoCounters::default())
    }

    pub(crate) fn counted(child: Child, counters: IoCounters) -> Self {
        let (frames, outgoing) = mpsc::channel(CHUNKS_IN_FLIGHT);
        let shared = Arc::new(Shared {
            counters,
            is_killed: AtomicBool::new(false),
            pid: child.pid,
            buffers: child.buffers.clone(),
            routes: Mutex::new(Routes::Open(BTreeMap::new())),
            next_id: AtomicU64::new(1),
            kill: child.kill,
            exit: child.exit,
        });
        let (reader, writer) = tokio::io::split(child.stream);
        tokio::spawn(write_frames(writer, child.buffers.clone(), outgoing));
        tokio::spawn(read_frames(reader, child.buffers, Arc::clone(&shared), frames.downgrade()));
        Self { shared, frames }
    }

    /// Submits an order. It does not block on a hung child, so that the caller can still detect the hang.
    pub async fn submit(&self, order: Order) -> RunningOrder {
        self.submit_at(order, None, None, SpeedLimit::default())
    }

    /// Like `submit`, for an order that follows `speed_limit` from its first I/O on. With a claim, it must be the process's only order.
    pub fn submit_limited(
        &self,
        order: Order,
        claim: Option<LeaseClaim>,
        offer: Option<FileOffer>,
        mut speed_limit: watch::Receiver<SpeedLimit>,
    ) -> RunningOrder {
        let running = self.submit_at(order, claim, offer, *speed_limit.borrow_and_update());
        // A strong sender would keep the child's stream open.
        let id = running.id;
        let frames = self.frames.downgrade();
        let exit = self.exit();
        let following = async move {
            while speed_limit.changed().await.is_ok() {
                let Some(frames) = frames.upgrade() else { return };
                let frame = ToChild::SpeedLimit { id, speed_limit: *speed_limit.borrow_and_update() };
                let _ = frames.send((frame, Bytes::new())).await;
            }
        };
        tokio::spawn(async move {
            tokio::select! {
                () = following => {}
                _ = exit.reaped() => {}
            }
        });
        running
    }

    fn submit_at(
        &self,
        order: Order,
        claim: Option<LeaseClaim>,
        offer: Option<FileOffer>,
        speed_limit: SpeedLimit,
    ) -> RunningOrder {
        let id = self.shared.next_id.fetch_add(1, Ordering::Relaxed);
        let (state, state_seen) = watch::channel(OrderState::default());
        let (chunks, chunks_seen) = mpsc::channel(CHUNKS_IN_FLIGHT);
        let (end, end_seen) = oneshot::channel();
        let window = Arc::new(Semaphore::new(WINDOW_CHUNKS));
        match &mut *self.shared.routes() {
            Routes::Open(routes) => {
                routes.insert(id, Route { state, chunks, end, window: Window(Arc::clone(&window)) });
            }
            Routes::Gone(exit) => {
                window.close();
                let _ = end.send(OrderEnd::ProcessGone(exit.clone()));
            }
        }
        // If the send fails, the process is dying, and the reader task resolves the route.
        let frame = (
            ToChild::Order { id, order: Box::new(order), claim: claim.map(Box::new), speed_limit, offer },
            Bytes::new(),
        );
        if let Err(mpsc::error::TrySendError::Full(frame)) = self.frames.try_send(frame) {
            let frames = self.frames.clone();
            tokio::spawn(async move { frames.send(frame).await });
        }
        RunningOrder {
            id,
            frames: self.frames.clone(),
            state: state_seen,
            end: end_seen,
            exit: self.shared.exit.clone(),
            chunks: Some(chunks_seen),
            window,
        }
    }

    /// The memory that the process shares. A chunk that is in it already is not copied.
    pub(crate) fn buffers(&self) -> Option<Arc<SharedBuffers>> {
        self.shared.buffers.clone()
    }

    /// Sends SIGKILL.
    pub fn kill(&self) {
        self.shared.is_killed.store(true, Ordering::Relaxed);
        (self.shared.kill)();
    }

    pub async fn reaped(&self) -> Exit {
        reaped(self.shared.exit.clone()).await
    }

    /// Watches for the exit without keeping the process's stream open.
    #[must_use]
    pub fn exit(&self) -> ExitWatch {
        ExitWatch(self.shared.exit.clone())
    }

    #[must_use]
    pub fn is_reaped(&self) -> bool {
        self.shared.exit.borrow().is_some()
    }

    /// Process id, for logs.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.shared.pid
    }
}

impl RunningOrder {
    /// Returns a sender for the order's input chunks.
    #[must_use]
    pub fn incoming(&self) -> ChunkSender {
        ChunkSender { id: self.id, frames: self.frames.clone(), window: Arc::clone(&self.window) }
    }

    /// The chunks that `Order::SendPlacement` reads. The channel closes when the order or its process ends, and the
    /// child blocks if it is not drained. A second call returns an empty channel.
    pub fn take_chunks(&mut self) -> mpsc::Receiver<Chunk> {
        self.chunks.take().unwrap_or_else(|| mpsc::channel(1).1)
    }

    #[must_use]
    pub fn state(&self) -> watch::Receiver<OrderState> {
        self.state.clone()
    }

    /// Passes the newest `supply` to the order, from its first request for extents on.
    pub(crate) fn follow_supply(&self, mut supply: watch::Receiver<Supply>) -> impl Future<Output = !> + use<> {
        let id = self.id;
        let frames = self.frames.clone();
        let mut state = self.state();
        async move {
            let has_requested = state.wait_for(|state| !state.wanted.is_empty()).await.is_ok();
            supply.mark_changed();
            while has_requested && supply.changed().await.is_ok() {
                let frame = ToChild::Supply { id, supply: Box::new(supply.borrow_and_update().clone()) };
                let _ = frames.send((frame, Bytes::new())).await;
            }
            std::future::pending().await
        }
    }

    /// Asks the order to stop. The future may be dropped and the call repeated.
    pub async fn cancel(&self) {
        let _ = self.frames.send((ToChild::Cancel { id: self.id }, Bytes::new())).await;
    }

    /// Waits for the order's end. The future may be dropped and the call repeated until it has completed once.
    pub async fn ended(&mut self) -> OrderEnd {
        match (&mut self.end).await {
            Ok(end) => end,
            // The reader task ended without resolving the route, so wait for the exit directly.
            Err(_) => OrderEnd::ProcessGone(reaped(self.exit.clone()).await),
        }
    }
}

impl ChunkSender {
    /// Sends a chunk, waiting while the child is busy with earlier ones.
    pub async fn send(&self, chunk: Chunk) -> Result<(), NotTaken> {
        self.window.acquire().await.map_err(|_| NotTaken)?.forget();
        let (chunk, payload) = frame::part(chunk);
        self.frames.send((ToChild::Chunk { id: self.id, chunk }, payload)).await.map_err(|_| NotTaken)
    }

    /// Ends the input.
    pub async fn close(self) {
        let _ = self.frames.send((ToChild::ChunksEnd { id: self.id }, Bytes::new())).await;
    }
}

async fn write_frames(
    mut writer: impl tokio::io::AsyncWrite + Unpin,
    buffers: Option<Arc<SharedBuffers>>,
    mut frames: mpsc::Receiver<Frame>,
) {
    while let Some((header, payload)) = frames.recv().await {
        if frame::write_sharing(&mut writer, &header, payload, buffers.as_ref()).await.is_err() {
            // The child is gone, or must exit because it misses this frame. The reader task reports how it ended.
            break;
        }
    }
    let _ = writer.shutdown().await;
}

async fn read_frames(
    mut reader: impl tokio::io::AsyncRead + Unpin,
    buffers: Option<Arc<SharedBuffers>>,
    shared: Arc<Shared>,
    frames: mpsc::WeakSender<Frame>,
) {
    loop {
        match frame::read_sharing(&mut reader, buffers.as_ref()).await {
            Ok(Some((header, payload))) => take(&shared, header, payload).await,
            Ok(None) => break,
            Err(error) => {
                tracing::debug!(pid = shared.pid, %error, "the connection to an I/O process broke");
                break;
            }
        }
    }
    // A child also exits when its last handle is dropped.
    if frames.strong_count() > 0 && !shared.is_killed.load(Ordering::Relaxed) {
        shared.counters.failures.inc();
    }
    // A child without its stream is useless, and is usually exiting already.
    (shared.kill)();
    let exit = reaped(shared.exit.clone()).await;
    let before = std::mem::replace(&mut *shared.routes(), Routes::Gone(exit.clone()));
    if let Routes::Open(routes) = before {
        for route in routes.into_values() {
            let _ = route.end.send(OrderEnd::ProcessGone(exit.clone()));
        }
    }
}

async fn take(shared: &Shared, header: FromChild, payload: Bytes) {
    match header {
        FromChild::State { id, state } => {
            if let Routes::Open(routes) = &*shared.routes()
                && let Some(route) = routes.get(&id)
            {
                let [read, written] = state.io_bytes;
                let [read_before, written_before] = route.state.send_replace(*state).io_bytes;
                shared.counters.read.inc_by(read.saturating_sub(read_before));
                shared.counters.written.inc_by(written.saturating_sub(written_before));
            }
        }
        FromChild::Chunk { id, chunk } => {
            let chunks = match &*shared.routes() {
                Routes::Open(routes) => routes.get(&id).map(|route| route.chunks.clone()),
                Routes::Gone(_) => None,
            };
            if let Some(chunks) = chunks {
                // Fails if the receiver is gone, in which case the order is about to be stopped.
                let _ = chunks.send(frame::join(chunk, payload)).await;
            }
        }
        FromChild::Taken { id } => {
            if let Routes::Open(routes) = &*shared.routes()
                && let Some(route) = routes.get(&id)
            {
                route.window.0.add_permits(1);
            }
        }
        FromChild::Ended { id, outcome } => {
            let route = match &mut *shared.routes() {
                Routes::Open(routes) => routes.remove(&id),
                Routes::Gone(_) => None,
            };
            if let Some(route) = route {
                let _ = route.end.send(OrderEnd::Outcome(*outcome));
            }
        }
    }
}
