//! What a subject adds to the driver: its own actions, its checks and its recovery.

use super::Coverage;
use super::Rng;
use crate::world::World;
use sdm_state::Command;
use sdm_state::Reply;
use std::fmt::Debug;

/// When the invariants of the state are checked.
#[derive(Clone, Copy, PartialEq)]
pub enum InvariantChecks {
    /// All of them after each entry, together with the model of the hosts that `World` has.
    EachEntry,
    /// The rules after each step, and the indexes periodically.
    EachStep,
    /// The subject checks the state itself.
    BySubject,
}

/// A cluster, and whatever the subject knows beside it. Each method panics if it finds a fault.
pub trait History {
    /// The steps that only this subject has.
    type Action: Copy + Debug;

    const INVARIANT_CHECKS: InvariantChecks;

    /// The workers on which the shared steps act.
    const WORKERS: &'static [&'static str] = &["w1", "w2", "w3"];

    fn world(&mut self) -> &mut World;

    /// The random part of the setup.
    fn prepare(&mut self, _rng: &mut Rng) {}

    /// Draws the action's arguments, and performs it.
    fn act(&mut self, action: Self::Action, rng: &mut Rng);

    /// Runs after each step.
    fn check(&mut self) {}

    /// Ends all faults, and checks that the cluster recovers. Returns the cases that only the subject can count.
    fn finish(&mut self) -> Coverage;

    /// Applies an entry of a shared step. A model that follows each entry replaces this and `pass`.
    fn apply(&mut self, command: Command) -> Reply {
        self.world().apply(command)
    }

    fn pass(&mut self, ms: u64) {
        self.world().pass(ms);
    }

    /// What has happened, for the message of a failure.
    fn trace(&mut self) -> Vec<String> {
        let entries = self.world().entries.iter();
        entries.map(|entry| format!("{:>7} ms  {:?}", entry.stamp_ms, entry.command)).collect()
    }
}
