//! The clients: they change things through any member, and write down what they were told.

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
pub use endpoints::Link;
pub use endpoints::attachments;
pub use endpoints::backups;
pub use endpoints::cluster;
pub use endpoints::disks;
pub use endpoints::domains;
pub use endpoints::events;
pub use endpoints::garbage;
pub use endpoints::locks;
pub use endpoints::snapshots;
pub use endpoints::transactions;
pub use endpoints::volumes;
pub use endpoints::workers;
pub use follow::ask_for;
pub use follow::follow;
pub use follow::has_ended;
pub use follow::look;
pub use locks::LockClient;
pub use locks::shared_resources;
pub use noops::NoopClient;
pub use reads::ChooseDisk;
pub use reads::ReadClient;
pub use sessions::keep_alive;
pub use txns::TxnClient;
