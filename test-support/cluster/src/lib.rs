//! A test cluster of real member and worker processes on the loopback network, each with its own data directory and
//! log. The process tests and the benchmarks use it.
//!
//! - `topology`, `nodes`: describe a cluster, and start and kill its processes.
//! - `identities`: the CA and the TLS identities.
//! - `shared`: shares one cluster between the tests of a module.
//! - `command`, `views`: run `sdm` commands and read their output.
//! - `copies`: pauses a copy in progress.
//! - `http`: requests to the HTTP listeners.
//! - `rig`: a cluster with libvirt hosts, and guests that write.
//! - `ovirt`: an independent reader of file domains.
//! - `ovirt_domain`, `volume_group`: build domains as oVirt leaves them, in a directory and on LUNs.

// A test that ignores the result of a command passes if the command never arrives.
#![deny(unused_must_use)]

mod command;
mod copies;
mod http;
mod identities;
mod nodes;
pub mod ovirt;
pub mod ovirt_domain;
pub mod rig;
mod shared;
mod topology;
mod views;
pub mod volume_group;

pub use command::Finished;
pub use command::Refused;
pub use command::Sdm;
pub use command::Started;
pub use command::program;
pub use command::split_arguments;
pub use copies::Held;
pub use copies::Place;
pub use copies::dot_names;
pub use copies::has_bytes;
pub use copies::hold_export;
pub use copies::hold_import;
pub use copies::hold_move;
pub use copies::import_line;
pub use copies::writes_to;
pub use http::http_get;
pub use nodes::Cluster;
pub use shared::Shared;
pub use topology::Host;
pub use topology::Topology;
pub use views::items;
pub use views::list;
pub use views::names;
pub use views::nothing_is_open;
pub use views::request_id;
pub use views::text_of;
pub use views::txn_history;
