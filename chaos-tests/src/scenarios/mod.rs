//! Scenarios that run real processes, one per subcommand.
//!
//! - `power_cut`: power cuts under load
//! - `real`: network and process faults during a disk move
//! - `lab`: real NFS and sanlock, with emulated hosts
//! - `disk_full`, `flipped_byte`: a member's disk is full or corrupt
//! - `sync_race`: whether the kernel's fdatasync can be trusted during a cut

pub(crate) mod disk_full;
pub(crate) mod flipped_byte;
pub(crate) mod lab;
pub(crate) mod power_cut;
pub(crate) mod real;
pub(crate) mod sync_race;
