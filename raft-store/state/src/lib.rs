//! The replicated state of sdm. `State::apply` makes every cluster decision as a pure function of the state and one log
//! entry: no clock, randomness, I/O, async, hash order or panic. A refusal is a value.
//!
//! - `state`, `tables`, `index`: the rows and the indexes derived from them.
//! - `command`, `reply`, `apply`: the input, the output and the state machine.
//! - `plan`, `assignments`: planned work, and the orders for workers.
//! - `job_control`: which jobs are paused, and how limits are divided among the others.
//! - `leases`: lockspaces, the storage lease that work needs, and the outlook for fencing through sanlock.
//! - `runs`: running VMs, whether one may start, and the stable paths of a host.
//! - `live`: the links and the exits of transactions on running VMs.
//! - `measurement`, `space`: the leaves whose sizes guests may have changed, and the sums of sizes per domain.
//! - `dry_run`, `remedies`: previews of commands, and suggested fixes.
//! - `encoding`, `feature_level`: the stored format and version compatibility.
//! - `invariants`, `fill`: consistency checks, and large states for benchmarks.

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
pub mod job_control;
pub mod leases;
pub mod live;
pub mod measurement;
mod plan;
pub mod remedies;
pub mod reply;
pub mod runs;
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
pub use plan::handback;
pub use reply::Reply;
pub use state::Meta;
pub use state::State;
pub use tables::table::Table;
