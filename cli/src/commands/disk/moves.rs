//! `sdm disk move` and `sdm disk delete`.

use super::result::DiskResult;
use super::result::Verb;
use crate::commands::common::JobMutation;
use crate::commands::common::confirm::Confirmation;
use crate::commands::common::feature_level::require_level;
use crate::commands::common::submit::Change;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::values::parse_reference;
use clap::Args;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::disk_service_client::DiskServiceClient;

#[derive(Args, Debug)]
#[command(after_help = "Example: sdm disk move web-01 --to nfs2")]
pub struct MoveDisk {
    /// Disk name or id
    disk: String,
    /// Name or id of the target domain
    #[arg(long, value_name = "DOMAIN")]
    to: String,
    /// Also move a template, a linked clone or a replica's disk, and share volumes with the disks in the target.
    ///
    /// If the target is the disk's own block domain, the disk leaves the LUNs that are draining.
    #[arg(long)]
    keep_sharing: bool,
    #[command(flatten)]
    change: Change<JobMutation>,
}

#[derive(Args, Debug)]
#[command(after_help = "Example: sdm disk delete web-01 --reason \"replaced by web-02\"")]
pub struct DeleteDisk {
    /// Disk name or id
    disk: String,
    #[command(flatten)]
    confirmed: Confirmation,
    #[command(flatten)]
    change: Change,
}

impl MoveDisk {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let request = v1::MoveDiskRequest {
            header: Some(header.clone()),
            disk: parse_reference("DISK", &self.disk)?,
            to_domain: parse_reference("--to", &self.to)?,
            keep_sharing: self.keep_sharing,
        };
        if self.keep_sharing {
            require_level(context, "moves that keep sharing", LEVEL_10).await?;
        }
        let start = async |link| DiskServiceClient::new(link).move_disk(request.clone()).await;
        let txn = self.change.submit(context, &header, &format!("move {} to {}", self.disk, self.to), start).await?;
        DiskResult::print(context, Verb::Move, txn).await
    }
}

impl DeleteDisk {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let disk = parse_reference("DISK", &self.disk)?;
        let request = v1::DeleteDiskRequest { header: None, disk };
        let send = async |header| {
            let request = v1::DeleteDiskRequest { header: Some(header), ..request.clone() };
            context.cluster.call(async |link| DiskServiceClient::new(link).delete_disk(request.clone()).await).await
        };
        self.confirmed.review_deletion(context, &request.disk, &header, &send).await?;
        let label = format!("delete {}", self.disk);
        let ask = send(header.clone());
        let txn = self.change.submit_call(context, &header, &label, ask).await?;
        DiskResult::print(context, Verb::Delete, txn).await
    }
}
