//! Renders the lists of domains, disks and garbage.

use super::layout::Page;
use super::parts::PAGE_ROWS;
use super::parts::Window;
use super::parts::badge;
use super::parts::bar;
use super::parts::card;
use super::parts::count;
use super::parts::encode;
use super::parts::hint;
use super::parts::link;
use super::parts::named;
use super::parts::note;
use super::parts::table;
use super::report::Context;
use crate::present;
use crate::request::resolve;
use crate::services::cluster::space_checks::LOW_PERCENT;
use crate::services::cluster::space_checks::is_low;
use maud::Markup;
use maud::html;
use sdm_proto::human::age_text;
use sdm_proto::human::bytes_text;
use sdm_proto::human::clock_text;
use sdm_proto::human::percent_text;
use sdm_proto::names::Name;
use sdm_state::State;
use sdm_state::tables::catalog::Disk;
use sdm_state::tables::catalog::Domain;

pub(super) fn domains(context: &Context, window: Window) -> Markup {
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
        span.key.used { "used" } " " span.key.reserved { "reserved for jobs" }
        @if state.domains.values().any(|domain| domain.block.is_some()) { " " span.key.blocked { "blocked" } }
    };
    card("domains", "Domains", legend, body)
}

/// A list item with the domain's space. The mark on the bar is where the warning for low space starts.
pub(super) fn capacity(context: &Context, row: &Domain) -> Markup {
    let domain = present::domain(context.state, row, &context.report.totals, context.now_ms);
    let (total, free) = (domain.total_bytes, domain.known_free_bytes());
    let used = free.map_or(0, |free| total.saturating_sub(free));
    let is_low = free.is_some_and(|free| is_low(free.saturating_sub(domain.reserved_bytes), total));
    let blocked = domain.block.as_ref().map_or(0, |block| block.blocked_bytes).min(used);
    let mut segments =
        vec![(if is_low { "warn" } else { "used" }, used - blocked), ("reserved", domain.reserved_bytes)];
    segments.extend((blocked > 0).then_some(("blocked", blocked)));
    html! {
        li data-key=(domain.id) {
            div.line {
                span.name { (named("domain", &domain.name)) }
                @if domain.state != "reachable" { (badge(&domain.state)) }
                @if is_low { (badge("low space")) }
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
            (note(&domain.state_reason))
        }
    }
}

/// All disks by name, or a domain's disks by id. Both orders have an index, so every page costs the same.
pub(super) fn disks(context: &Context, domain: &str, from: &str) -> Page {
    let state = context.state;
    let (title, total, mut disks): (String, u64, Vec<&Disk>) = if domain.is_empty() {
        let disks = state.disks_by_name(from.parse::<Name>().ok());
        ("Disks".to_owned(), state.disks.len() as u64, disks.take(PAGE_ROWS + 1).collect())
    } else {
        let domain = match resolve::domain(state, domain) {
            Ok(domain) => domain,
            Err(refusal) => return Page::not_found(&refusal),
        };
        let disks = state.disks_in_from(domain.id, from.parse().unwrap_or_default());
        (format!("Disks in {}", domain.name), state.disks_in(domain.id), disks.take(PAGE_ROWS + 1).collect())
    };
    let key = |disk: &Disk| if domain.is_empty() { disk.name.to_string() } else { disk.id.to_string() };
    let next = disks.get(PAGE_ROWS).map(|disk| key(disk));
    disks.truncate(PAGE_ROWS);
    disks.sort_by_key(|disk| &disk.name);
    let first = format!("disks?domain={}", encode(domain));
    let body = html! {
        (disk_table(state, &disks))
        @if next.is_some() || !from.is_empty() {
            footer {
                @if !from.is_empty() { a rel="prev" href=(first) { "First page" } }
                @if let Some(next) = next { a rel="next" href={ (first) "&from=" (encode(&next)) } { "Next page" } }
            }
        }
    };
    Page::new(&title, card("disks", &title, html! { (count(total)) " in total" }, body))
}

/// This avoids `present::disk`, which reads every linked clone of a disk's template.
pub(super) fn disk_table(state: &State, disks: &[&Disk]) -> Markup {
    let rows = disks.iter().map(|disk| {
        let leaf = disk.volumes.last().and_then(|id| state.volumes.get(id));
        let cells = [
            html! {
                (named("disk", disk.name.as_str()))
                @if disk.template { (badge("template")) }
                @if !state.is_legal(disk) { (badge("illegal")) }
                @if let Some(attachment) = state.attachments_of(disk.id).next() { (badge(attachment.state.as_str())) }
                (note(&disk.description))
            },
            html! { @if let Some(domain) = state.domain_of(disk) { (named("domain", domain.name.as_str())) } },
            html! { (leaf.map_or("-", |leaf| leaf.format.as_str())) },
            html! { (disk.volumes.len()) },
            html! { (bytes_text(leaf.map_or(0, |leaf| leaf.virtual_size))) },
        ];
        (disk.id.to_string(), cells)
    });
    table(["*Disk", "Domain", "Format", ">Volumes", ">Size"], rows, "No disks.")
}

/// Replicas that need attention come first. The overview omits an empty list.
pub(super) fn replicas(context: &Context, window: Window) -> Markup {
    let state = context.state;
    let mut replicas: Vec<_> = state.replicas.values().collect();
    replicas.sort_by_cached_key(|row| {
        !present::is_overdue(row) && row.last_task.as_ref().is_none_or(|task| task.error.is_none())
    });
    let rows = window.of(replicas).map(|row| {
        let replica = present::replica(state, row);
        let error = replica.last_task.as_ref().and_then(|task| task.error.as_ref());
        let cells = [
            html! {
                (named("replica", &replica.name))
                small { (present::plural(replica.points.len(), "point")) " in " (replica.domain) }
                (note(error.map_or("", |error| &error.message)))
            },
            html! { (replica.age_ms.map_or("-".to_owned(), age_text)) },
            badge(&replica.state),
        ];
        (replica.name, cells)
    });
    let body = html! {
        (table(["*Replica", ">Age", "State"], rows, "No replicas."))
        (window.footer("replicas", state.replicas.len()))
    };
    html! { @if !window.is_overview() || !state.replicas.is_empty() { (card("replicas", "Replicas", html! {}, body)) } }
}

pub(super) fn garbage(context: &Context, window: Window) -> Markup {
    let state = context.state;
    let rows = window.of(state.garbage.values().rev()).map(|row| {
        let item = present::garbage(state, row);
        let cells = [
            html! {
                (link(&format!("garbage/{}", item.id), if item.disk.is_empty() { &item.id } else { &item.disk }))
                small {
                    (item.kind) @if !item.domain.is_empty() { " in " (item.domain) }
                    @if item.due_ms > context.now_ms { " · due " (clock_text(item.due_ms, context.now_ms)) }
                }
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
