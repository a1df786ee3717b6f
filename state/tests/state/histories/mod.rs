//! The driver of all random histories. A subject implements [`History`] with its own actions and checks, and gives the
//! [`Driver`] the weights of those actions and of the shared [`Step`]s.
//!
//! A test runs its quick number of histories by default, its full number with `SDM_HISTORIES=full`, and exactly N with
//! `SDM_HISTORIES=N`. The quick number is enough to reach the cases that a test asserts, except for the contents model,
//! which needs its full number. A failure prints its seed and a shrunk history.
//! `SDM_SEED=… SDM_HISTORIES=1` repeats it.

mod coverage;
mod driver;
mod history;
mod rng;
mod steps;
mod weights;

pub use coverage::Coverage;
pub use driver::Driver;
pub use driver::Log;
pub use history::History;
pub use history::InvariantChecks;
pub use rng::Rng;
pub use steps::Garbage;
pub use steps::Outcome;
pub use steps::Step;
pub use steps::Target;
pub use weights::Weights;

use proptest::test_runner::Config;
use proptest::test_runner::RngSeed;

/// In a debug build, shrinking a history to its end takes many minutes.
const SHRINK_MAX_MS: u32 = 30_000;

pub fn count(quick: u32, full: u32) -> u32 {
    match std::env::var("SDM_HISTORIES").as_deref() {
        Ok("full") => full,
        Ok(number) => number.parse().expect("SDM_HISTORIES is `full` or a number"),
        Err(_) => quick,
    }
}

/// The settings of a property test. Its seed is fixed unless `PROPTEST_RNG_SEED` sets another.
pub fn config(cases: u32) -> Config {
    let default = Config::default();
    let rng_seed = if default.rng_seed == RngSeed::Random { RngSeed::Fixed(1) } else { default.rng_seed };
    Config { cases, rng_seed, failure_persistence: None, max_shrink_time: SHRINK_MAX_MS, ..default }
}

/// The seed of a test's first history. Each further history has the next one.
fn first_seed() -> u64 {
    if let Ok(seed) = std::env::var("SDM_SEED") {
        return seed.parse().expect("SDM_SEED is a number");
    }
    match Config::default().rng_seed {
        RngSeed::Fixed(seed) => Rng(seed).next(),
        RngSeed::Random => 1,
    }
}
