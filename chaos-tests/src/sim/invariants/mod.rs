//! The simulation's checks.
//!
//! - `applied`, `observer`: the members' states, compared after every step
//! - `fencing`, `deletions`: every change to the shared storage
//! - `extents`, `lun_writes`: the maps and owner records of block domains, and every write to a LUN
//! - `aborted_merges`: the volumes whose size an abort may have left too low
//! - `guest_writes`, `vm_checks`: the writes of running guests, and their VMs
//! - `volume_ids`: one content for each volume id
//! - `final_checks`: the cluster and the storage at the end of a run
//! - `coverage`, `log_probe`: evidence that the runs exercised what they should

pub(crate) mod aborted_merges;
pub(crate) mod applied;
pub(crate) mod coverage;
pub(crate) mod deletions;
pub(crate) mod extents;
pub(crate) mod fencing;
pub(crate) mod final_checks;
pub(crate) mod guest_writes;
pub(crate) mod log_probe;
pub(crate) mod lun_writes;
pub(crate) mod observer;
pub(crate) mod vm_checks;
pub(crate) mod volume_ids;
