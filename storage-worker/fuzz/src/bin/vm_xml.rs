//! The libFuzzer program of the target `vm_xml`.

#![no_main]

use sdm_fuzz::targets::vm_xml;

libfuzzer_sys::fuzz_target!(init: sdm_fuzz::write_seeds(vm_xml::seeds), |input: &[u8]| {
    vm_xml::run(input);
});
