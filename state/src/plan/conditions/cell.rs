//! The answers that the table can give.

use super::condition::Condition;

/// The answer for one use of a disk under one condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cell {
    /// With the reason why that is safe.
    Allow(&'static str),
    /// With the consequence, which follows the finding in the warning.
    Warn(&'static str),
    /// A warning, except in a drain, which leaves the disk behind and goes on with the others.
    WarnOrSkip(&'static str),
    Refuse(Check),
    /// A refusal at the start, unless the request discards saved memory.
    RefuseUnlessDiscarded,
    /// This other condition then holds too, and decides.
    Like(Condition),
    /// With the reason why the two never meet.
    Impossible(&'static str),
}

/// When a refusal is decided. The state's hash covers reason codes, so a released level keeps its order of checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Check {
    /// Before the operation's planner.
    Request,
    RequestFromLevel11,
    /// Among the planner's checks of its arguments.
    Planner,
    /// When the transaction has its locks, or the VM starts; from level 12 on. A new refusal belongs here: a commit plans
    /// again, so one of the others could abort running work when the level rises.
    Start,
}
