//! The commands that use a member's data directory, a backup or a domain's LUNs directly. `sdm_cli::commands::store` has
//! their options.

mod backup_creation;
mod backup_file;
mod fill;
mod luns;
mod stopped_member;

use futures_util::future::LocalBoxFuture;
use sdm_cli::commands::store::StoreCommand;
use sdm_cli::context::Context;
use sdm_cli::output::ExitCode;
use sdm_cli::output::Failure;

pub fn run(command: StoreCommand, context: &Context) -> LocalBoxFuture<'_, Result<ExitCode, Failure>> {
    match command {
        StoreCommand::CreateBackup(command) => Box::pin(backup_creation::create(command, context)),
        StoreCommand::VerifyBackup(command) => Box::pin(backup_file::verify(command, context)),
        StoreCommand::RestoreBackup(command) => Box::pin(backup_file::restore(command, context)),
        StoreCommand::Dump(command) => Box::pin(stopped_member::dump(command, context)),
        StoreCommand::VerifyDataDir(source) => Box::pin(stopped_member::verify(source, context)),
        StoreCommand::Replay(command) => Box::pin(stopped_member::replay(command, context)),
        StoreCommand::Fill(command) => Box::pin(fill::run(command, context)),
        StoreCommand::ListLunDisks(source) => Box::pin(luns::list(source, context)),
        StoreCommand::RecoverLunDisks(command) => Box::pin(luns::recover(command, context)),
    }
}
