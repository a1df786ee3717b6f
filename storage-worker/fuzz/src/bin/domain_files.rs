//! The libFuzzer program of the target `domain_files`.

#![no_main]

use sdm_fuzz::targets::domain_files;

libfuzzer_sys::fuzz_target!(init: sdm_fuzz::write_seeds(domain_files::seeds), |input: &[u8]| {
    domain_files::run(input);
});
