//! The storage worker: the process on each host that does the storage I/O that the cluster assigns.
//!
//! A module imports only the modules that are listed before it.
//!
//! - `hypervisor`: the client of libvirt's daemon.
//! - `programs`: runs `lvm` and other programs of the host.
//! - `mapper`: the privileged service that gives guests the volumes of block domains as devices.
//! - `runs`: `/run/sdm`, with the links of attached disks and the socket for libvirt's hook.
//! - `order`, `driver`: a running order's context and outcome; calls to file systems and LUNs.
//! - `lease`, `copy`, `volume`: sanlock's files and daemon; the copy engine; the raw and qcow2 formats.
//! - `domain`, `flatten`, `merge`: file and block domains; chain rewriting.
//! - `execute`: runs one order inside an I/O process.
//! - `data_dir`, `process`, `gateway`: the worker's data directory; I/O processes; the connection to a member.
//! - `assignment`: validates an assignment, and turns the outcome of its order into a report.
//! - `transfer`: byte streams and the worker's gRPC port.
//! - `metrics`, `http`: Prometheus metrics; the HTTP routes for them and for health probes.
//! - `supervisor`: reconciles assigned work with running work.

mod assignment;
pub mod copy;
pub mod data_dir;
pub mod domain;
pub mod driver;
pub mod execute;
pub mod flatten;
mod gateway;
mod http;
pub mod hypervisor;
pub mod lease;
pub mod mapper;
pub mod merge;
mod metrics;
pub mod order;
pub mod process;
pub mod programs;
pub mod runs;
mod supervisor;
mod transfer;
pub mod volume;

pub use process::io_process_main;
pub use supervisor::WorkerConfig;
pub use supervisor::WorkerError;
pub use supervisor::run;
pub use supervisor::run_in_data_dir;
pub use supervisor::run_with;
