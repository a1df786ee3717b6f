//! Deterministic simulation: the real members and workers run one at a time on simulated links, disks, storage, time
//! and randomness. A seed always produces the same run, byte for byte.
//!
//! In each run the cluster forms, clients work under faults, the faults end, and the final state is checked. Some runs
//! then lose all members and restore a backup.
//!
//! Clients take locks, change disks, write to the disks as guests, and change the membership. Clock rates are off by up
//! to 8.4 %. Some runs use SANLock from the start or switch it on and off, and some detach and attach a domain. In runs
//! without a restore, one client syncs a replica between its writes, and replays some of the writes as an increment.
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
