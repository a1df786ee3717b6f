//! The harness modules.

pub(crate) mod cluster;
pub(crate) mod janitor;
pub(crate) mod libc_overrides;
pub(crate) mod loop_fs;
pub(crate) mod member_process;
pub(crate) mod process;
pub(crate) mod requirements;
pub(crate) mod run_dir;

pub use libc_overrides::set_wall_clock_ahead;
