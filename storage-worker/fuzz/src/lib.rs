//! What the fuzz programs share: the targets, a memory limit, and the writing of seeds.

#[path = "../../tests/worker/fixture/mod.rs"]
mod fixture;
pub mod targets;

use std::alloc::System;
use std::path::Path;

/// Inputs are small, so a target that needs more has trusted a size in its input. libFuzzer's own limit for
/// allocations works only with a sanitizer.
#[global_allocator]
static ALLOCATOR: cap::Cap<System> = cap::Cap::new(System, 64 << 20);

/// Writes a target's seeds to the directory `SDM_FUZZ_SEEDS`, if that is set.
pub fn write_seeds(seeds: fn() -> Vec<Vec<u8>>) {
    let Some(directory) = std::env::var_os("SDM_FUZZ_SEEDS") else { return };
    for (number, seed) in seeds().iter().enumerate() {
        std::fs::write(Path::new(&directory).join(format!("seed-{number}")), seed).expect("the seed is written");
    }
}
