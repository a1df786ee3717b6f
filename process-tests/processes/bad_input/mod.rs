//! Tests of wrong, damaged and unusual input.

pub mod cluster;
pub mod domains;
pub mod names_and_values;
pub mod qcow2;
pub mod storage;
pub mod typed_input;
