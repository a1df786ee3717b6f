//! Types and protocols shared by members, workers and clients. The rules of the cluster are in `sdm-state`.
//!
//! Plain values, which are all that the state crate may use:
//! - `ids`, `names`, `token`, `request_id`: identifiers and fencing tokens.
//! - `principal`: the roles and names in certificates.
//! - `ownership`: the owner, group and mode of a domain's files.
//! - `refusal`, `reason`, `text`: errors, their stable codes, and display text.
//! - `human`: sizes, durations and times as people read them.
//! - `limits`, `batches`: sizes and timeouts that several crates must agree on, and batches that keep to a size.
//! - `msgpack`: the decoder of stored values and orders.
//! - `digest`: the checksum of volumes.
//! - `ovirt`: disk types, and the images that an attach adopts.
//! - `location`: where a domain is, and so its kind.
//! - `order`, `report`: the work that a worker is given, and what it reports about it.
//! - `storage`: mounts, and the features of storage.
//! - `vm`: stable paths, stored definitions and firmware state.
//! - `failpoint`: fault injection for tests.
//!
//! With the feature `grpc`:
//! - `wire`: the generated messages and services.
//! - `unary`: the code that all unary calls of the generated clients share.
//! - `legacy`: orders and reports as the protobuf messages of releases 0.1 and 0.2.
//! - `summary`: conclusions from messages, which the CLI and the status page share.
//! - `status`: conversion between refusals and gRPC statuses.
//! - `auth`: the cluster secret and peer identity checks.
//! - `stale`: the request header and the response metadata of stale reads.
//! - `tls`: certificates, roles and join tokens.
//! - `net`: connections, channels and listeners.
//! - `runtime`: the clock, the blocking pool and the check after fsync.

#![forbid(unsafe_code)]

pub mod batches;
pub mod block;
pub mod digest;
pub mod failpoint;
#[cfg(feature = "grpc")]
mod grpc;
pub mod guests;
pub mod human;
pub mod ids;
#[cfg(feature = "grpc")]
pub mod legacy;
pub mod limits;
pub mod location;
pub mod msgpack;
pub mod names;
#[cfg(feature = "grpc")]
pub mod net;
pub mod order;
pub mod ovirt;
pub mod ownership;
pub mod principal;
pub mod reason;
pub mod refusal;
pub mod report;
pub mod request_id;
#[cfg(feature = "grpc")]
pub mod runtime;
pub mod storage;
pub mod text;
#[cfg(feature = "grpc")]
pub mod tls;
pub mod token;
pub mod vm;

#[cfg(feature = "grpc")]
pub use grpc::auth;
#[cfg(feature = "grpc")]
pub use grpc::stale;
#[cfg(feature = "grpc")]
pub use grpc::status;
#[cfg(feature = "grpc")]
pub use grpc::summary;
#[cfg(feature = "grpc")]
pub use grpc::unary;
#[cfg(feature = "grpc")]
pub use grpc::wire;
