//! The volumes that guests use.
//!
//! - `devices`: gives volumes to guests.
//! - `seal`: takes thin ones back.
//! - `switch_mark`: records a guest's switch.

pub(super) mod devices;
pub(super) mod seal;
pub(super) mod switch_mark;
