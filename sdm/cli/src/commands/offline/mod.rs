//! `sdm offline`: reads storage without a cluster, and without changing it.
//!
//! - `member`: the data directory of a stopped member.
//! - `luns`: the disks of a block domain.

mod luns;
mod member;

pub(super) use member::not_opened;

use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use clap::Subcommand;

#[derive(Subcommand, Debug)]
#[command(defer = true)]
pub enum OfflineCommand {
    /// Show a member's identity, log and snapshot
    Dump(member::Dump),
    /// Read and decode all data, and report any corruption
    Verify(member::DataDirArgs),
    /// Rebuild the state up to a log entry and print its hash
    Replay(member::Replay),
    /// List the disks on the LUNs of a block domain
    Disks(luns::Devices),
    /// Copy the disks of a block domain to plain files
    Recover(luns::Recover),
}

impl OfflineCommand {
    pub async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        match self {
            Self::Dump(dump) => dump.run(context).await,
            Self::Verify(source) => source.verify(context).await,
            Self::Replay(replay) => replay.run(context).await,
            Self::Disks(devices) => devices.list(context).await,
            Self::Recover(recover) => recover.run(context).await,
        }
    }
}
