//! The adversary: starts a cluster of real members, takes their power or damages their disks while
//! clients work, and demands what was promised.
//!
//! ```text
//!  cli ─ scenario (power_cut/, real/, disk_full, flipped_byte, sync_race, stale_writes)
//!            │ breaks                         │ asks
//!        cluster/ ─ process ─ member_process  load ─ client/ ──▶ history ◀── check/
//!            └ loop_fs                        (mutations, as they were told)  (what members say now)
//! ```
//!
//! Nothing of the product is replaced: a member is `sdm_coordinator::run` on a real file system, in a
//! process of its own. Only the power is not real: a loop-mounted file system is shut down. What must hold of a whole
//! history, whoever recorded it, is for `checkers`.

mod checkers;
mod cli;
mod harness;
mod history;
mod scenarios;
mod sim;
mod verify;
mod workload;

/// As the product has it. A simulated cluster spends an eighth of its time on memory, too.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    harness::member_process::run_hidden().unwrap_or_else(cli::run)
}
