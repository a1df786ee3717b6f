//! The `sdm` binary: the coordinator, the worker, the demo and the operator commands. It contains no cluster logic.
//!
//! - `cli`, `options`, `examples`: argument parsing, global options and help.
//! - `configuration`: the configuration file and its overrides.
//! - `commands`: one module per subcommand; `context` is what a client command runs with.
//! - `values`, `views`, `output`: argument parsers, printed forms of API objects, and printing.
//! - `transfer`: local files for import, export and backup.
//! - `shutdown`, `service_manager`, `logging`: signals, notifications for systemd, and logs.

#![forbid(unsafe_code)]

mod cli;
mod commands;
mod configuration;
mod context;
mod examples;
#[cfg(test)]
mod hint_tests;
mod logging;
mod options;
mod output;
#[cfg(test)]
mod reference_tests;
#[cfg(test)]
mod release_tests;
mod service_manager;
mod shutdown;
mod transfer;
mod values;
mod views;

use output::ExitCode;
use sdm_raft_store::archive;

/// A loaded member spends an eighth of its CPU time on allocation; mimalloc halves that.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    // Workers start thousands of I/O processes, so these skip the cost of building the parser.
    if std::env::args_os().nth(1).is_some_and(|argument| argument == "io-process") {
        logging::begin(logging::LogFormat::of_environment());
        let code = sdm_storage_worker::io_process_main();
        return std::process::ExitCode::from(u8::try_from(code).unwrap_or(ExitCode::Internal.number()));
    }
    if std::env::args_os().nth(1).is_some_and(|argument| argument == archive::PROCESS_ARGUMENT) {
        let served = archive::process_main(std::env::args_os().nth(2).unwrap_or_default().as_ref());
        return std::process::ExitCode::from(u8::from(served.is_err()));
    }
    if let Some(hook) = commands::HookCommand::of_process() {
        return std::process::ExitCode::from(hook.run().number());
    }
    _ = sdm_proto::metrics::COMMIT.set(commands::version::COMMIT);
    std::process::ExitCode::from(cli::run().number())
}
