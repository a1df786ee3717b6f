//! The main loop of an I/O process: reads orders from its stream, runs them concurrently, carries their chunks and
//! reports their outcomes. When the stream ends, the process exits even if orders are still running.

use super::client_file;
use super::extent_requests::ExtentRequests;
use super::frame;
use super::frame::FromChild;
use super::frame::LeaseClaim;
use super::frame::OrderId;
use super::frame::OrderState;
use super::frame::ToChild;
use super::lease_holder::LeaseHolder;
use crate::execute;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use sdm_host_io::hypervisor::Hypervisor;
use sdm_host_io::lease::LeaseDaemon;
use sdm_host_io::order::CHUNKS_IN_FLIGHT;
use sdm_host_io::order::CancelFlag;
use sdm_host_io::order::Checksums;
use sdm_host_io::order::Chunk;
use sdm_host_io::order::Done;
use sdm_host_io::order::Failure;
use sdm_host_io::order::Order;
use sdm_host_io::order::OrderContext;
use sdm_host_io::order::Outcome;
use sdm_host_io::order::SharedBuffers;
use sdm_host_io::order::Throttle;
use sdm_host_io::runs::RunDir;
use sdm_proto::net::file_offer::FileOffer;
use sdm_proto::order::ExportForm;
use sdm_proto::runtime::BootClock;
use sdm_proto::runtime::Clock;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;
use std::time::Duration;
use tokio::io::AsyncRead;
use tokio::io::AsyncWrite;
use tokio::sync::mpsc;
use tokio::sync::oneshot;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// Orders that one child runs at once: a domain's steps are small, and each takes a thread.
pub(crate) const ORDERS_MAX: usize = 64;

/// How often the state of an order is sent at most: ten a second are enough for a progress bar.
const STATE_INTERVAL: Duration = Duration::from_millis(100);

const STACK_BYTES: usize = 2 << 20;

/// Runs one order to its end.
pub trait OrderRunner: Send + Sync + 'static {
    /// Dropping the future need not stop the order; its cancel flag does.
    fn run(&self, order: Order, context: OrderContext) -> BoxFuture<'static, Outcome>;

    /// Whether an order may block its thread. If not, it would block the loop that brings the answer to its request for
    /// extents, so that request fails at once.
    fn may_block(&self) -> bool {
        false
    }
}

/// Runs each order on its own thread, because storage calls block. Idle threads are reused.
#[derive(Debug, Clone, Default)]
pub struct Threads(Arc<Mutex<Vec<OrderThread>>>);

/// An idle thread. It exits when this is dropped.
#[derive(Debug)]
struct OrderThread(std::sync::mpsc::Sender<Job>);

/// An order for a thread, with the handle that returns the thread to the pool afterwards.
struct Job {
    order: Order,
    context: OrderContext,
    end: oneshot::Sender<Outcome>,
    thread: OrderThread,
}

fn failure(message: impl Into<String>) -> Outcome {
    Outcome::Failed(Failure { message: message.into(), hint: String::new() })
}

impl Threads {
    fn idle(&self) -> MutexGuard<'_, Vec<OrderThread>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// An idle thread, or a new one.
    fn thread(&self) -> io::Result<OrderThread> {
        if let Some(thread) = self.idle().pop() {
            return Ok(thread);
        }
        let (thread, jobs) = std::sync::mpsc::channel::<Job>();
        let idle = Arc::downgrade(&self.0);
        std::thread::Builder::new().name("order".into()).stack_size(STACK_BYTES).spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            for Job { order, context, end, thread } in jobs {
                let outcome = match &runtime {
                    Ok(runtime) => runtime.block_on(execute::run(order, context)),
                    Err(error) => failure(format!("cannot start the order's runtime: {error}")),
                };
                if let Some(idle) = idle.upgrade() {
                    idle.lock().unwrap_or_else(PoisonError::into_inner).push(thread);
                }
                let _ = end.send(outcome);
            }
        })?;
        Ok(OrderThread(thread))
    }
}

