//! Applies changes to work that is assigned to workers.
//!
//! - `attempts`: assigns and closes attempts.
//! - `checkpoints`: keeps a failed copy's files for the next attempt.
//! - `fencing`: keeps in-place work locked until its worker reports or is fenced.
//! - `job_slots`: jobs that wait for a slot of a worker.
//! - `lease_fencing`: lockspace reports, and automatic fencing through sanlock.
//! - `preparation`: hash checks and refcount repairs that precede a stage.
//! - `queue`: attempts that a worker has no room for.
//! - `reports`: domain and attempt reports from workers.
//! - `stale_writers`: abandoned attempts that may still write metadata.
//! - `throttle`: pauses and rate limits.
//! - `workers`: registration, draining and removal of workers.

pub(crate) mod attempts;
pub(crate) mod checkpoints;
pub(crate) mod fencing;
mod job_slots;
pub(crate) mod lease_fencing;
pub(crate) mod preparation;
mod queue;
pub(crate) mod reports;
pub(crate) mod stale_writers;
mod throttle;
pub(crate) mod workers;
