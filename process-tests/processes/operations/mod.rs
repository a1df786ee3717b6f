//! Support for tests that run every operation against a model of the expected state.
//!
//! - `world`, `expected`: the test domains and the model of their disks.
//! - `spare`, `gone_worker`, `guest`: a third domain and the trash, a lost worker, and guest writes.
//! - `block_spare`, `replica`, `vm`: a further block domain, a replica, and a stopped VM.
//! - `table`: the operations.
//! - `agreement`: checks that the catalog and the storage match the model.
//! - `kills`: kills processes between log entries.

mod agreement;
mod block_spare;
mod expected;
mod gone_worker;
mod guest;
mod kills;
mod replica;
mod spare;
mod table;
mod vm;
mod world;

pub use expected::Expected;
pub use kills::Case;
pub use kills::Cast;
pub use kills::Entries;
pub use kills::Kills;
pub use kills::VICTIMS;
pub use kills::Victim;
pub use kills::count_entries;
pub use spare::SpareState;
pub use table::OPERATIONS;
pub use table::Operation;
pub use table::operation;
pub use world::World;
