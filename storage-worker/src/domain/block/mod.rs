//! Block domains: LVM volume groups on shared LUNs, whose extents the cluster allocates.
//!
//! ```text
//! first LUN:  labels and LVM's text | metadata | ids | leases | sdm_state | sdm_owners | sdm_pool
//! other LUNs: labels and LVM's text | sdm_owners | sdm_pool
//! growth:     ... | sdm_owners | sdm_pool
//! ```
//!
//! Each LUN's label locates the header in `sdm_state`, and the header locates everything else. An attached
//! domain keeps the places that its volume group had.
//!
//! - `checksummed`: the checksummed form of everything that sdm stores on a LUN.
//! - `area`, `label`, `layout`, `header`: a range of a LUN; what identifies a LUN; where the areas are; owner and name.
//! - `luns`, `lun_paths`, `missing_lun`: opens and verifies the LUNs of a domain; finds a moved one; stands in for a lost one.
//! - `lifecycle`: creates, extends, reduces, repairs, renames, takes over and deletes a domain.
//! - `lvm`: the volume group.
//! - `disks`: placements and volumes in the extents, and their recovery without a cluster.
//! - `error`: what can be wrong with a LUN.

mod area;
pub mod checksummed;
mod disks;
mod error;
mod header;
mod label;
mod layout;
mod lifecycle;
mod lun_paths;
mod luns;
mod lvm;
mod missing_lun;

pub use area::Area;
pub use disks::BlockDomains;
pub use disks::OfflineDomain;
pub use disks::RecoveryError;
pub use disks::VolumeError;
pub use disks::map_volumes;
pub use error::LunError;
pub use header::Owner;
pub use layout::MARK_BYTES;
pub use layout::METADATA_BYTES;
pub use layout::RECORD_BYTES;
pub use lifecycle::create::create_domain;
pub use lifecycle::extend::extend_domain;
pub use lifecycle::format::format_domain;
pub use lifecycle::identity::adopt_domain;
pub use lifecycle::identity::rename_domain;
pub use lifecycle::leases::ensure_domain_leases;
pub use lifecycle::probe::probe_storage;
pub use lifecycle::reduce::reduce_domain;
pub use lifecycle::repair::repair_domain;
pub use luns::Luns;
