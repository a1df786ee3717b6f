//! `sdm domain reduce`: removes an empty or lost LUN from a block domain.

use super::DomainResult;
use crate::commands::common::confirm::Confirmation;
use crate::commands::common::feature_level::require_level;
use crate::commands::common::submit::Change;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::values::parse_absolute_path;
use crate::values::parse_reference;
use clap::Args;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::domain_service_client::DomainServiceClient;

#[derive(Args, Debug)]
pub struct ReduceDomain {
    /// Domain name or id
    domain: String,
    /// The LUN's path or WWID, as `sdm domain show` lists it
    #[arg(long, value_name = "PATH")]
    device: String,
    /// The LUN is missing and will never return; the disks that have data on it become illegal for good
    #[arg(long)]
    lost: bool,
    #[command(flatten)]
    confirmed: Confirmation,
    #[command(flatten)]
    change: Change,
}

impl ReduceDomain {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let request = v1::ReduceDomainRequest {
            header: None,
            domain: parse_reference("DOMAIN", &self.domain)?,
            device: if self.device.contains('/') {
                parse_absolute_path("--device", &self.device)?
            } else {
                self.device.trim().to_owned()
            },
            lost: self.lost,
        };
        require_level(context, "removals of LUNs", LEVEL_10).await?;
        let send = async |header| {
            let request = v1::ReduceDomainRequest { header: Some(header), ..request.clone() };
            context.cluster.call(async |link| DomainServiceClient::new(link).reduce_domain(request.clone()).await).await
        };
        if self.lost {
            self.confirmed.review(&header, &send).await?;
        }
        let txn =
            self.change.submit_call(context, &header, &format!("reduce {}", self.domain), send(header.clone())).await?;
        DomainResult::print(context, txn, &request.domain).await
    }
}