impl OrderRunner for Threads {
    fn run(&self, order: Order, context: OrderContext) -> BoxFuture<'static, Outcome> {
        let (end, ended) = oneshot::channel();
        let given = self.thread().and_then(|thread| {
            let to = thread.0.clone();
            to.send(Job { order, context, end, thread }).map_err(|_| io::Error::other("the thread exited"))
        });
        Box::pin(async move {
            if let Err(error) = given {
                return failure(format!("cannot start the order's thread: {error}"));
            }
            ended.await.unwrap_or_else(|_| failure("the order's thread panicked; this is a bug in sdm"))
        })
    }

    fn may_block(&self) -> bool {
        true
    }
}

struct Running {
    cancel: CancelFlag,
    throttle: Throttle,
    requests: Arc<ExtentRequests>,
    /// The supervisor bounds it. Waiting for room would keep a paused order from receiving the frame that resumes it.
    chunks: Option<mpsc::UnboundedSender<Chunk>>,
    task: AbortHandle,
}

/// What orders on running VMs need of their host.
pub type VmAccess = (Arc<dyn Hypervisor>, Arc<dyn RunDir>);

type Frames = mpsc::Sender<(FromChild, Bytes)>;

/// Serves one stream until it ends, or until a lease is lost.
pub async fn serve<S>(
    stream: S,
    runner: Arc<dyn OrderRunner>,
    daemon: Arc<dyn LeaseDaemon>,
    vms: Option<VmAccess>,
) -> io::Result<()>
where
    S: AsyncRead + AsyncWrite + Send + 'static,
{
    serve_sharing(stream, None, runner, daemon, vms).await
}

/// Like [`serve`], with the buffers that the supervisor shares.
pub(super) async fn serve_sharing<S>(
    stream: S,
    buffers: Option<Arc<SharedBuffers>>,
    runner: Arc<dyn OrderRunner>,
    daemon: Arc<dyn LeaseDaemon>,
    vms: Option<VmAccess>,
) -> io::Result<()>
where
    S: AsyncRead + AsyncWrite + Send + 'static,
{
    let holder = LeaseHolder { runner, daemon, lost: CancellationToken::new() };
    let (mut reader, mut writer) = tokio::io::split(stream);
    let (frames, mut outgoing) = mpsc::channel::<(FromChild, Bytes)>(CHUNKS_IN_FLIGHT);
    let mut tasks = JoinSet::new();
    let outgoing_buffers = buffers.clone();
    tasks.spawn(async move {
        while let Some((header, payload)) = outgoing.recv().await {
            let written = frame::write_sharing(&mut writer, &header, payload, outgoing_buffers.as_ref()).await;
            let written = match (written, header) {
                // A damaged file in a domain can make an outcome too large. The other orders must still be answered.
                (Err(error), FromChild::Ended { id, .. }) if error.kind() == io::ErrorKind::InvalidData => {
                    let outcome = Box::new(failure(format!("the I/O process cannot report its result: {error}")));
                    frame::write(&mut writer, &FromChild::Ended { id, outcome }, Bytes::new()).await
                }
                (written, _) => written,
            };
            if written.is_err() {
                return;
            }
        }
    });
    let mut orders = BTreeMap::<OrderId, Running>::new();
    while let Some(read) = holder.lost.run_until_cancelled(frame::read_sharing(&mut reader, buffers.as_ref())).await {
        let Some((header, payload)) = read? else { break };
        match header {
            ToChild::Order { id, order, claim, speed_limit, offer } => {
                orders.retain(|_, order| !order.task.is_finished());
                if orders.len() >= ORDERS_MAX {
                    let outcome = Box::new(failure(format!("the I/O process already runs {ORDERS_MAX} orders")));
                    let _ = frames.send((FromChild::Ended { id, outcome }, Bytes::new())).await;
                    continue;
                }
                let (chunks, arrived) = mpsc::unbounded_channel();
                let (to_order, incoming) = mpsc::channel(CHUNKS_IN_FLIGHT);
                let (hashed, checksums) = watch::channel(Checksums::default());
                let (context, requests) = prepare(incoming, hashed, vms.clone(), holder.runner.may_block());
                let cancel = context.context.cancel.clone();
                let throttle = context.context.throttle.clone();
                throttle.set(speed_limit);
                tokio::spawn(deliver(id, arrived, to_order, offer, checksums, frames.clone()));
                let task = tasks.spawn(run(id, *order, claim, context, offer, holder.clone(), frames.clone()));
                orders.insert(id, Running { cancel, throttle, requests, chunks: Some(chunks), task });
            }
            ToChild::SpeedLimit { id, speed_limit } => {
                if let Some(order) = orders.get(&id) {
                    order.throttle.set(speed_limit);
                }
            }
            ToChild::Supply { id, supply } => {
                if let Some(order) = orders.get(&id) {
                    order.requests.answer(*supply);
                }
            }
            ToChild::Chunk { id, chunk } => {
                let chunks = orders.get_mut(&id).and_then(|order| order.chunks.as_ref());
                if let Some(chunks) = chunks {
                    // Fails if the order ended early, in which case its outcome is already being sent.
                    let _ = chunks.send(frame::join(chunk, payload));
                }
            }
            ToChild::ChunksEnd { id } => {
                if let Some(order) = orders.get_mut(&id) {
                    order.chunks = None;
                }
            }
            ToChild::Cancel { id } => {
                if let Some(order) = orders.get_mut(&id) {
                    order.cancel.set();
                    order.chunks = None;
                }
            }
        }
    }
    for order in orders.values() {
        order.cancel.set();
    }
    drop(orders);
    Ok(())
}

