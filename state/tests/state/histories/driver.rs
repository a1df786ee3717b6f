//! Draws histories by weights, plays and checks them, counts what they reach, and shrinks one that fails.

use super::Coverage;
use super::History;
use super::InvariantChecks;
use super::Rng;
use super::SHRINK_MAX_MS;
use super::Step;
use super::Weights;
use super::first_seed;
use super::steps::Player;
use crate::world::World;
use crate::world::check_after;
use sdm_state::Entry;
use std::any::Any;
use std::fmt::Debug;
use std::ops::Range;
use std::panic::AssertUnwindSafe;
use std::panic::catch_unwind;
use std::time::Instant;

/// Longest line of a failed history's trace.
const TRACE_LINE_MAX: usize = 600;

/// The entries of a history, from the founding of its cluster.
pub type Log = Vec<Entry>;

pub struct Driver<Action> {
    pub histories: u32,
    /// The number of steps in a history.
    pub steps: Range<usize>,
    /// Successive histories use these in turn.
    pub weights: Vec<Weights<Step<Action>>>,
}

/// Each step draws its arguments from its own seed, so that shrinking changes the other steps little.
#[derive(Clone, Copy)]
struct SeededStep<Action> {
    step: Step<Action>,
    seed: u64,
}

struct Failure {
    message: String,
    trace: Vec<String>,
}

impl<Action: Copy + Debug> Driver<Action> {
    /// Plays the histories. `start` gets the seed of each.
    pub fn run<H: History<Action = Action>>(&self, start: impl Fn(u64) -> H) -> Coverage {
        let mut coverage = Coverage::default();
        for seed in self.seeds() {
            let steps = self.draw(seed);
            coverage.merge(play_or_shrink(seed, steps, |steps| play(start(seed), seed, steps)));
        }
        println!("{} histories: {coverage:?}", self.histories);
        coverage
    }

    /// Plays each history on two members, one of which restarts from a snapshot. They must be equal after each step.
    pub fn run_on_two_members<H: History<Action = Action>>(&self, start: impl Fn(u64) -> H) {
        for seed in self.seeds() {
            let mut steps = self.draw(seed);
            let cut = 1 + Rng(steps[0].seed).index(steps.len());
            steps.insert(cut, SeededStep { step: Step::Reload, seed });
            play_or_shrink(seed, steps, |steps| play_in_lockstep([start(seed), start(seed)], seed, steps));
        }
    }

    /// Plays the histories without their checks, and returns the entries of each. A subject expects the decisions of the
    /// highest level, so a history ends early if the subject panics.
    pub fn logs<H: History<Action = Action>>(&self, start: impl Fn(u64) -> H) -> Vec<Log> {
        let mut logs = Vec::new();
        for seed in self.seeds() {
            let mut player = Player::new(start(seed));
            player.history.world().checks_each_entry = false;
            _ = catch_unwind(AssertUnwindSafe(|| {
                player.history.prepare(&mut Rng(!seed));
                for step in self.draw(seed) {
                    player.take(step.step, &mut Rng(step.seed));
                }
                player.history.finish();
            }));
            logs.push(player.history.world().entries.clone());
        }
        logs
    }

    fn seeds(&self) -> impl Iterator<Item = u64> {
        let first = first_seed();
        (0..u64::from(self.histories)).map(move |number| first.wrapping_add(number))
    }

    fn draw(&self, seed: u64) -> Vec<SeededStep<Action>> {
        let mut rng = Rng(seed);
        let weights = &self.weights[seed as usize % self.weights.len()];
        let length = self.steps.start + rng.index(self.steps.len());
        (0..length).map(|_| SeededStep { step: weights.draw(&mut rng), seed: rng.next() }).collect()
    }
}

