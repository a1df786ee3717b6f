//! Tests of file domains.

pub mod adoption;
pub mod cost;
pub mod forget;
pub mod lifecycle;
pub mod mounts;
pub mod ownership;
pub mod sections;
