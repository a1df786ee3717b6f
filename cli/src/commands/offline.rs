//! `sdm offline`: reads a stopped member's data directory or a block domain's LUNs, without a cluster and without
//! changing them. The binary runs these commands.

use crate::commands::store;
use crate::commands::store::StoreCommand;
use crate::commands::store::StoreRunner;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use clap::Subcommand;

#[derive(Subcommand, Debug)]
#[command(defer = true)]
pub enum OfflineCommand {
    /// Show a member's identity, log and snapshot
    Dump(store::Dump),
    /// Read and decode all data, and report any corruption
    Verify(store::DataDirArgs),
    /// Rebuild the state up to a log entry and print its hash
    Replay(store::Replay),
    /// List the disks on the LUNs of a block domain
    Disks(store::Devices),
    /// Copy the disks of a block domain to plain files
    Recover(store::Recover),
}

impl OfflineCommand {
    pub async fn run(self, context: &Context, run_store: StoreRunner) -> Result<ExitCode, Failure> {
        match self {
            Self::Dump(dump) => run_store(StoreCommand::Dump(dump), context).await,
            Self::Verify(source) => run_store(StoreCommand::VerifyDataDir(source), context).await,
            Self::Replay(replay) => run_store(StoreCommand::Replay(replay), context).await,
            Self::Disks(devices) => run_store(StoreCommand::ListLunDisks(devices), context).await,
            Self::Recover(recover) => run_store(StoreCommand::RecoverLunDisks(recover), context).await,
        }
    }
}
