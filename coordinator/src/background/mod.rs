//! Background tasks of a member.
//!
//! - `collector`: proposes the deletion of garbage that is due.
//! - `timekeeper`: advances the cluster clock and expires sessions, on the leader.
//! - `version_report`: reports this member's version and raises the feature level.

pub(crate) mod collector;
pub(crate) mod timekeeper;
pub(crate) mod version_report;
