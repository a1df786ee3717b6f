//! Reads several layers of a chain as one and writes a new image. Merges, collapses and format conversions use it.
//!
//! ```text
//!  layers ──► plan a MiB of the guest ──┬► read, decompress, hash ─┐      ┌► write ─┐
//!  (tables)   (one thread)              └► read, decompress, hash ─┴► pack└► write ─┴─► header last
//! ```
//! The topmost layer that holds a cluster, as data or as zeros, wins. A cluster that no layer holds stays unallocated,
//! and explicit zeros over a backing file stay explicit. Memory use is bounded by the units in flight, whatever the
//! image claims. Backing file names are never followed: the caller opens every layer.
//!
//! - `layer`, `layer_bytes`, `hole_map`: check, map and read one layer.
//! - `chain`, `view`: open the layers, and look up guest addresses.
//! - `range_read`: plans and does the reads of any range.
//! - `plan`, `units`: plan and read one unit.
//! - `raw_target`, `qcow2_target`, `stream`, `sender`, `qcow2_sender`: write or send the result.
//! - `comparison`: keeps only what differs from another chain.
//! - `range_sender`: sends the maps of a chain, and the ranges that a reader requests.
//! - `source_check`: verifies the layers in the same pass.
//! - `error`: [`FlattenError`].

mod chain;
mod comparison;
mod error;
mod hole_map;
mod layer;
mod layer_bytes;
mod plan;
mod qcow2_sender;
mod qcow2_target;
mod range_read;
mod range_sender;
mod raw_target;
mod sender;
mod source_check;
mod stream;
mod units;
mod view;

pub use chain::Chain;
pub use chain::ChainBuilder;
pub use chain::LayerFormat;
pub use comparison::Baseline;
pub use error::FlattenError;
pub(crate) use plan::ClusterKind;
pub use qcow2_sender::Overlay;
pub use qcow2_sender::send_as_qcow2;
pub use qcow2_target::flatten_to_qcow2;
pub(crate) use range_read::RangeRead;
pub use range_sender::send_ranges;
pub use raw_target::flatten_to_raw;
pub use sender::send_flattened;

use sdm_host_io::order::CancelFlag;
use sdm_host_io::order::Checksums;

/// The callbacks of a running flatten.
#[derive(Clone, Copy)]
pub struct FlattenContext<'p> {
    /// Bytes of the guest's address space that are done, and all of them.
    pub progress: &'p (dyn Fn(u64, u64) + Send + Sync),
    /// Checked before each unit.
    pub cancel: &'p CancelFlag,
}

/// A finished target: written, durable except for its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Flattened {
    pub file_bytes: u64,
    pub checksums: Checksums,
}
