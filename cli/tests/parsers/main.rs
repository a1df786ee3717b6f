//! Tests of the parsers that the command line has for users' files.

mod descriptors;
#[path = "../../../fuzz/src/cli/mod.rs"]
mod fuzz_targets;
#[path = "../../../process-tests/processes/imports/vms/ovf_text.rs"]
mod ovf_text;
