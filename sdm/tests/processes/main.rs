//! The few process tests that link the state or the store. The package `process-tests` has all others.
//!
//! Its test program has the same name. `--test processes` therefore selects this package too, and Cargo builds the
//! binary that both test.

#![deny(unused_must_use)]

mod history;
mod proto_comments;
mod synthetic_history;
