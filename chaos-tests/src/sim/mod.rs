//! The simulation: real coordinators and real workers, with their real services, on simulated links, disks and storage,
//! in one thread, under the simulation's time and randomness. The same seed is the same run, byte for byte.
//!
//! ```text
//!  batch ─ one child process a seed ─▶ run ─ turmoil ─ hosts (members, workers) on network, watched storage
//!                                       │             clients, operator
//!                                       └ between two steps: nemesis, observer, deletions      verdict, fencing ──▶ history
//! ```
//!
//! Phases: the cluster forms; clients work under faults; everything is healed and clients finish; then what was promised
//! is compared with what is there; at last all members are lost, and a backup becomes a new cluster. What real disks, kernels and processes do is for the other scenarios.

mod batch;
mod child;
mod clients;
mod fault;
mod hosts;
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
