//! Fault injection for sdm. It runs the product's own members and workers, as real processes or in a deterministic
//! simulation, breaks their environment under load, and verifies their guarantees.
//!
//! - `history`, `checkers`: recorded operations, and checks of a history (linearizability, tokens)
//! - `harness`: real processes, loop file systems, network namespaces and emulated hosts
//! - `workload`: clients that generate load
//! - `verify`: checks of a running cluster against the clients' records
//! - `sim`: the deterministic simulation
//! - `scenarios`, `cli`: the real-process scenarios and the command line

mod checkers;
mod cli;
mod harness;
mod history;
mod scenarios;
mod sim;
mod verify;
mod workload;

/// The product's allocator. A simulation spends an eighth of its time allocating.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    harness::member_process::run_hidden().unwrap_or_else(cli::run)
}
