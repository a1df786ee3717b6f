//! Tests of the state machine, in one binary: scenarios by topic, golden scripts and recordings, and random histories
//! checked against models. `cargo test --workspace --test state garbage` runs one module.

#![expect(clippy::disallowed_methods, reason = "tests check display text")]

mod block;
mod cluster;
mod conditions;
mod cpu_time;
mod crafted;
mod disk;
mod domain;
mod envelope;
mod gc;
mod golden;
mod histories;
mod live;
mod locks;
mod models;
mod replicas;
mod script;
mod scripts;
mod tasks;
mod txn;
mod vm;
mod work;
mod world;
