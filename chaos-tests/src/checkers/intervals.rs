//! Operations as intervals of positions in a history, and the trait for sequential models.

/// The end of the interval in which an operation can take effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ends {
    /// It took effect before this position.
    At(u64),
    /// It took effect before this position, or never.
    LapsesAt(u64),
    /// It may take effect at any later time, or never.
    Never,
}

/// An operation that takes effect atomically at some point in its interval.
#[derive(Clone, Debug)]
pub struct Interval<O> {
    pub op: O,
    pub begins: u64,
    pub ends: Ends,
    /// The process and event index, for reports.
    pub label: String,
}

/// The position of an event. Positions are odd, which leaves one free before each event.
pub fn place(event: usize) -> u64 {
    u64::try_from(event).unwrap_or(u64::MAX / 4) * 2 + 1
}

pub fn before(event: usize) -> u64 {
    place(event) - 1
}

/// The sequential specification of an object.
pub trait Model {
    type State: Clone + Eq + std::hash::Hash + std::fmt::Debug;
    /// An operation, with its result if known.
    type Op: std::fmt::Debug;

    fn initial(&self) -> Self::State;

    /// The next state, or `None` if the operation cannot have this result in this state.
    fn apply(&self, state: &Self::State, op: &Self::Op) -> Option<Self::State>;

    /// Whether the operation is a read. A read may still fill in values that were unknown.
    fn is_read(&self, op: &Self::Op) -> bool;
}
