//! The channels between a running order and its caller: progress, checkpoints, cancellation and streams.

use super::Checksums;
use sdm_proto::block::Allocation;
use sdm_proto::block::Shortage;
use sdm_proto::block::WantedExtents;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering;

use serde::Deserialize;
use serde::Serialize;
use tokio::sync::mpsc;
use uuid::Uuid;

use super::Chunk;
use super::ResumePoint;
use super::Throttle;
use crate::hypervisor::Hypervisor;
use crate::runs::RunDir;

/// The capacity of a chunk channel: a few MiB, enough to keep both sides busy.
pub const CHUNKS_IN_FLIGHT: usize = 4;

/// An order's progress. It is sent about once per MiB, and the receiver throttles it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// Bytes processed over all volumes, including holes.
    pub done_bytes: u64,
    /// Bytes of all volumes together, as far as known: a stream announces each volume when it begins.
    pub total_bytes: u64,
}

/// Reports that a volume is durable up to a point.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    pub volume: Uuid,
    /// How much of it was written and fdatasynced on the descriptor that wrote them.
    pub durable_bytes: u64,
    /// Set if a later attempt can resume from here.
    pub resume: Option<ResumePoint>,
}

/// Cancels an order. The flag is checked between chunks, so after about a MiB of I/O.
#[derive(Debug, Clone, Default)]
pub struct CancelFlag(Arc<AtomicBool>);

impl CancelFlag {
    pub fn new() -> Self {
        Self::default()
    }

    /// Asks the order to stop. The caller must also close the chunk channels, to wake an order that waits on them.
    pub fn set(&self) {
        self.0.store(true, Ordering::Release);
    }

    pub fn is_set(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }
}

/// Asks the cluster for more extents, and blocks the calling thread until they are granted. Returns the whole
/// allocation, which then holds at least the wanted bytes. The error is `None` if the order was cancelled meanwhile.
pub type ExtentSupply = Arc<dyn Fn(WantedExtents) -> Result<Allocation, Option<Shortage>> + Send + Sync>;

/// The callbacks and channels of a running order.
pub struct OrderContext {
    /// Called with the order's progress, from any thread; must not block for long.
    pub progress: Arc<dyn Fn(Progress) + Send + Sync>,
    /// Called after each checkpoint, from any thread.
    pub checkpoint: Arc<dyn Fn(Checkpoint) + Send + Sync>,
    /// Called with the space that the order has taken for a volume so far, which then no longer counts as reserved.
    pub allocated: Arc<dyn Fn(Uuid, u64) + Send + Sync>,
    /// Called with the checksums of an incoming volume once all its bytes have arrived.
    pub hashed: Arc<dyn Fn(Checksums) + Send + Sync>,
    /// Called when a volume of a block domain outgrows its extents, from any thread.
    pub extents: ExtentSupply,
    /// Monotonic time in milliseconds, used to schedule checkpoints.
    pub now_ms: Arc<dyn Fn() -> u64 + Send + Sync>,
    pub cancel: CancelFlag,
    /// The storage obeys it if it is wrapped in `driver::Throttled`.
    pub throttle: Throttle,
    /// Chunks for `Source::Pull` and `Source::Import`. Closed before the last volume's `End`: the sender is gone.
    pub incoming: Option<mpsc::Receiver<Chunk>>,
    /// Chunks of `Order::SendPlacement`. The receiver closes the channel to end the transfer.
    pub outgoing: Option<mpsc::Sender<Chunk>>,
    /// The host's libvirt, if the worker runs VMs.
    pub hypervisor: Option<Arc<dyn Hypervisor>>,
    /// The host's `/run/sdm`, if the worker runs VMs.
    pub run_dir: Option<Arc<dyn RunDir>>,
}

impl OrderContext {
    /// A context that discards everything, for orders without streams. Its clock does not advance.
    pub fn silent() -> Self {
        Self {
            progress: Arc::new(|_| {}),
            checkpoint: Arc::new(|_| {}),
            allocated: Arc::new(|_, _| {}),
            hashed: Arc::new(|_| {}),
            extents: Arc::new(|_| Err(None)),
            now_ms: Arc::new(|| 0),
            cancel: CancelFlag::new(),
            throttle: Throttle::default(),
            incoming: None,
            outgoing: None,
            hypervisor: None,
            run_dir: None,
        }
    }
}
