//! Runs real processes, and controls their disks, network and clocks.
//!
//! - `cluster`: a cluster of members on separate file systems and hosts
//! - `process`, `member_process`: starting a process, and what runs inside it
//! - `lab`: emulated hosts with real NFS and sanlock
//! - `loop_fs`: file systems whose power can be cut
//! - `run_dir`, `janitor`: a run's directory and its cleanup
//! - `requirements`: whether this host can run a scenario
//! - `libc_overrides`: simulated time and randomness

pub(crate) mod cluster;
pub(crate) mod janitor;
pub(crate) mod lab;
pub(crate) mod libc_overrides;
pub(crate) mod loop_fs;
pub(crate) mod member_process;
pub(crate) mod process;
pub(crate) mod requirements;
pub(crate) mod run_dir;

pub use libc_overrides::set_wall_clock_ahead;
