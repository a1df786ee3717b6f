//! Volume formats: `raw`, and [`qcow2`] as far as sdm must check, create and change it. A format is never probed: it
//! comes from the catalog.

pub mod qcow2;
mod raw;

pub use raw::create_raw;
pub use raw::create_raw_preallocated;

/// Largest volume, in bytes of its file and of what a guest sees: what the cluster takes at most, and about the most
/// that ext4 holds in one file.
pub const VOLUME_BYTES_MAX: u64 = 16 << 40;

/// A raw volume's size is a multiple of this: guests with 4 KiB sectors see all of it.
pub const RAW_ALIGNMENT: u64 = 4096;
