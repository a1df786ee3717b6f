//! The storage worker: the process on each host that does the storage I/O that the cluster assigns.
//!
//! A module imports only modules on earlier lines:
//!
//! - [`hypervisor`]: stable paths, libvirt's XML, and the client of its daemon.
//! - [`mapper`]: the privileged service that gives guests the volumes of block domains as devices.
//! - [`runs`]: `/run/sdm`, with the links of attached disks and the socket for libvirt's hook.
//! - [`order`], [`driver`]: a running order's context and outcome; file system calls.
//! - [`lease`], [`volume`], [`copy`]: sanlock's files and daemon; the raw and qcow2 formats; the copy engine.
//! - [`domain`], [`flatten`], [`merge`]: domains and their file layout; chain rewriting.
//! - [`execute`]: runs one order inside an I/O process.
//! - [`data_dir`], [`process`], `gateway`: the worker's data directory; I/O processes; the connection to a member.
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
