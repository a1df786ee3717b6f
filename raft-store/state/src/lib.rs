//! The replicated state of sdm. `State::apply` makes every cluster decision as a pure function of the state and one log
//! entry: no clock, randomness, I/O, async, hash order or panic. A refusal is a value.
//!
//! The modules form layers, one per item. A module imports only from its own layer and from those listed before it.
//! The test `layers` reads this list.
//!
//! - `feature_level`: the levels that select the behaviour of `apply`.
//! - `tables`, `reply`: the rows, and the result of an entry, which a session's row keeps.
//! - `command`: the input.
//! - `state`, `index`: the tables together, their queries, and the indexes derived from them.
//! - `encoding`: the stored format.
//! - `job_control`, `space`, `shared_storage::block`, `remedies`: the speed limit of jobs, the sums of sizes per domain, the
//!   extents of block domains, and suggested fixes for illegal volumes.
//! - `plan`, `runs`, `live`, `measurement`, `shared_storage`: read-only decisions about requests, running VMs, their
//!   transactions, the leaves whose sizes guests may have changed, and LUNs and fencing.
//! - `replicas`: when a replica is due, and the next transaction of its task.
//! - `shared_storage::records`: the comparison of a block domain's owner records with the state.
//! - `assignments`, `apply`: the orders for workers, and the state machine.
//! - `dry_run`, `invariants`, `fill`: previews of commands, consistency checks, and large states for benchmarks.

#![forbid(unsafe_code)]
#![deny(clippy::wildcard_enum_match_arm)]

mod apply;
pub mod assignments;
pub mod command;
pub mod dry_run;
#[expect(clippy::wildcard_enum_match_arm, reason = "all but a few rows and commands are encoded alike")]
pub mod encoding;
pub mod feature_level;
pub mod fill;
pub mod index;
pub mod invariants;
pub mod job_control;
pub mod live;
pub mod measurement;
mod plan;
pub mod remedies;
pub mod replicas;
pub mod reply;
pub mod runs;
pub mod shared_storage;
pub mod space;
mod state;
pub mod tables;

pub use apply::AdoptionPreview;
pub use apply::ImageFate;
pub use apply::RestoreAs;
pub use command::Command;
pub use command::Entry;
pub use encoding::snapshot_rows::DecodedRow;
pub use index::changed_rows::Touched;
pub use index::deadlines::GarbagePlace;
pub use index::deadlines::WaitingGarbage;
pub use index::volume_users::VolumeUser;

pub use plan::certificates;
pub use plan::domain::handback;
pub use plan::vm::definitions::check_name as check_vm_name;
pub use reply::Reply;
pub use state::Meta;
pub use state::State;
pub use state::audits::audit_due_ms;
pub use state::replicas::holding_replica;
pub use tables::table::Table;
