//! How many random histories a test runs: its quick number by default, its full number with `SDM_HISTORIES=full`, and
//! exactly N with `SDM_HISTORIES=N`. The quick number is enough to reach the cases that a test asserts, except for the
//! contents model, which needs its full number.

use proptest::test_runner::Config;
use proptest::test_runner::RngSeed;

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
    // In a debug build, shrinking a history to its end takes many minutes.
    Config { cases, rng_seed, failure_persistence: None, max_shrink_time: 30_000, ..default }
}
