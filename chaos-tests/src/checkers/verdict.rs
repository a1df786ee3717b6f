//! The result of a linearizability search, and the report of a violation.

use std::fmt;

/// The default search limit, a few seconds and at most a few gigabytes. It counts steps and not time, so that a history
/// gets the same verdict on every machine.
pub const STEPS_MAX: u64 = 5_000_000;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    Linearizable,
    Violated(Box<Violation>),
    /// The search reached its step limit, which proves nothing.
    Unknown {
        steps: u64,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The first response that cannot be linearized. The history up to it is the shortest failing prefix.
    pub stuck: String,
    pub place: u64,
    /// The last operations of the longest valid order.
    pub order: Vec<String>,
    /// How many operations precede those.
    pub earlier: usize,
    /// The state after that order.
    pub state: String,
    /// Operations that were open at that point and are not in that order.
    pub open: Vec<String>,
    /// How many more open operations are not shown.
    pub open_more: usize,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cannot linearize {}; longest valid order: ", self.stuck)?;
        if self.earlier > 0 {
            write!(f, "({} earlier), ", self.earlier)?;
        }
        write!(f, "{}; then the state is {}", self.order.join(", "), self.state)?;
        if !self.open.is_empty() {
            write!(f, "; also open: {}", self.open.join(", "))?;
        }
        if self.open_more > 0 {
            write!(f, " and {} more", self.open_more)?;
        }
        Ok(())
    }
}
