//! Client library for an sdm cluster. The `sdm` command is built on it.
//!
//! A [`Cluster`] sends each gRPC call to the members in turn until one can serve it. Retrying is safe because every
//! mutation carries a request id, and the cluster applies a request id only once. A mutation returns a transaction,
//! which continues in the cluster even if the client exits.
//!
//! ```no_run
//! use sdm_client::{Cluster, Tls, services, v1};
//!
//! # async fn delete() -> Result<(), sdm_client::Error> {
//! let endpoints = ["10.0.0.11:7400".to_owned(), "10.0.0.12:7400".to_owned()];
//! let cluster = Cluster::connect_tls(&endpoints, &Tls::open("/etc/myapp/sdm".as_ref())?)?;
//!
//! // Build the request outside the closure, so that every attempt has the same request id.
//! let request = v1::DeleteDiskRequest { header: Some(cluster.new_header()), disk: "web-01".into(), ..Default::default() };
//! let response = cluster.call(async |link| services::disks(link).delete_disk(request.clone()).await).await?;
//! let committed = sdm_client::wait_for_outcome(&cluster, sdm_client::transaction_in(response)?, |_| {}).await?;
//! println!("{}", committed.summary);
//! # Ok(())
//! # }
//! ```
//!
//! `examples/create_disk.rs` is a complete program.
//!
//! # Layout
//!
//! A module imports only the modules that are listed before it.
//!
//! - `error`: [`Error`] says what failed, and whether the request may have been applied.
//! - `retry`: decides which responses are final.
//! - `link`, `services`: a connection with credentials, and the gRPC clients on it.
//! - `mutation`: request ids and [`MutationResponse`], the parts that all mutations share.
//! - `pages`: [`all_pages`] reads a paged list.
//! - `lock_stream`: batches concurrent lock requests to one member.
//! - `cluster`: [`Cluster`] makes calls with failover.
//! - `diagnosis`: [`diagnose`] finds out why no member serves a call.
//! - `lock_session`: [`LockSession`] holds locks under a lease that is renewed in the background.
//! - `subscription`: follows a stream across member failures.
//! - `events`, `transaction`: [`EventWatch`], [`TransactionWatch`] and [`wait_for_outcome`].
//! - `tasks`: the methods of [`Cluster`] that clone, move, restore and drain; [`await_upload`].
//! - `transfer`: streams disk images to and from workers.
//! - `tests`: the crate's unit tests.

#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod cluster;
mod diagnosis;
mod error;
mod events;
mod link;
mod lock_session;
mod lock_stream;
mod mutation;
mod pages;
mod retry;
pub mod services;
mod subscription;
mod tasks;
#[cfg(test)]
mod tests;
mod transaction;
pub mod transfer;

pub use cluster::Cluster;
pub use diagnosis::DIAGNOSIS_TIMEOUT;
pub use diagnosis::diagnose;
pub use diagnosis::foreign_endpoints;
pub use error::Error;
pub use error::ErrorKind;
pub use events::EventWatch;
pub use link::Link;
pub use lock_session::LockSession;
pub use mutation::MutationResponse;
pub use mutation::initiator;
pub use mutation::new_request_id;
pub use mutation::transaction_in;
pub use pages::Listing;
pub use pages::all_pages;
pub use sdm_proto::auth::ClusterSecret;
pub use sdm_proto::reason::Reason;
pub use sdm_proto::refusal::Class;
pub use sdm_proto::refusal::Refusal;
pub use sdm_proto::tls::Tls;
pub use sdm_proto::wire::v1;
pub use tasks::await_upload;
pub use tasks::renew_task;
pub use transaction::TransactionEvent;
pub use transaction::TransactionWatch;
pub use transaction::abort_transaction;
pub use transaction::outcome_of;
pub use transaction::try_abort;
pub use transaction::wait_for_outcome;
