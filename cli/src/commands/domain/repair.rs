//! `sdm domain repair`: rewrites the labels, the header, LVM's metadata and the disks' records on the LUNs of a block domain.

use super::DomainResult;
use crate::commands::common::feature_level::require_level;
use crate::commands::common::submit::Change;
use crate::commands::common::task::require_tasks;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::values::parse_reference;
use clap::Args;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::text::shell_word;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::domain_service_client::DomainServiceClient;

#[derive(Args, Debug)]
pub struct RepairDomain {
    /// Domain name or id
    domain: String,
    /// The LUNs were overwritten and not restored: rewrite the records of all disks from the catalog
    #[arg(long)]
    trust_catalog: bool,
    #[command(flatten)]
    change: Change,
}

impl RepairDomain {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let domain = parse_reference("DOMAIN", &self.domain)?;
        require_level(context, "repairs of block domains", LEVEL_10).await?;
        let trust_catalog = self.trust_catalog;
        if trust_catalog {
            require_tasks(context, "repairs that trust the catalog").await?;
        }
        let request = v1::RepairDomainRequest { header: Some(header.clone()), domain: domain.clone(), trust_catalog };
        let repair = async |link| DomainServiceClient::new(link).repair_domain(request.clone()).await;
        let txn = self.change.submit(context, &header, &format!("repair {}", self.domain), repair).await?;
        if txn.is_some() {
            let hint = format!("sdm domain check {} --hash", shell_word(&self.domain));
            context.printer.warn("the program that damaged a LUN may also have overwritten data of disks", &hint);
        }
        DomainResult::print(context, txn, &domain).await
    }
}
