//! Runs real processes, and controls their disks, network and clocks.
//!
//! - `cluster`: a cluster of members on separate file systems and hosts
//! - `program`, `daemon`, `member_process`: starting a member or a worker, controlling it, and what runs inside it
//! - `lab`: emulated hosts with real NFS and sanlock
//! - `loop_fs`: file systems whose power can be cut
//! - `namespaces`: a run's own mounts and network
//! - `requirements`: whether this host can run a scenario
//! - `libc_overrides`: simulated time and randomness

pub(crate) mod cluster;
pub(crate) mod daemon;
pub(crate) mod lab;
pub(crate) mod libc_overrides;
pub(crate) mod loop_fs;
pub(crate) mod member_process;
pub(crate) mod namespaces;
pub(crate) mod program;
pub(crate) mod requirements;

pub use libc_overrides::set_wall_clock_ahead;

/// The start of the name of a run's directory, and of its cgroup.
pub const RUN_NAME: &str = "sdm-chaos";
