//! `sdm domain discard`: returns the free space of a block domain to a thin array.

use super::DomainResult;
use super::domain_of;
use crate::commands::common::feature_level::require_level;
use crate::commands::common::submit::Change;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::output::bytes_text;
use crate::values::parse_reference;
use crate::views::TransactionText;
use clap::Args;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::domain_service_client::DomainServiceClient;
use serde::Serialize;

#[derive(Args, Debug)]
pub struct DiscardDomain {
    /// Domain name or id
    domain: String,
    #[command(flatten)]
    change: Change,
}

#[derive(Serialize)]
struct Discarded(DomainResult);

impl Report for Discarded {
    fn text(&self) -> String {
        let DomainResult { transaction, domain } = &self.0;
        let (Some(outcome), Some(domain)) = (&transaction.outcome, domain) else { return self.0.text() };
        let discarded = bytes_text(outcome.bytes);
        let free = bytes_text(domain.free_bytes);
        format!("{}discarded {discarded}; domain {} has {free} free\n", transaction.done(), domain.name)
    }
}

impl DiscardDomain {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let domain = parse_reference("DOMAIN", &self.domain)?;
        require_level(context, "discards", LEVEL_10).await?;
        let request = v1::DiscardDomainRequest { header: Some(header.clone()), domain: domain.clone() };
        let discard = async |link| DomainServiceClient::new(link).discard_domain(request.clone()).await;
        let label = format!("discard the free space of {}", self.domain);
        let Some(transaction) = self.change.submit(context, &header, &label, discard).await? else {
            return Ok(ExitCode::Done);
        };
        context.printer.print(&Discarded(DomainResult { transaction, domain: domain_of(context, &domain).await.ok() }))
    }
}
