//! An order while an I/O process runs it. The orders themselves are those of [`sdm_proto::order`].
//!
//! - `outcome`, `live`: results, refusals and failures.
//! - `context`: progress, checkpoints and cancellation of a running order.
//! - `throttle`: its pause and rate limit.
//! - `chunk`: the elements of a volume stream.
//! - `shared_buffers`: the memory that carries the data of chunks between processes.

mod chunk;
mod context;
mod live;
mod outcome;
pub mod shared_buffers;
mod throttle;

pub use chunk::CHUNK_BYTES_MAX;
pub use chunk::Chunk;
pub use chunk::Mark;
pub use context::*;
pub use live::*;
pub use outcome::*;
pub use sdm_proto::order::*;
pub use sdm_proto::report::Finding;
pub use sdm_proto::report::FindingReason;
pub use shared_buffers::SharedBuffers;
pub use throttle::Direction;
pub use throttle::Throttle;
pub use throttle::silence;
