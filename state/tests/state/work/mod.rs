//! Tests of attempts, jobs and fencing.

pub mod checkpoints;
pub mod fencing;
pub mod job_control;
pub mod job_slots;
pub mod late_writers;
pub mod lease_histories;
pub mod leases;
