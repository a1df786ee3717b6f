//! The placements and volumes of a block domain.
//!
//! ```text
//! mark ──▶ slot (.meta, volume record) ──▶ extents
//!                                          each has an owner record, which names its allocation and position
//! ```
//!
//! An order lists which extents it may use. The records repeat that on the LUN, so that a wrong map is noticed before
//! it does harm, and so that the disks can be found without the cluster.
//!
//! - `formats`: the stored formats.
//! - `records`: what the LUN says about one allocation.
//! - `extent_file`, `volume_context`: a volume as a file; what it needs from its order.
//! - `domain`, `attempt`: implement the traits through which orders work on disks.
//! - `lease`, `projection`, `check`, `delete`: implement the longer operations of those traits.
//! - `disposal`: discards and erases extents.
//! - `guests`: gives volumes to guests, and takes them back.
//! - `scan`, `listing`, `recovery`: read all records; report them in pages; copy disks out without a cluster.
//! - `queries`, `acceptance`, `signature`: read changed LUNs; relabel them; give their records new ids.
//! - `keys`: the SCSI reservations.
//! - `handover`: attaches and detaches a volume group.
//! - `error`: what can be wrong with a volume.

mod acceptance;
mod attempt;
mod check;
mod delete;
mod disposal;
mod domain;
mod error;
mod extent_file;
mod formats;
mod guests;
mod handover;
mod keys;
mod lease;
mod listing;
mod projection;
mod queries;
mod records;
mod recovery;
mod scan;
mod signature;
mod volume_context;

pub use domain::BlockDomains;
pub use error::VolumeError;
pub(super) use formats::owner_record::recorded_volumes;
pub use guests::devices::map_volumes;
pub(super) use handover::former_group;
pub use recovery::OfflineDomain;
pub use recovery::RecoveryError;

/// The unit of direct I/O.
const BLOCK_BYTES: usize = sdm_host_io::driver::DIRECT_ALIGNMENT;

/// The most that a LUN writes atomically. Whatever is rewritten in place fits one sector.
const SECTOR_BYTES: usize = 512;
