//! The libFuzzer program of the target `volume_meta`.

#![no_main]

use sdm_fuzz::targets::volume_meta;

libfuzzer_sys::fuzz_target!(init: sdm_fuzz::write_seeds(volume_meta::seeds), |input: &[u8]| {
    volume_meta::run(input);
});
