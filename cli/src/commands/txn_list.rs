//! `sdm txn list` and `sdm txn log`: search the open transactions and the history.

use crate::commands::common::history::Coverage;
use crate::commands::common::history::HistoryFilter;
use crate::commands::common::history::HistoryList;
use crate::context::Context;
use crate::output::ExitCode;
use crate::output::Failure;
use crate::output::Format;
use crate::output::Report;
use crate::values::milliseconds;
use crate::values::parse_duration;
use crate::values::parse_time;
use crate::views::List;
use crate::views::OpenTransaction;
use crate::views::Row;
use crate::views::TransactionDetail;
use sdm_client::services;
use sdm_proto::limits::PAGE_SIZE_MAX;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use sdm_proto::wire::v1::ListTransactionsRequest;
use sdm_proto::wire::v1::PageRequest;
use serde::Serialize;

#[derive(clap::Args, Debug, Default)]
pub struct TxnFilter {
    /// Show only transactions started from this date or time on, or within this duration, such as 2026-12-01 or 2h
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    #[command(flatten)]
    history: HistoryFilter,
}

impl TxnFilter {
    fn request(&self, open_only: bool, format: Format) -> Result<ListTransactionsRequest, Refusal> {
        let since = self.since.as_deref().map(|text| (parse_duration("--since", text), parse_time("--since", text)));
        // A plain duration counts on the cluster clock, as in the first release.
        let (within_ms, since_unix_ms, start_ms) = match since {
            None => (0, 0, 0),
            Some((Ok(duration), time)) => (milliseconds(duration), 0, time.map_or(0, |period| period.start)),
            Some((_, time)) => time.map(|period| (0, period.start, period.start))?,
        };
        Ok(ListTransactionsRequest {
            kind: self.history.kind(),
            object: self.history.object.clone().unwrap_or_default(),
            actor: self.history.actor.clone().unwrap_or_default(),
            within_ms,
            since_unix_ms,
            until_unix_ms: self.history.until_unix_ms(start_ms)?,
            // The oldest open transactions matter most, and their number is limited.
            limit: self.history.limit(self.since.is_some() || open_only, format),
            open_only,
            ..Default::default()
        })
    }
}

/// One item of a list that is printed as it arrives.
#[derive(Serialize)]
#[serde(transparent)]
struct Line(v1::Transaction);

impl Report for Line {
    fn text(&self) -> String {
        self.0.cells().join("  ") + "\n"
    }
}

/// Prints the matching transactions, oldest first. `with_history` selects the form of `sdm txn log`.
pub(super) async fn list(
    context: &Context,
    filter: &TxnFilter,
    open_only: bool,
    with_history: bool,
) -> Result<ExitCode, Failure> {
    let mut request = ListTransactionsRequest { with_history, ..filter.request(open_only, context.printer.format)? };
    let has_new_filters = request.since_unix_ms > 0 || request.until_unix_ms > 0;
    let printer = context.printer;
    let limit = request.limit as usize;
    let one_by_one = printer.format == Format::Jsonl || (with_history && printer.format == Format::Table);
    let mut list = List { items: Vec::new(), revision: 0 };
    let mut coverage = Coverage::default();
    let mut page_token = String::new();
    let mut is_empty = true;
    loop {
        request.page = Some(PageRequest { page_size: PAGE_SIZE_MAX as u32, page_token });
        let answer =
            context.cluster.call(async |link| services::transactions(link).list_transactions(request.clone()).await);
        let answer = answer.await?;
        coverage.add(answer.coverage, has_new_filters)?;
        let page = answer.page.unwrap_or_default();
        if list.revision == 0 {
            list.revision = page.revision;
        }
        is_empty &= answer.items.is_empty();
        list.items.extend(answer.items);
        page_token = page.next_page_token;
        if limit > 0 && page_token.is_empty() {
            // New transactions can arrive between pages, and an old member ignores the limit.
            list.items.drain(..list.items.len().saturating_sub(limit));
        }
        if one_by_one && (limit == 0 || page_token.is_empty()) {
            for transaction in list.items.drain(..) {
                let is_read = match printer.format {
                    Format::Table => {
                        printer.print_next(&TransactionDetail { transaction, clock_ms: answer.clock_ms })?
                    }
                    _ => printer.print_next(&Line(transaction))?,
                };
                if !is_read {
                    return Ok(ExitCode::Done);
                }
            }
        }
        if page_token.is_empty() {
            break;
        }
    }
    let printed = if one_by_one {
        Ok(ExitCode::Done)
    } else if open_only {
        let list = List { items: list.items.into_iter().map(OpenTransaction).collect(), revision: list.revision };
        printer.print(&HistoryList { list, coverage: coverage.clone() })
    } else {
        printer.print(&HistoryList { list, coverage: coverage.clone() })
    };
    coverage.warn_of_gaps(printer, filter.since.is_some() || is_empty);
    coverage.warn_of_default_limit(printer, &filter.history);
    printed
}
