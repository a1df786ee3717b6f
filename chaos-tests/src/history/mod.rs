//! The record of a run, in the form of Jepsen's histories.
//!
//! - `record`: the clients' expectations, the violations and the events
//! - `event`, `operation`: events, and their pairing into operations
//! - `chunk`: splits a long history for checking
//! - `lines`: the JSON lines file format

mod chunk;
mod event;
mod lines;
mod operation;
mod record;

pub use event::Event;
#[cfg(test)]
pub use event::Kind;
#[cfg(test)]
pub use event::Process;
pub use lines::Lines;
pub use operation::Operation;
pub use operation::Outcome;
pub use operation::pair;
pub use record::*;
