//! What happened in a run: what the clients were told (`record`), and every event in the order in which it was seen
//! (`event`), whole or piece by piece (`piece`), written down and read again as JSON lines (`lines`) in the form of
//! Jepsen's operations, paired into operations for the checkers (`operation`), and converted for checkers of others
//! (`edn`, `elle`, `knossos`, `porcupine`). What must hold of it is for `check` and `checkers`.

mod edn;
mod elle;
mod event;
mod export;
mod knossos;
mod lines;
mod operation;
mod piece;
mod porcupine;
mod record;

pub use event::Event;
pub use event::Kind;
pub use event::Process;
pub use export::Target;
pub use lines::Lines;
pub use lines::write_event;
pub use operation::Operation;
pub use operation::Outcome;
pub use operation::pair;
pub use record::*;
