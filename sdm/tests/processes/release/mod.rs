//! Checks the current build against the fixtures that release ad40abb wrote. See docs/compatibility.md.
//!
//! `fixture` unpacks and starts the recorded cluster, `stored_data` uses its data, `answers` compares JSON and exit
//! codes, and `interface` checks the protobuf API and the reason codes.

mod answers;
mod fixture;
mod interface;
mod stored_data;
