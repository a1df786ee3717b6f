//! The libFuzzer program of the target `qcow2`.

#![no_main]

use sdm_fuzz::targets::qcow2;

libfuzzer_sys::fuzz_target!(init: sdm_fuzz::write_seeds(qcow2::seeds), |input: &[u8]| {
    qcow2::run(input);
});
