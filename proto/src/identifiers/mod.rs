//! The values that identify objects and callers. The crate's root exports the modules.
//!
//! - `ids`, `names`: the UUIDs and the names of objects.
//! - `token`, `request_id`: fencing tokens, and the ids that make requests idempotent.
//! - `principal`: the roles and names in certificates.

pub mod ids;
pub mod names;
pub mod principal;
pub mod request_id;
pub mod token;
