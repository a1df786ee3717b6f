//! The copy engine: copies a file's bytes exactly and hashes them on the way.
//!
//! ```text
//!              ┌► read, hash, write ─┐
//!  Units ──────┼► read, hash, write ─┼──► in order: hash tree, progress, checkpoints
//!  (1 MiB,     └► read, hash, write ─┘
//!   hole map)     Pipeline's threads
//! ```
//!
//! - `local`: [`copy_file`], with both ends on this host.
//! - `send`, `receive`: the two halves of a copy, with a bounded stream of chunks between them.
//! - `hash`: verifies a file without copying it.
//! - `checksum`, `tree_hash`: the block digest and BLAKE3, computed in parallel.
//! - `pipeline`, `thread_pool`, `queue_depth`: overlap the waits for the storage, here and in every other loop over data.
//! - `units`, `runs_ahead`, `buffers`, `checkpoint`, `error`: the other parts that these share.

mod buffers;
mod checkpoint;
mod checksum;
mod error;
mod hash;
mod local;
mod pipeline;
mod queue_depth;
mod receive;
mod runs_ahead;
mod send;
mod thread_pool;
mod tree_hash;
mod units;

pub use error::CopyError;
pub use hash::verify_file;
pub use local::Copied;
pub use local::CopyOptions;
pub use local::copy_file;
pub use receive::HeadGate;
pub use receive::ReceiveOptions;
pub use receive::Received;
pub use receive::receive_file;
pub use send::SendOptions;
pub use send::Sent;
pub use send::send_file;
pub use tree_hash::TreeHash;

pub use buffers::filled_buffer;
pub use buffers::filled_chunk;
pub use checkpoint::Checkpoints;
pub use checksum::BlockHashes;
pub use checksum::FileHasher;
pub use checksum::Hashing;
pub use checksum::UnitHashes;
pub use checksum::hash_blocks;
pub use hash::hash_range;
pub use pipeline::Pipeline;
pub(crate) use pipeline::run_together;
pub(crate) use queue_depth::QueueDepth;
pub use send::ChunkStream;
pub use send::ReadUnit;
pub use send::send_unhashed;
pub use tree_hash::UnitHash;
pub use tree_hash::hash_unit;

use std::ops::Range;

use crate::order::CancelFlag;
use crate::order::Prefix;

/// Unit of reading, writing and hashing, aligned in the file: O_DIRECT runs at full speed with it, and it is a
/// power of two of BLAKE3's chunks, so that units are whole subtrees of the hash.
pub const UNIT_BYTES: usize = sdm_proto::runtime::BUFFER_BYTES;

/// The callbacks of a running copy, and the point at which it starts.
#[derive(Clone, Copy)]
pub struct CopyContext<'p> {
    /// Bytes done and in total, after each unit.
    pub progress: &'p (dyn Fn(u64, u64) + Send + Sync),
    /// Reports the durable part of the target.
    pub checkpoint: &'p (dyn Fn(Prefix) + Send + Sync),
    /// Reports the space that `volume` takes, if the copy allocates ahead of its writes.
    pub allocated: &'p (dyn Fn(uuid::Uuid, u64) + Send + Sync),
    /// The target.
    pub volume: uuid::Uuid,
    /// What an earlier attempt has done. The caller must know that the source is unchanged.
    pub done: Option<&'p Prefix>,
    /// Checked before each unit.
    pub cancel: &'p CancelFlag,
    /// Monotonic time in milliseconds, used to schedule checkpoints.
    pub now_ms: &'p (dyn Fn() -> u64 + Send + Sync),
}

impl<'p> CopyContext<'p> {
    /// OrderContext for a copy that starts at the beginning and takes no checkpoints.
    pub fn plain(progress: &'p (dyn Fn(u64, u64) + Send + Sync), cancel: &'p CancelFlag) -> Self {
        Self {
            progress,
            checkpoint: &|_| {},
            allocated: &|_, _| {},
            volume: uuid::Uuid::nil(),
            done: None,
            cancel,
            now_ms: &|| 0,
        }
    }
}

/// Compares with `memcmp`, the fastest method that needs no intrinsics.
pub fn is_zero(bytes: &[u8]) -> bool {
    static ZEROS: [u8; 4096] = [0; 4096];
    bytes.chunks(ZEROS.len()).all(|chunk| ZEROS.get(..chunk.len()) == Some(chunk))
}

/// Shorter runs of zeros are written as data, because small holes cost more than they save.
const HOLE_BYTES_MIN: usize = 64 * 1024;

/// The parts of `run` that are worth writing to a new file: without longer stretches of zeros.
fn nonzero_runs(bytes: &[u8], run: Range<usize>) -> Vec<Range<usize>> {
    let mut runs: Vec<Range<usize>> = Vec::new();
    let mut start = run.start;
    while start < run.end {
        let end = (start - start % HOLE_BYTES_MIN + HOLE_BYTES_MIN).min(run.end);
        if !is_zero(bytes.get(start..end).unwrap_or_default()) {
            match runs.last_mut() {
                Some(last) if last.end == start => last.end = end,
                _ => runs.push(start..end),
            }
        }
        start = end;
    }
    runs
}
