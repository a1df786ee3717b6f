//! The replicated state of sdm. `State::apply` makes every cluster decision as a pure function of the state and one log
//! entry: no clock, randomness, I/O, async, hash order or panic. A refusal is a value.
//!
//! A module imports only those that are listed before it, and calls no method of `State` that a later one defines.
//!
//! - `tables`, `command`: the rows, and the input.
//! - `index`, `state`: the indexes that are derived from the rows; the tables together, with their queries and writes.
//! - `encoding`: the stored format.
//! - `job_control`, `space`, `remedies`: the speed limit of jobs, the sums of sizes per domain, and suggested fixes for
//!   illegal volumes.
//! - `shared_storage`: LUNs and fencing.
//! - `live`, `runs`: running VMs, and the links to their disks.
//! - `plan`: read-only decisions about requests and their work.
//! - `measurement`: the leaves whose sizes guests may have changed.
//! - `pending_merges`: when the volume of a deleted snapshot is merged.
//! - `replicas`: when a replica is due, and the next transaction of its task.
//! - `assignments`, `apply`: the orders for workers, and the state machine.
//! - `dry_run`: previews of commands.
//! - `tasks`: the next action of a task, and the preview of a whole one.
//! - `invariants`, `fill`: consistency checks, and large states for benchmarks.

#![forbid(unsafe_code)]
#![deny(clippy::wildcard_enum_match_arm)]

mod apply;
pub mod assignments;
pub mod command;
pub mod dry_run;
#[expect(clippy::wildcard_enum_match_arm, reason = "all but a few rows and commands are encoded alike")]
pub mod encoding;
pub mod fill;
pub mod index;
pub mod invariants;
pub mod job_control;
pub mod live;
pub mod measurement;
pub mod pending_merges;
pub mod plan;
pub mod remedies;
pub mod replicas;
pub mod runs;
pub mod shared_storage;
pub mod space;
mod state;
pub mod tables;
pub mod tasks;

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

pub use apply::stamps::has_forgotten_attempt;
pub use apply::stamps::has_pending_metadata;
pub use plan::certificates;
pub use plan::domain::handback;
pub use plan::vm::definitions::check_name as check_vm_name;
pub use plan::vm::definitions::check_rename as check_vm_rename;
pub use plan::vm::definitions::check_version as check_vm_version;
pub use state::Meta;
pub use state::State;
pub use state::audits::audit_due_ms;
pub use state::damage::records_all_readings;
pub use state::damage::unsound_volumes;
pub use state::replicas::holding_replica;
pub use state::replicas::step_of_request;
pub use tables::reply::Reply;
pub use tables::table::Table;
