//! Tests of file domains and their placements.

pub mod create;
pub mod cuts;
pub mod handback;
pub mod life;
pub mod placements;
pub mod power_cuts;
