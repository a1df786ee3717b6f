//! Searches all transactions, also those of deleted objects, as `sdm txn list` does.

use super::Params;
use super::layout::Page;
use super::parts::PAGE_ROWS;
use super::parts::badge;
use super::parts::card;
use super::parts::date;
use super::parts::field;
use super::parts::note;
use super::parts::table;
use crate::consensus::core::Core;
use crate::services::transaction::list_transactions;
use maud::html;
use sdm_proto::human::humanize_sizes;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;

/// The start of a day in UTC, `later_days` after the given one. 0 stands for no date.
fn unix_ms(day: &str, later_days: u64) -> Result<u64, Refusal> {
    if day.trim().is_empty() {
        return Ok(0);
    }
    let start = format!("{}T00:00Z", day.trim()).parse::<jiff::Timestamp>().ok();
    let Some(start_ms) = start.and_then(|time| u64::try_from(time.as_millisecond()).ok()) else {
        return Err(Refusal::new(Class::Invalid, Reason::BadRequest, "a date must have the form 2026-01-31"));
    };
    Ok(start_ms + later_days * 86_400_000)
}

pub(super) async fn search(core: &Core, params: &Params) -> Result<v1::ListTransactionsResponse, Refusal> {
    let [object, kind, actor] = [&params.name, &params.kind, &params.actor].map(|text| text.trim().to_owned());
    let request = v1::ListTransactionsRequest {
        page: Some(v1::PageRequest { page_size: PAGE_ROWS as u32, ..Default::default() }),
        limit: PAGE_ROWS as u32,
        since_unix_ms: unix_ms(&params.since, 0)?,
        until_unix_ms: unix_ms(&params.until, 1)?,
        object,
        kind,
        actor,
        ..Default::default()
    };
    Box::pin(list_transactions(core, request)).await
}

pub(super) fn page(params: &Params) -> Page {
    let form = html! {
        form.filter action="history" {
            (field("Disk, VM or other object", "name", "text", &params.name, "web-01"))
            (field("Operation", "kind", "text", &params.kind, "disk-delete"))
            (field("Who", "actor", "text", &params.actor, ""))
            (field("From", "since", "date", &params.since, ""))
            (field("To", "until", "date", &params.until, ""))
            button { "Search" }
        }
    };
    let found = match params.found.clone().transpose() {
        Ok(found) => found.unwrap_or_default(),
        Err(refusal) => return Page::refused("History", form, &refusal),
    };
    let rows = found.items.iter().rev().map(|txn| {
        let cells = [
            date(txn.began_unix_ms),
            html! {
                (humanize_sizes(&txn.summary))
                (note(&txn.reason))
                @if let Some(refusal) = &txn.refusal { (note(&refusal.message)) }
                small.id { (txn.id) }
            },
            html! { (txn.initiator) },
            badge(&txn.phase),
        ];
        (txn.id.clone(), cells)
    });
    let coverage = found.coverage.clone().unwrap_or_default();
    let is_cut = coverage.truncated || found.page.as_ref().is_some_and(|page| !page.next_page_token.is_empty());
    let body = html! {
        (form)
        (table([">Time", "*Operation", "Who", "Result"], rows, "No transaction matches."))
        @if is_cut { p.empty { "There are more matches. Narrow the search to see them." } }
        @for gap in coverage.gaps {
            p.empty { "The history from " (date(gap.from_unix_ms)) " to " (date(gap.until_unix_ms)) " is missing (" (gap.cause) ")." }
        }
    };
    let links = html! { a href="transactions" { "Live transactions" } " · " a href="events" { "Events" } };
    Page::new("History", card("history", "History", links, body)).once()
}
