//! `sdm domain extend`: adds LUNs to a block domain, and the space by which its LUNs have grown.

use super::DomainResult;
use super::devices::parse_devices;
use super::domain_of;
use crate::commands::common::feature_level::require_level;
use crate::commands::common::submit::Change;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Report;
use crate::output::bytes_text;
use crate::output::plural;
use crate::values::parse_reference;
use crate::views::TransactionText;
use clap::Args;
use sdm_proto::feature_level::LEVEL_9;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::domain_service_client::DomainServiceClient;
use serde::Serialize;

#[derive(Args, Debug)]
pub struct ExtendDomain {
    /// Domain name or id
    domain: String,
    /// Empty LUN to add, by a path that is the same on every host; can be repeated
    #[arg(long, value_name = "PATH")]
    device: Vec<String>,
    #[command(flatten)]
    change: Change,
}

#[derive(Serialize)]
#[serde(transparent)]
struct Extended {
    result: DomainResult,
    /// The size before this command.
    #[serde(skip)]
    former_bytes: u64,
}

impl Report for Extended {
    fn text(&self) -> String {
        let DomainResult { transaction, domain } = &self.result;
        let Some(domain) = domain else { return self.result.text() };
        if transaction.unfinished().is_some() {
            return self.result.text();
        }
        let name = &domain.name;
        let total = bytes_text(domain.total_bytes);
        let free = bytes_text(domain.free_bytes);
        let luns = plural(domain.block.as_ref().map_or(0, |block| block.luns.len() as u64), "LUN");
        let growth = match domain.total_bytes.saturating_sub(self.former_bytes) {
            0 => "as before".to_owned(),
            more => format!("{} more than before", bytes_text(more)),
        };
        format!(
            "{}domain {name} has {total} on {luns}, {growth}; {free} are free\nnext: sdm domain show {name}\n",
            transaction.done()
        )
    }
}

impl ExtendDomain {
    pub(super) async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let header = self.change.mutation.header()?;
        let request = v1::ExtendDomainRequest {
            header: Some(header.clone()),
            domain: parse_reference("DOMAIN", &self.domain)?,
            devices: parse_devices(context.printer, &self.device)?,
        };
        require_level(context, "block domains", LEVEL_9).await?;
        // The lookup fails for a repeated request whose domain was renamed since; it gets the recorded result.
        let former_bytes = domain_of(context, &request.domain).await.ok().map(|domain| domain.total_bytes);
        let extend = async |link| DomainServiceClient::new(link).extend_domain(request.clone()).await;
        let label = format!("extend {}", self.domain);
        let Some(txn) = self.change.submit(context, &header, &label, extend).await? else { return Ok(ExitCode::Done) };
        let found = domain_of(context, &request.domain).await.ok();
        let domain = if former_bytes.is_some() { found } else { None };
        let is_unchanged =
            txn.outcome.is_some() && domain.as_ref().is_some_and(|now| Some(now.total_bytes) == former_bytes);
        if is_unchanged && request.devices.is_empty() && !self.change.mutation.is_repetition() {
            let hint = "after you enlarge a LUN, rescan it and resize its multipath map on every host, and \
                        repeat this command";
            context.printer.warn("the worker found no new space on the domain's LUNs", hint);
        }
        let result = DomainResult { transaction: txn, domain };
        context.printer.print(&Extended { result, former_bytes: former_bytes.unwrap_or_default() })
    }
}
