//! `sdm gc list` and `sdm gc show`.

use crate::commands::common::list_all;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::bytes_text;
use crate::output::one_line;
use crate::output::plural;
use crate::values::parse_reference;
use crate::views::GarbageDetail;
use crate::views::List;
use crate::views::Shown;
use clap::Args;
use sdm_client::services;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::gc_service_client::GcServiceClient;
use std::collections::BTreeMap;

#[derive(Args, Debug, Default)]
pub struct ListGarbage {
    /// Filter by domain name or id
    #[arg(long, value_name = "DOMAIN")]
    domain: Option<String>,
    /// Filter by kind: closed-attempt, superseded, deleted, orphan
    #[arg(long, value_name = "KIND")]
    kind: Option<String>,
}

impl ListGarbage {
    pub async fn run(self, context: &Context) -> Result<ExitCode, Failure> {
        let domain = self.domain.map(|domain| parse_reference("--domain", &domain)).transpose()?;
        let domain = domain.unwrap_or_default();
        let kind = self.kind.unwrap_or_default();
        let wanted = v1::ListGarbageRequest { domain, kind, ..Default::default() };
        context.printer.print(&garbage_of(context, &wanted).await?)
    }
}

pub(super) async fn show(context: &Context, id: &str) -> Result<ExitCode, Failure> {
    let request = v1::GetGarbageRequest { id: id.to_owned() };
    let answer =
        context.cluster.call(async |link| GcServiceClient::new(link).get_garbage(request.clone()).await).await?;
    let missing = || Failure::new(Class::NotFound, Reason::GarbageNotFound, format!("there is no garbage {id}"));
    let garbage = answer.garbage.ok_or_else(missing)?;
    context.printer.print(&Shown(GarbageDetail { garbage, clock_ms: answer.clock_ms }))
}

/// Lists the garbage that matches `wanted`.
pub async fn garbage_of(context: &Context, wanted: &v1::ListGarbageRequest) -> Result<List<v1::Garbage>, Failure> {
    list_all(context, async |link, page| {
        let request = v1::ListGarbageRequest { page, ..wanted.clone() };
        services::garbage(link).list_garbage(request).await
    })
    .await
}

/// One line for each host that blocks some of these items.
pub(super) fn blocked_text<'a>(items: impl IntoIterator<Item = &'a v1::Garbage>) -> String {
    let mut sums: BTreeMap<&str, (u64, u64)> = BTreeMap::new();
    for item in items.into_iter().filter(|item| item.state == "blocked") {
        let (count, bytes) = sums.entry(&item.blocked_by).or_default();
        *count += 1;
        *bytes = bytes.saturating_add(item.bytes);
    }
    let line = |(cause, (count, bytes))| {
        format!("blocked: {}, {}: {}\n", plural(count, "item"), bytes_text(bytes), one_line(cause))
    };
    sums.into_iter().map(line).collect()
}
