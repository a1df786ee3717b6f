//! The one binary of sdm: `sdm coordinator`, `sdm worker`, `sdm demo`, and the operator's nouns and
//! verbs. It holds no rules of the cluster: those are the state's.

#![forbid(unsafe_code)]

mod cli;
mod commands;
mod context;
mod examples;
#[cfg(test)]
mod hint_tests;
mod logging;
mod output;
#[cfg(test)]
mod release_tests;
mod shutdown;
mod transfer;
mod values;
mod views;

/// Former paths that `commands::demo` still imports.
mod client {
    pub use crate::commands::common::list_all as all_pages;
    pub use sdm_client::TransactionEvent as Told;
    pub use sdm_client::TransactionWatch;
    pub use sdm_client::outcome_of;
}

use output::ExitCode;

/// A member under load spends an eighth of its time on memory; this allocator takes half of that (docs/performance.md).
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    // I/O processes are started by the thousand and must not pay for a command line's parser.
    if std::env::args_os().nth(1).is_some_and(|argument| argument == "io-process") {
        logging::begin(logging::LogFormat::of_environment());
        let code = sdm_storage_worker::io_process_main();
        return std::process::ExitCode::from(u8::try_from(code).unwrap_or(ExitCode::Internal.number()));
    }
    std::process::ExitCode::from(cli::run().number())
}
