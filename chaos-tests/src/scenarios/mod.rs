//! The scenarios modules.

pub(crate) mod disk_full;
pub(crate) mod flipped_byte;
pub(crate) mod power_cut;
pub(crate) mod real;
pub(crate) mod stale_writes;
pub(crate) mod sync_race;
