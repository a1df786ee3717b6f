//! The storage worker: the process on each host that does the storage I/O that the cluster assigns. `sdm-host-io`
//! has its lower layers.
//!
//! A module imports only the modules that are listed before it.
//!
//! - `domain`, `flatten`, `merge`: file and block domains; chain rewriting.
//! - `execute`: runs one order inside an I/O process.
//! - `data_dir`, `process`, `gateway`: the worker's data directory; I/O processes; the connection to a member.
//! - `assignment`: validates an assignment, and turns the outcome of its order into a report.
//! - `transfer`: byte streams and the worker's gRPC port.
//! - `metrics`, `http`: Prometheus metrics; the HTTP routes for them and for health probes.
//! - `supervisor`: reconciles assigned work with running work.

mod assignment;
pub mod data_dir;
pub mod domain;
pub mod execute;
pub mod flatten;
mod gateway;
mod http;
pub mod merge;
mod metrics;
pub mod process;
mod supervisor;
mod transfer;

pub use process::io_process_main;
pub use supervisor::WorkerConfig;
pub use supervisor::WorkerError;
pub use supervisor::run;
pub use supervisor::run_in_data_dir;
pub use supervisor::run_with;
