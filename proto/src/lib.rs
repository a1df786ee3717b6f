//! Types and protocols shared by members, workers and clients. The rules of the cluster are in `sdm-state`, which uses
//! only the modules that need no feature `grpc`. A module imports only those that are listed before it.
//!
//! - `text`, `human`: display text; sizes, durations and times as people read them.
//! - `reason`, `refusal`: errors and their stable codes.
//! - `identifiers`: ids, names, fencing tokens and principals.
//! - `feature_level`: the levels that select the behaviour of the state machine.
//! - `limits`, `batches`: sizes and timeouts that several crates must agree on, and batches that keep to a size.
//! - `values`: labels, rates, units and retention rules.
//! - `msgpack`, `digest`: the decoder of stored values and orders; the checksum of volumes.
//! - `failpoint`, `runtime`: fault injection for tests; the clock, the blocking pool and the check after fsync.
//! - `wire`: the generated messages and services.
//! - `stamp`: the marks by which the storage shows that a log was rolled back.
//! - `block`, `location`: the extents of block domains; where a domain is, and so its kind.
//! - `ownership`, `storage`: the owner, group and mode of a domain's files; mounts, and the features of storage.
//! - `mount_check`: whether a directory is on mounted storage.
//! - `ovirt`: disk types, and the images that an attach adopts.
//! - `guests`, `vm`: the volumes that a host maps for guests; stable paths, stored definitions and firmware state.
//! - `report`, `order`: what a worker reports, and the work that it is given.
//! - `certificates`, `net`: identities; connections, channels and listeners.
//! - `grpc`: authentication, statuses, stale reads, and the conclusions that the CLI and the status page share.
//! - `tls`: the TLS transport, roles and enrollment.
//! - `legacy`: orders and reports as the protobuf messages of releases 0.1 and 0.2.

#![forbid(unsafe_code)]

pub mod batches;
pub mod block;
#[cfg(feature = "grpc")]
mod certificates;
pub mod digest;
pub mod failpoint;
pub mod feature_level;
#[cfg(feature = "grpc")]
mod grpc;
pub mod guests;
pub mod human;
mod identifiers;
#[cfg(feature = "grpc")]
pub mod legacy;
pub mod limits;
pub mod location;
pub mod mount_check;
#[cfg(feature = "grpc")]
pub mod net;
pub mod order;
pub mod ovirt;
pub mod ownership;
pub mod reason;
pub mod refusal;
pub mod report;
#[cfg(feature = "grpc")]
pub mod runtime;
pub mod stamp;
pub mod storage;
pub mod text;
#[cfg(feature = "grpc")]
pub mod tls;
pub mod values;
pub mod vm;
#[cfg(feature = "grpc")]
pub mod wire;

#[cfg(feature = "grpc")]
pub use grpc::auth;
#[cfg(feature = "grpc")]
pub use grpc::stale;
#[cfg(feature = "grpc")]
pub use grpc::status;
#[cfg(feature = "grpc")]
pub use grpc::summary;
pub use identifiers::ids;
pub use identifiers::names;
pub use identifiers::principal;
pub use identifiers::request_id;
pub use identifiers::token;

pub use sdm_msgpack as msgpack;
