//! The history of transactions and events. The state has the recent records, this member's archive has the older ones,
//! and peers supply what that archive lacks. `background::archiver` fills the archive.
//!
//! - `recent`: the records in the state.
//! - `peers`: both sides of the calls between members.
//! - `search`: queries over all three sources.
//! - `status`: the archive's condition and its status checks.

pub(crate) mod peers;
pub(crate) mod recent;
pub(crate) mod search;
pub(crate) mod status;