/// An order's context and the other ends of their channels.
struct OrderChannels {
    context: OrderContext,
    state: watch::Sender<OrderState>,
    outgoing: mpsc::Receiver<Chunk>,
}

fn prepare(
    incoming: mpsc::Receiver<Chunk>,
    hashed: watch::Sender<Checksums>,
    vms: Option<VmAccess>,
    may_block: bool,
) -> (OrderChannels, Arc<ExtentRequests>) {
    let (hypervisor, run_dir) = vms.unzip();
    let (outgoing, outgoing_seen) = mpsc::channel(CHUNKS_IN_FLIGHT);
    let state = watch::Sender::new(OrderState::default());
    let cancel = CancelFlag::new();
    let requests = Arc::new(ExtentRequests::new(state.clone(), cancel.clone(), may_block));
    let context = OrderContext {
        extents: {
            let requests = Arc::clone(&requests);
            Arc::new(move |wanted| requests.ask(wanted))
        },
        progress: {
            let state = state.clone();
            Arc::new(move |progress| state.send_modify(|state| state.advance(progress)))
        },
        checkpoint: {
            let state = state.clone();
            Arc::new(move |checkpoint| state.send_modify(|state| state.record(checkpoint)))
        },
        allocated: {
            let state = state.clone();
            Arc::new(move |volume, bytes| state.send_modify(|state| state.allocate(volume, bytes)))
        },
        hashed: Arc::new(move |checksums| _ = hashed.send(checksums)),
        now_ms: Arc::new(|| BootClock.now_ms()),
        cancel,
        throttle: Throttle::default(),
        incoming: Some(incoming),
        outgoing: Some(outgoing),
        hypervisor,
        run_dir,
    };
    (OrderChannels { context, state, outgoing: outgoing_seen }, requests)
}

/// Passes chunks to an order as it takes them, and acknowledges each. The offered file follows the `Open`.
async fn deliver(
    id: OrderId,
    mut arrived: mpsc::UnboundedReceiver<Chunk>,
    order: mpsc::Sender<Chunk>,
    mut offer: Option<FileOffer>,
    checksums: watch::Receiver<Checksums>,
    frames: Frames,
) {
    while let Some(chunk) = arrived.recv().await {
        let opened = if let Chunk::Open { bytes, .. } = chunk { Some(bytes) } else { None };
        if order.send(chunk).await.is_err() || frames.send((FromChild::Taken { id }, Bytes::new())).await.is_err() {
            return;
        }
        if let Some((offer, bytes)) = offer.take().zip(opened) {
            let order = order.clone();
            let checksums = checksums.clone();
            let _ = tokio::task::spawn_blocking(move || client_file::read(offer, bytes, &order, checksums)).await;
        }
    }
}

