//! The libFuzzer program. `SDM_FUZZ_TARGET` selects its target, whose seeds it writes to the directory `SDM_FUZZ_SEEDS`.
//!
//! - `worker`, `cli`: the targets for the parsers of each crate.

#![no_main]

mod cli;
#[path = "../../storage-worker/tests/worker/fixture/mod.rs"]
mod fixture;
mod worker;

use std::alloc::System;
use std::path::Path;
use std::sync::LazyLock;

use sdm_test_support::fuzz::Target;

/// Inputs are small, so a target that needs more has trusted a size in its input. libFuzzer's own limit for
/// allocations works only with a sanitizer.
#[global_allocator]
static ALLOCATOR: cap::Cap<System> = cap::Cap::new(System, 64 << 20);

/// Without a known name, the program prints all names and exits.
static TARGET: LazyLock<&Target> = LazyLock::new(|| {
    let all = worker::TARGETS.iter().chain(cli::TARGETS);
    let name = std::env::var("SDM_FUZZ_TARGET").unwrap_or_default();
    if let Some(target) = all.clone().find(|target| target.name == name) {
        return target;
    }
    for target in all {
        println!("{}", target.name);
    }
    std::process::exit(if name.is_empty() { 0 } else { 2 })
});

fn write_seeds(target: &Target) {
    let Some(directory) = std::env::var_os("SDM_FUZZ_SEEDS") else { return };
    for (number, seed) in (target.seeds)().iter().enumerate() {
        std::fs::write(Path::new(&directory).join(format!("seed-{number}")), seed).expect("the seed is written");
    }
}

libfuzzer_sys::fuzz_target!(init: write_seeds(&TARGET), |input: &[u8]| {
    (TARGET.run)(input);
});
