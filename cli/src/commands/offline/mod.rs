//! `sdm offline`: reads storage without a cluster, and without changing it.
//!
//! `luns` reads the disks of a block domain. The binary reads the data directory of a stopped member.

mod luns;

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
    Disks(luns::Devices),
    /// Copy the disks of a block domain to plain files
    Recover(luns::Recover),
}

impl OfflineCommand {
    pub async fn run(self, context: &Context, run_store: StoreRunner) -> Result<ExitCode, Failure> {
        match self {
            Self::Dump(dump) => run_store(StoreCommand::Dump(dump), context).await,
            Self::Verify(source) => run_store(StoreCommand::VerifyDataDir(source), context).await,
            Self::Replay(replay) => run_store(StoreCommand::Replay(replay), context).await,
            Self::Disks(devices) => devices.list(context).await,
            Self::Recover(recover) => recover.run(context).await,
        }
    }
}
