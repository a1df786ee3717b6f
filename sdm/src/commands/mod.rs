//! The commands that need the coordinator, the state or the worker. `sdm_cli::commands` has their options.
//!
//! - `serve`, `coordinator`: run a member; `backup_schedule` and `archive_settings` validate its options.
//! - `setup`, `config`: create and check this host's configuration.
//! - `worker`: runs a worker.
//! - `store`: the commands that read or write stored data without a running member.

mod archive_settings;
mod backup_schedule;
mod config;
mod coordinator;
mod serve;
mod setup;
mod store;
mod worker;

use futures_util::future::LocalBoxFuture;
use sdm_cli::cli::Runners;
use sdm_cli::commands::server::ServerCommand;
use sdm_cli::commands::worker::WorkerCommand;
use sdm_cli::options::GlobalOptions;
use sdm_cli::output::ExitCode;
use sdm_cli::output::Failure;
use sdm_cli::shutdown::Shutdown;

pub const RUNNERS: Runners = Runners { server: run_server, worker: run_worker, store: store::run };

fn run_worker(
    command: WorkerCommand,
    global: &GlobalOptions,
    shutdown: Shutdown,
) -> LocalBoxFuture<'_, Result<ExitCode, Failure>> {
    Box::pin(worker::run(command, global, shutdown))
}

fn run_server(
    command: ServerCommand,
    global: &GlobalOptions,
    shutdown: Shutdown,
) -> LocalBoxFuture<'_, Result<ExitCode, Failure>> {
    match command {
        ServerCommand::Init(command) => Box::pin(setup::init::run(command, global)),
        ServerCommand::Join(command) => Box::pin(setup::join::run(command, global, shutdown)),
        ServerCommand::Serve(command) => Box::pin(serve::run(command, global, shutdown)),
        ServerCommand::Config(command) => Box::pin(config::run(command, global)),
        ServerCommand::Coordinator(command) => Box::pin(coordinator::run(command, global, shutdown)),
    }
}