fn reads_ranges(order: &Order) -> bool {
    let Order::SendPlacement(order) = order else { return false };
    matches!(order.form.as_deref(), Some(ExportForm::Ranges { .. }))
}

/// Sends an order's chunks. Those after the `Open` go to the offered file or socket, if the client is on this host.
async fn send_chunks(
    id: OrderId,
    mut chunks: mpsc::Receiver<Chunk>,
    mut offer: Option<FileOffer>,
    reads_ranges: bool,
    frames: Frames,
) {
    let frame_of = move |chunk| {
        let (chunk, payload) = frame::part(chunk);
        (FromChild::Chunk { id, chunk }, payload)
    };
    while let Some(chunk) = chunks.recv().await {
        if frames.send(frame_of(chunk)).await.is_err() {
            return;
        }
        if let Some(offer) = offer.take() {
            let frames = frames.clone();
            let writing = tokio::task::spawn_blocking(move || {
                let forward = |chunk| drop(frames.blocking_send(frame_of(chunk)));
                if reads_ranges {
                    client_file::write_ranges(offer, &mut chunks, forward);
                } else {
                    client_file::write(offer, &mut chunks, forward);
                }
                chunks
            });
            let Ok(rest) = writing.await else { return };
            chunks = rest;
        }
    }
}

/// Runs one order and sends its frames. No state or chunk follows the outcome.
async fn run(
    id: OrderId,
    order: Order,
    claim: Option<Box<LeaseClaim>>,
    context: OrderChannels,
    offer: Option<FileOffer>,
    holder: LeaseHolder,
    frames: Frames,
) {
    let OrderChannels { context, state, outgoing } = context;
    let throttle = context.throttle.clone();
    let telling = tokio::spawn(send_state(id, state.subscribe(), throttle.clone(), frames.clone()));
    let chunks = send_chunks(id, outgoing, offer, reads_ranges(&order), frames.clone());
    let waiting = |awaits_lease: bool| state.send_modify(|state| state.awaits_lease = awaits_lease);
    let daemon = Arc::clone(&holder.daemon);
    let domain = order.domain().domain;
    let running: BoxFuture<'_, Outcome> = match claim {
        Some(claim) => Box::pin(holder.run(*claim, order, context, waiting)),
        None => holder.runner.run(order, context),
    };
    let (mut outcome, ()) = tokio::join!(running, chunks);
    let layout = match &mut outcome {
        Outcome::Done(Done::Layout(result)) => Some(result),
        Outcome::Done(Done::Inspected(page)) => page.layout.as_deref_mut(),
        Outcome::Done(_) | Outcome::Refused(_) | Outcome::Failed(_) | Outcome::Stopped => None,
    };
    if let Some(result) = layout {
        result.has_sanlock = daemon.membership(domain).await.is_ok();
    }
    telling.abort();
    let last = OrderState { io_bytes: throttle.io_bytes(), ..state.borrow().clone() };
    let _ = frames.send((FromChild::State { id, state: Box::new(last) }, Bytes::new())).await;
    let _ = frames.send((FromChild::Ended { id, outcome: Box::new(outcome) }, Bytes::new())).await;
}

async fn send_state(id: OrderId, mut state: watch::Receiver<OrderState>, throttle: Throttle, frames: Frames) {
    while state.changed().await.is_ok() {
        let now = OrderState { io_bytes: throttle.io_bytes(), ..state.borrow_and_update().clone() };
        let wanted = now.wanted.clone();
        if frames.send((FromChild::State { id, state: Box::new(now) }, Bytes::new())).await.is_err() {
            return;
        }
        // A writer waits for the answer to a request for extents, so that is sent at once.
        let mut later = state.clone();
        let _ = tokio::time::timeout(STATE_INTERVAL, later.wait_for(|later| later.wanted != wanted)).await;
    }
}
