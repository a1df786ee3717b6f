//! Volume formats: `raw`, and [`qcow2`] as far as sdm must check, create and change it. A format is never probed: it
//! comes from the catalog. `preallocation` reserves blocks for both, and `range_set` describes parts of a volume.
//! `seed` builds the content of a cloud-init seed.

mod preallocation;
pub mod qcow2;
mod range_set;
mod raw;
mod seed;

pub use preallocation::extend_reserved;
pub use preallocation::extend_sparse;
pub use preallocation::preallocated_qcow2_bytes;
pub use preallocation::reserve_all;
pub use range_set::RangeSet;
pub use raw::create_raw;
pub use raw::create_raw_preallocated;
pub use seed::seed_image;

/// The limit for a volume's file size and virtual size. It is the cluster's limit, and about ext4's limit for one file.
pub const VOLUME_BYTES_MAX: u64 = 16 << 40;

/// A raw volume's size is a multiple of this: guests with 4 KiB sectors see all of it.
pub const RAW_ALIGNMENT: u64 = 4096;
