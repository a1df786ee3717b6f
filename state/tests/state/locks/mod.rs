//! Tests of locks and sessions.

pub mod cost;
pub mod model;
pub mod modes;
pub mod queues;
pub mod requests;
pub mod settling;
pub mod stale_locks;
pub mod table;
