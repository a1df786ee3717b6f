//! Renders the lists of domains and garbage.

use super::parts::Window;
use super::parts::badge;
use super::parts::bar;
use super::parts::card;
use super::parts::count;
use super::parts::encode;
use super::parts::finding;
use super::parts::hint;
use super::parts::link;
use super::parts::named;
use super::parts::note;
use super::parts::table;
use super::report::Context;
use crate::present;
use crate::present::space::LOW_PERCENT;
use crate::present::space::is_low;
use maud::Html;
use maud::html;
use sdm_proto::human::bytes_text;
use sdm_proto::human::clock_text;
use sdm_proto::human::percent_text;
use sdm_state::tables::catalog::Domain;

pub(super) fn domains(context: &Context, window: Window) -> Html {
    let state = context.state;
    let mut domains: Vec<_> = state.domains.values().collect();
    domains.sort_by_cached_key(|domain| (present::domain_state(state, domain) == "reachable", &domain.name));
    let body = html! {
        @if domains.is_empty() {
            p.empty { (hint("No storage domains. Create one: sdm domain create NAME --path PATH")) }
        } @else {
            ul.meters { @for domain in window.of(domains) { (capacity(context, domain)) } }
        }
        (window.footer("domains", state.domains.len()))
    };
    let legend = html! {
        span.key.used { "used" } " " span.key.reserved { "reserved" } " " span.key.promised { "provisioned" }
        @if state.domains.values().any(|domain| domain.block.is_some()) { " " span.key.blocked { "blocked" } }
    };
    card("domains", "Domains", legend, body)
}

/// A list item with the domain's space. The mark on the bar is where the warning for low space starts.
pub(super) fn capacity(context: &Context, row: &Domain) -> Html {
    let domain = present::domain(context.state, row, &context.report.totals, context.now_ms);
    let total = domain.total_bytes;
    let free = domain.known_free_bytes();
    let used = free.map_or(0, |free| total.saturating_sub(free));
    let is_low = free.is_some_and(|free| is_low(free.saturating_sub(domain.reserved_bytes), total));
    let blocked = domain.block.as_ref().map_or(0, |block| block.blocked_bytes).min(used);
    let mut segments =
        vec![(if is_low { "warn" } else { "used" }, used - blocked), ("reserved", domain.reserved_bytes)];
    segments.extend((blocked > 0).then_some(("blocked", blocked)));
    // What guests can still write into their thin disks.
    let promised = context.report.totals.get(&row.id).map_or(0, |totals| totals.unallocated_bytes);
    let is_overcommitted = is_low && free.is_some_and(|free| promised > free.saturating_sub(domain.reserved_bytes));
    segments.push((if is_overcommitted { "overcommitted" } else { "promised" }, promised));
    html! {
        li data-key=(domain.id) {
            div.line {
                span.name { (named("domain", &domain.name)) }
                @if domain.state != "reachable" { (badge(&domain.state)) }
                @if is_low { (badge("low space")) }
                @if is_overcommitted { (badge("overcommitted")) }
                @if domain.block.as_ref().is_some_and(|block| !block.mapped) { (badge("unmapped")) }
                span.amount {
                    @if total == 0 { "size unknown" } @else if free.is_none() { (bytes_text(total)) } @else {
                        (bytes_text(used)) " of " (bytes_text(total)) " " strong { (percent_text(used, total)) }
                    }
                }
            }
            (bar(&segments, total, Some(100 - LOW_PERCENT)))
            small {
                a href={ "disks?domain=" (encode(&domain.name)) } {
                    (count(domain.disks)) @if domain.disks == 1 { " disk" } @else { " disks" }
                }
                " · " (bytes_text(domain.provisioned_bytes)) " provisioned"
                @if total > 0 && domain.provisioned_bytes > total {
                    " (" (domain.provisioned_bytes.saturating_mul(100) / total) " % of its size)"
                }
                @if domain.reserved_bytes > 0 { " · " (bytes_text(domain.reserved_bytes)) " reserved" }
                @if let Some(block) = &domain.block {
                    " · " (present::plural(block.luns.len(), "LUN")) " · volume slots: " (block.slots_text())
                }
                @if let Some(limit) = row.limit { " · limited to " (limit) }
                @if let Some(sanlock) = &domain.sanlock {
                    " · SANLock, " (sanlock.joined) " of " (sanlock.workers) " joined"
                }
            }
            @for space in domain.block.iter().flat_map(|block| &block.blocked_space) {
                (note(&format!("{} blocked: {}", space.amount_text(), space.cause)))
            }
            @if domain.state_reason.is_empty() && !is_low && blocked == 0 { (finding(domain.health.as_ref())) }
            (note(&domain.state_reason))
        }
    }
}

pub(super) fn garbage(context: &Context, window: Window) -> Html {
    let state = context.state;
    if window.omits(state.garbage.len()) {
        return html! {};
    }
    let rows = window.of(state.garbage.values().rev()).map(|row| {
        let item = present::garbage(state, row);
        let cells = [
            html! {
                (link(&format!("garbage/{}", item.id), if item.disk.is_empty() { &item.id } else { &item.disk }))
                small {
                    (item.kind) @if !item.domain.is_empty() { " in " (item.domain) }
                    @if item.due_ms > context.now_ms { " · due " (clock_text(item.due_ms, context.now_ms)) }
                }
                (finding(item.health.as_ref()))
                (note(&item.blocked_by))
            },
            html! { (bytes_text(item.bytes)) },
            badge(&item.state),
        ];
        (item.id, cells)
    });
    let body = html! {
        (table(["*Item", ">Size", "State"], rows, "No garbage."))
        (window.footer("garbage", state.garbage.len()))
    };
    let sums = context.report.garbage.states.iter().map(|sum| format!("{} {}", bytes_text(sum.bytes), sum.name));
    card("garbage", "Garbage", html! { (sums.collect::<Vec<_>>().join(" · ")) }, body)
}
