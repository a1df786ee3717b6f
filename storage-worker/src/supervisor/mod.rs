//! The supervisor reconciles the work that runs on this worker with the cluster's assignments, and reports the results.
//! It never touches a domain's path itself: all storage I/O runs in processes that can be killed.
//!
//! ```text
//!  desired ──► Supervisor ──► one task per attempt ──► I/O process of its own  (copy, pull, receive, send, any lease)
//!                  │                     └───────────► the domain's process    (short steps)
//!                  └────────► one task per domain ───► the domain's process    (probes)
//!                                        └──► Outbox ──► gateway
//! ```
//!
//! - `worker`: startup and shutdown.
//! - `reconciler`: the main loop.
//! - `attempt`, `streams`, `stall`: run one attempt, its byte stream, and its hang detection.
//! - `release`: tells the cluster when this host has let go of a closed attempt's extents.
//! - `domain_process`, `reachability`: each domain's process and probes.
//! - `lockspaces`, `lockspace`, `first_luns`: the host's membership in sanlock lockspaces; the paths that sanlock opens.
//! - `guest_recovery`: resumes and thaws guests after an interrupted order.
//! - `runs`: the stable paths of attached disks, and the runs of this host's VMs.
//! - `volumes`: the devices of attached disks in block domains, and their growth.
//! - `write_queue`, `unreaped`, `handover`: delay attempts that must not start yet.

mod attempt;
mod domain_process;
mod first_luns;
mod guest_recovery;
mod handover;
mod lockspace;
mod lockspaces;
mod reachability;
mod reconciler;
mod release;
mod runs;
mod stall;
mod streams;
mod unreaped;
mod volumes;
mod worker;
mod write_queue;

pub use worker::WorkerConfig;
pub use worker::WorkerError;
pub use worker::run;
pub use worker::run_in_data_dir;
pub use worker::run_with;
