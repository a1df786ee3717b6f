//! The `sdm` binary. It compiles last and alone, so it has only the commands that need the coordinator, the state or
//! the worker. The parser and all other commands are in the library `sdm-cli`.

#![forbid(unsafe_code)]

mod commands;

use sdm_cli::commands::HookCommand;
use sdm_cli::logging;
use sdm_cli::output::ExitCode;
use sdm_raft_store::archive;

/// A loaded member spends an eighth of its CPU time on allocation; mimalloc halves that.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// mimalloc avoids transparent huge pages by disabling them for the process and its children. The buffers for direct I/O
/// need them: without them, a copy takes twice as long. An operator's own setting of mimalloc stays in effect.
fn allow_huge_pages() {
    if std::env::var_os("MIMALLOC_ALLOW_THP").is_none() {
        _ = rustix::thread::disable_transparent_huge_pages(false);
    }
}

fn main() -> std::process::ExitCode {
    allow_huge_pages();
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
    if let Some(hook) = HookCommand::of_process() {
        return std::process::ExitCode::from(hook.run().number());
    }
    _ = sdm_server::metrics::COMMIT.set(env!("SDM_COMMIT"));
    std::process::ExitCode::from(sdm_cli::cli::run(commands::RUNNERS).number())
}
