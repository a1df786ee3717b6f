//! Deterministic simulation: the real members and workers run one at a time on simulated links, disks, storage, time
//! and randomness. A seed always produces the same run, byte for byte.
//!
//! In each run the cluster forms, clients work under faults, the faults end, and the final state is checked. Some runs
//! then lose all members and restore a backup.
//!
//! - `batch`, `child`: one child process per seed
//! - `plan`, `run`, `shared`: a seed's configuration, main loop and shared state
//! - `hosts`, `storage`: the product on simulated machines, and the storage that workers share
//! - `hypervisor`: libvirt, QEMU and writing guests
//! - `clients`: the workload and the operator
//! - `fault`, `nemesis`: the faults, injected between steps
//! - `invariants`: the checks

mod batch;
mod child;
mod clients;
mod fault;
mod hosts;
mod hypervisor;
pub(crate) mod invariants;
mod nemesis;
mod plan;
mod run;
mod shared;
mod storage;

pub use batch::Batch;
pub use batch::seeds;
pub use plan::Planted;
pub use plan::Workload;
pub use run::SeedRun;