fn play<H: History>(history: H, seed: u64, steps: &[SeededStep<H::Action>]) -> Result<Coverage, Failure> {
    let mut player = Player::new(history);
    let played = catch_unwind(AssertUnwindSafe(|| {
        let setup_index = player.history.world().index;
        prepare(&mut player, seed);
        for step in steps {
            take_and_check(&mut player, step);
        }
        let mut coverage = player.history.finish();
        record_results(player.history.world(), setup_index, &mut coverage);
        coverage
    }));
    played.map_err(|panic| failure(&*panic, &mut player.history))
}

fn play_in_lockstep<H: History>(members: [H; 2], seed: u64, steps: &[SeededStep<H::Action>]) -> Result<(), Failure> {
    let [mut steady, mut restarted] = members.map(Player::new);
    let played = catch_unwind(AssertUnwindSafe(|| {
        prepare(&mut steady, seed);
        prepare(&mut restarted, seed);
        for step in steps {
            if !matches!(step.step, Step::Reload) {
                take_and_check(&mut steady, step);
            }
            take_and_check(&mut restarted, step);
            assert_eq!(steady.history.world().state.hash(), restarted.history.world().state.hash());
        }
    }));
    played.map_err(|panic| failure(&*panic, &mut restarted.history))
}

fn prepare<H: History>(player: &mut Player<H>, seed: u64) {
    player.history.world().checks_each_entry = H::INVARIANT_CHECKS == InvariantChecks::EachEntry;
    // The steps were drawn from the seed itself.
    player.history.prepare(&mut Rng(!seed));
}

fn take_and_check<H: History>(player: &mut Player<H>, step: &SeededStep<H::Action>) {
    player.take(step.step, &mut Rng(step.seed));
    if H::INVARIANT_CHECKS == InvariantChecks::EachStep {
        let world = player.history.world();
        check_after(world.index, &world.state).expect("the invariants hold");
    }
    player.history.check();
}

/// Records the transactions after the setup, as in `disk-move committed`, and the events, as in `WorkerFenced`.
fn record_results(world: &World, setup_index: u64, coverage: &mut Coverage) {
    for txn in world.state.txns.values().filter(|txn| txn.began_index > setup_index) {
        coverage.reach(format!("{} {}", txn.spec.kind(), txn.phase.as_str()));
    }
    for event in world.state.events.values() {
        coverage.reach(format!("{:?}", event.kind));
    }
}

fn failure(panic: &(dyn Any + Send), history: &mut impl History) -> Failure {
    let message = match panic.downcast_ref::<String>() {
        Some(message) => message.as_str(),
        None => panic.downcast_ref::<&str>().copied().unwrap_or("a panic without a message"),
    };
    let trace = history.trace().iter().map(|line| line.chars().take(TRACE_LINE_MAX).collect()).collect();
    Failure { message: message.to_owned(), trace }
}

/// If the history fails, removes ever smaller ranges of steps while it still fails, and panics with the rest.
fn play_or_shrink<Action: Copy + Debug, T>(
    seed: u64,
    mut steps: Vec<SeededStep<Action>>,
    play: impl Fn(&[SeededStep<Action>]) -> Result<T, Failure>,
) -> T {
    let mut failure = match play(&steps) {
        Ok(result) => return result,
        Err(failure) => failure,
    };
    let started = Instant::now();
    let mut size = steps.len() / 2;
    while size > 0 {
        let mut at = 0;
        while at < steps.len() && started.elapsed().as_millis() < SHRINK_MAX_MS.into() {
            let mut fewer = steps.clone();
            fewer.drain(at..steps.len().min(at + size));
            match play(&fewer) {
                Ok(_) => at += size,
                Err(shorter) => {
                    steps = fewer;
                    failure = shorter;
                }
            }
        }
        size /= 2;
    }
    let steps: Vec<_> = steps.iter().map(|seeded| seeded.step).collect();
    panic!("{}\n\nseed {seed}, shrunk to {steps:?}:\n{}", failure.trace.join("\n"), failure.message);
}
