//! The libFuzzer program of the target `frames`.

#![no_main]

use sdm_fuzz::targets::frames;

libfuzzer_sys::fuzz_target!(init: sdm_fuzz::write_seeds(frames::seeds), |input: &[u8]| {
    frames::run(input);
});
