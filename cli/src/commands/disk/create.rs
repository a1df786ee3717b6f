//! `sdm disk create`.

use super::format::DiskFormat;
use super::result::DiskResult;
use super::result::Verb;
use super::target_domain::target_domain;
use crate::commands::common::JobMutation;
use crate::commands::common::labels::NewLabels;
use crate::commands::common::submit::Change;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::values::parse_disk_size;
use crate::values::parse_name;
use clap::Args;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::disk_service_client::DiskServiceClient;

#[derive(Args, Debug)]
#[command(after_help = "Example: sdm disk create web-01 --domain nfs1 --size 40GiB --format qcow2")]
pub struct CreateDisk {
    /// Name of the new disk
    name: String,
    /// Name or id of the domain to create the disk in [default: the cluster's only domain]
    #[arg(long, value_name = "DOMAIN")]
    domain: Option<String>,
    /// Virtual size, such as 40G, 40GiB, 1.5T or a number of bytes
    #[arg(long, value_name = "SIZE", allow_hyphen_values = true)]
    size: String,
    /// Format of the new disk [default: raw, or qcow2 in a block domain]
    #[arg(long, value_enum, ignore_case = true)]
    format: Option<DiskFormat>,
    /// Allocate all blocks; a raw disk in a block domain always has them
    #[arg(long)]
    preallocate: bool,
    /// One-line description
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    description: String,
    #[command(flatten)]
    labels: NewLabels,
    #[command(flatten)]
    change: Change<JobMutation>,
}

impl CreateDisk {
    async fn resolve(&self, context: &Context) -> Result<(v1::MutationHeader, v1::CreateDiskRequest), Failure> {
        let header =
            v1::MutationHeader { outcome_wait_ms: self.change.outcome_wait_ms(), ..self.change.mutation.header()? };
        let request = v1::CreateDiskRequest {
            header: Some(header.clone()),
            name: parse_name("NAME", &self.name)?.into(),
            size: parse_disk_size(context.printer, "--size", &self.size)?,
            domain: target_domain(context, self.domain.as_deref()).await?,
            format: v1::DiskFormat::from(self.format.unwrap_or(DiskFormat::Raw)).into(),
            format_is_default: self.format.is_none(),
            preallocate: self.preallocate,
            description: self.description.clone(),
            labels: self.labels.resolve(context).await?,
        };
        Ok((header, request))
    }

    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let (header, request) = self.resolve(context).await?;
        let create = async |link| DiskServiceClient::new(link).create_disk(request.clone()).await;
        let txn = self.change.submit(context, &header, &format!("create {}", self.name), create).await?;
        DiskResult::print(context, Verb::Create, txn).await
    }
}
