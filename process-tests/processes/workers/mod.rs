//! Tests of workers and their jobs.

pub mod host_preparation;
pub mod job_control;
pub mod long_operations;
pub mod lost_workers;
pub mod maintenance;
pub mod resumed_jobs;
pub mod worker_hosts;
