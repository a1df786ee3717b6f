//! `sdm vm backup`, `backups` and `restore`: a front of the replicas that takes the names of VMs.
//!
//! - `backup`: makes a point, or changes a schedule. `everything` makes a point of each VM.
//! - `restore`: restores a VM or a disk.
//! - `files`: restores a file, which `guestfish` reads.

mod backup;
mod everything;
mod files;
mod guestfish;
mod restore;

pub use backup::BackUpVm;
pub use restore::RestoreVm;

use crate::commands::common::feature_level::require_level;
use crate::commands::common::list::list_all;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::views::VmBackups;
use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use sdm_client::services;
use sdm_proto::feature_level::LEVEL_12;
use sdm_proto::wire::v1;

#[derive(Args, Debug)]
#[command(after_help = "Example: sdm vm backups web")]
pub struct ListBackups {
    /// VM name or UUID, also of a deleted VM [default: all VMs]
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    vm: Option<String>,
    /// Also list the expired points that await their merge
    #[arg(long)]
    all: bool,
}

impl ListBackups {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        require_backups(context).await?;
        let v1::GetVmBackupsResponse { policy, mut replicas, earlier_replicas, .. } =
            backups_of(context, self.vm.as_deref().unwrap_or_default()).await?;
        if self.vm.is_none() {
            let list = list_all(context, async |link, page| {
                services::replicas(link).list_replicas(v1::ListReplicasRequest { page }).await
            });
            replicas = list.await?.items;
            replicas.retain(|replica| !replica.vm_id.is_empty());
        }
        context.printer.print(&VmBackups { vm: self.vm, policy, replicas, earlier_replicas, shows_expired: self.all })
    }
}

async fn require_backups(context: &Context) -> Result<(), Failure> {
    require_level(context, "the backups of VMs", LEVEL_12).await
}

/// An empty name asks only for the policy.
async fn backups_of(context: &Context, vm: &str) -> Result<v1::GetVmBackupsResponse, Failure> {
    let request = v1::GetVmBackupsRequest { vm: vm.to_owned() };
    Ok(context.cluster.call(async |link| services::replicas(link).get_vm_backups(request.clone()).await).await?)
}
