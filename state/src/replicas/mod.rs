//! Derives from the state what a replica needs (docs/adr/0034).
//!
//! - `steps`: the next transaction of its task.
//! - `coverage`: what it should have, and what it leaves out.
//! - `vm_backups`: how well all replicas cover a VM.
//! - `manifest`: what its directories say about it.

pub mod coverage;
mod manifest;
mod steps;
pub mod vm_backups;

pub use crate::plan::replicas::anchors::is_read_by_sync;
pub use crate::plan::replicas::anchors::reading_replica;
pub use crate::plan::replicas::backups;
pub use crate::plan::replicas::expiry;
pub use crate::plan::replicas::health;
pub use crate::plan::replicas::is_due;
pub use crate::plan::replicas::known_replica;
pub use crate::plan::replicas::locations;
pub use crate::plan::replicas::locks::readers;
pub use crate::plan::replicas::lost_writes;
pub use crate::state::replicas::is_archived;
pub use crate::state::replicas::is_vm_deleted;
pub use crate::state::replicas::replica_of_anchor;
pub use crate::state::replicas::replicas_of;
pub use crate::state::replicas::replicas_of_vm;
pub(crate) use manifest::manifest;
pub(crate) use manifest::records;
pub use manifest::vm_at;
pub(crate) use manifest::vm_files_of;
pub use steps::awaits_collection;
pub(crate) use steps::keeps_anchor;
pub(crate) use steps::must_not_copy;
pub use steps::next_step;
