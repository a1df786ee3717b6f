//! Clients that generate load through `sdm-client` and record each request and response in the history.
//!
//! - `endpoints`: calls to members, with each result classified as done, refused or unknown
//! - `follow`: submits a transaction and waits for its outcome
//! - `locks`, `sessions`: lock requests and session renewal
//! - `txns`, `noops`: transactions that are refused at once, and transactions that need a worker
//! - `reads`: reads from individual members
//! - `load`: runs a mix of these clients against real processes

mod endpoints;
mod follow;
pub(crate) mod load;
mod locks;
mod noops;
mod reads;
mod sessions;
mod txns;

pub use endpoints::Answer;
pub use endpoints::Endpoints;
pub use follow::follow;
pub use follow::has_ended;
pub use follow::read_transaction;
pub use follow::submit;
pub use follow::try_submit;
pub use locks::LockClient;
pub use locks::shared_resources;
pub use noops::NoopClient;
pub use reads::ChooseDisk;
pub use reads::ReadClient;
pub use sessions::keep_alive;
pub use txns::TxnClient;
