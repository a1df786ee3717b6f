//! `sdm backup`: backs up and restores the cluster's state.
//!
//! - `list` shows the scheduled backups. The binary creates, verifies and restores backups.
//! - `reconcile` takes over the storage after a restore; `recovery_view` prints its per-disk results.

mod list;
pub(super) mod reconcile;
pub(super) mod recovery_view;

use crate::commands::store;
use crate::commands::store::StoreCommand;
use crate::commands::store::StoreRunner;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use clap::Subcommand;

#[derive(Subcommand, Debug)]
#[command(defer = true)]
pub enum BackupCommand {
    /// Write a backup of the cluster's state to a file
    ///
    /// The backup contains the catalog, and no data of any VM; `sdm vm backup` copies that. Without a quorum, back up a
    /// surviving member with --stale if it is running, or with --data-dir if it is stopped.
    Create(store::CreateBackup),
    /// List the scheduled backups of all reachable members; needs no quorum
    List,
    /// Verify a backup file and summarize its contents (offline)
    Verify(store::VerifyBackup),
    /// Create the first member of a new cluster from a backup file (offline)
    ///
    /// The new cluster has its own id and starts suspended. It does not touch the storage until you run `sdm backup
    /// reconcile` and then release it.
    Restore(store::RestoreBackup),
    /// Compare a restored cluster with its storage, take over the domains, and release the cluster
    Reconcile(reconcile::ReconcileCluster),
}

impl BackupCommand {
    pub async fn run(self, context: &Context, run_store: StoreRunner) -> Result<ExitCode, Failure> {
        match self {
            Self::Create(command) => run_store(StoreCommand::CreateBackup(command), context).await,
            Self::List => list::run(context).await,
            Self::Verify(command) => run_store(StoreCommand::VerifyBackup(command), context).await,
            Self::Restore(command) => run_store(StoreCommand::RestoreBackup(command), context).await,
            Self::Reconcile(command) => command.run(context).await,
        }
    }
}
