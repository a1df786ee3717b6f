//! Tests of qcow2 images.

pub mod check;
pub mod create;
pub mod mutation;
