//! Simulations of what a storage worker needs from its host.
//!
//! - `storage`, `tree`, `lun`: a file system that loses unsynced data in a crash; LUNs in its files.
//! - `sanlock`: the lease daemons and watchdogs of several hosts.
//! - `data_dir`, `run_dir`, `devices`: the worker's own directory, `/run/sdm` and the mapper's devices, in memory.
//! - `in_process`: I/O processes as tokio tasks.

mod data_dir;
mod devices;
mod in_process;
mod lun;
mod run_dir;
mod sanlock;
mod storage;
mod tree;

pub use data_dir::SimulatedDataDir;
pub use devices::SimulatedDevices;
pub use in_process::InProcess;
pub use lun::DISCARDED;
pub use run_dir::SimulatedRunDir;
pub use sanlock::HostConditions;
pub use sanlock::SimulatedSanlock;
pub use storage::SimulatedDriver;
pub use storage::SimulatedFile;
pub use storage::SimulatedStorage;
