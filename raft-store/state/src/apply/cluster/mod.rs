//! The cluster modules.

pub(crate) mod adoption;
pub(crate) mod level7;
pub(crate) mod members;
pub(crate) mod restore;
pub(crate) mod state_hashes;
