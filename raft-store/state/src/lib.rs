//! The replicated state of sdm: every decision of the cluster is made here, inside `State::apply`,
//! a pure function of the state and one log entry. No clock, no randomness, no I/O, no async, no
//! hash order, no panic; a refusal is a value. What members send to workers, show to operators and
//! propose next is derived from the state by anybody who has it.
//!
//! One table a file; `apply/` holds one file for each family of commands.

#![forbid(unsafe_code)]

mod apply;
pub mod assignments;
pub mod command;
pub mod dry_run;
pub mod encoding;
pub mod feature_level;
pub mod fill;
pub mod index;
pub mod invariants;
mod plan;
pub mod remedies;
pub mod reply;
mod state;
pub mod tables;

pub use apply::RestoreAs;
pub use command::Command;
pub use command::Entry;
pub use encoding::snapshot_rows::DecodedRow;
pub use index::changed_rows::Touched;
pub use index::deadlines::GarbagePlace;
pub use index::deadlines::WaitingGarbage;
pub use index::volume_users::VolumeUser;
pub use reply::Reply;
pub use state::Meta;
pub use state::State;
pub use tables::table::Table;
