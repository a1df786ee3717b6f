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

mod applied;
mod batch;
mod child;
mod clients;
mod deletions;
mod demands;
mod disk_client;
mod disk_op;
mod fault;
mod fencing;
mod guest;
mod heard;
mod hosts;
mod image;
mod kernel;
mod late_call;
mod late_write;
mod lease_client;
mod machine;
mod membership_client;
mod nemesis;
mod network;
mod nfs;
mod observer;
mod operator;
mod overlay;
mod plan;
mod restoration;
mod roster;
mod run;
mod shared;
mod shelf;
mod struck_copy;
mod verdict;
mod watched;
mod watched_file;

pub use batch::Batch;
pub use batch::seeds;
pub use kernel::set_wall_clock_ahead;
pub use plan::Planted;
pub use plan::Workload;
pub use run::SeedRun;
