//! Renders the list of disks, with its filters and orders.

use super::Params;
use super::layout::Page;
use super::parts::PAGE_ROWS;
use super::parts::Window;
use super::parts::badge;
use super::parts::card;
use super::parts::choice;
use super::parts::count;
use super::parts::date;
use super::parts::encode;
use super::parts::field;
use super::parts::finding;
use super::parts::link;
use super::parts::named;
use super::parts::note;
use super::parts::table;
use super::report::Context;
use crate::present;
use crate::present::health::volumes::of_disk;
use crate::request::resolve;
use maud::Html;
use maud::html;
use sdm_proto::human::bytes_text;
use sdm_proto::refusal::Refusal;
use sdm_proto::runtime::unix_ms;
use sdm_proto::values::labels::LabelFilter;
use sdm_proto::values::labels::labels_text;
use sdm_state::State;
use sdm_state::runs;
use sdm_state::tables::catalog::Disk;
use std::cmp::Reverse;

/// A filter or an order reads all disks, so with more than these its page is not updated.
const UPDATED_DISKS_MAX: usize = 2_000;

const ORDERS: [(&str, &str); 5] = [
    ("", "Name"),
    ("allocated", "Most allocated"),
    ("size", "Largest"),
    ("created", "Newest"),
    ("snapshot", "Oldest snapshot"),
];

fn allocated_bytes(state: &State, disk: &Disk) -> u64 {
    state.chain(disk.id).filter(|volume| volume.disk == disk.id).map(|volume| volume.allocated_bytes).sum()
}

fn size(state: &State, disk: &Disk) -> u64 {
    state.chain(disk.id).last().map_or(0, |leaf| leaf.virtual_size)
}

fn snapshot_times(state: &State, disk: &Disk) -> Vec<u64> {
    state.snapshots_of(disk).filter_map(|volume| Some(volume.snapshot.as_ref()?.created_unix_ms)).collect()
}

/// The disks that pass the filters, in the chosen order.
pub(super) fn select<'s>(state: &'s State, params: &Params) -> Result<Vec<&'s Disk>, Refusal> {
    let domain = match params.domain.trim() {
        "" => None,
        name => Some(resolve::domain(state, name)?),
    };
    let conditions = params.label.split([',', ' ']).filter(|condition| !condition.is_empty()).map(str::to_owned);
    let labels = LabelFilter::parse(&conditions.collect::<Vec<_>>())?;
    let text = params.text.trim().to_lowercase();
    let has_text = |disk: &Disk| {
        format!("{} {} {}", disk.name, disk.description, labels_text(&disk.labels)).to_lowercase().contains(&text)
    };
    let disks =
        state.disks_by_name(None).filter(|disk| labels.matches(&disk.labels) && (text.is_empty() || has_text(disk)));
    let mut disks: Vec<_> = disks
        .filter(|disk| domain.is_none_or(|domain| state.domain_of(disk).is_some_and(|own| own.id == domain.id)))
        .collect();
    match params.sort.as_str() {
        "allocated" => disks.sort_by_cached_key(|disk| Reverse(allocated_bytes(state, disk))),
        "size" => disks.sort_by_cached_key(|disk| Reverse(size(state, disk))),
        "created" => disks.sort_by_key(|disk| Reverse(disk.created_unix_ms)),
        "snapshot" => disks.sort_by_cached_key(|disk| snapshot_times(state, disk).first().copied().unwrap_or(u64::MAX)),
        _ => {}
    }
    Ok(disks)
}

pub(super) fn page(context: &Context, params: &Params) -> Page {
    let state = context.state;
    let Params { text, label, domain, sort, from, .. } = params;
    let is_plain = [text, label, domain, sort].iter().all(|value| value.is_empty());
    let (summary, list) = if is_plain {
        // The order by name has an index, so every page costs the same.
        let mut disks = state.disks_by_name(from.trim().parse().ok());
        let list = html! {
            (disk_table(state, disks.by_ref().take(PAGE_ROWS)))
            @let next = disks.next();
            @if next.is_some() || !from.is_empty() {
                footer {
                    @if !from.is_empty() { a rel="prev" href="disks" { "First page" } }
                    @if let Some(next) = next { a rel="next" href={ "disks?from=" (next.name) } { "Next page" } }
                }
            }
        };
        (format!("{} in total", count(state.disks.len())), list)
    } else {
        let disks = match select(state, params) {
            Ok(disks) => disks,
            Err(refusal) => return Page::refused("Disks", form(params), &refusal),
        };
        let [text, label, domain, sort] = [text, label, domain, sort].map(|value| encode(value));
        let window = Window::page(params.page);
        let path = format!("disks?text={text}&label={label}&domain={domain}&sort={sort}");
        let list = html! { (disk_table(state, window.of(&disks).copied())) (window.footer(&path, disks.len())) };
        (format!("{} of {}", count(disks.len()), count(state.disks.len())), list)
    };
    let page = Page::new("Disks", card("disks", "Disks", html! { (summary) }, html! { (form(params)) (list) }));
    if is_plain || state.disks.len() <= UPDATED_DISKS_MAX { page } else { page.once() }
}

fn form(params: &Params) -> Html {
    html! {
        form.filter action="disks" {
            (field("Name or description", "text", "text", &params.text, ""))
            (field("Labels", "label", "text", &params.label, "env=prod"))
            (field("Domain", "domain", "text", &params.domain, ""))
            (choice("Order", "sort", &ORDERS, &params.sort))
            button { "Show" }
        }
    }
}

/// This avoids `present::disk`, which reads every linked clone of a disk's template.
fn disk_table<'s>(state: &State, disks: impl Iterator<Item = &'s Disk>) -> Html {
    let rows = disks.map(|disk| {
        let attachment = state.attachments_of(disk.id).next();
        let snapshots = snapshot_times(state, disk);
        let running = attachment.and_then(|attachment| runs::run_of_attachment(state, attachment)).map(|run| (run.id, &run.name));
        let vm = running.or_else(|| runs::definitions_of(state, disk.id).next().map(|vm| (vm.id, &vm.name)));
        let cells = [
            html! {
                (named("disk", disk.name.as_str()))
                @if disk.template { (badge("template")) }
                @if !state.is_legal(disk) { (badge("illegal")) }
                @if let Some(attachment) = attachment { (badge(attachment.state.as_str())) }
                @if state.is_legal(disk) { (finding(Some(&present::health(of_disk(state, disk, unix_ms()))))) }
                (note(&disk.description))
                @if !disk.labels.is_empty() {
                    small {
                        @for label in disk.labels.iter().map(|(key, value)| format!("{key}={value}")) {
                            a href={ "disks?label=" (encode(&label)) } { (label) } " "
                        }
                    }
                }
            },
            html! { @if let Some(domain) = state.domain_of(disk) { (named("domain", domain.name.as_str())) } },
            html! {
                @if let Some((id, name)) = vm { "VM " (link(&format!("vm/{id}"), name)) }
                @if runs::definitions_of(state, disk.id).nth(1).is_some() { " and others" }
                @if let Some(attachment) = attachment { " on " (named("worker", &state.worker_label(attachment.worker))) }
            },
            html! { @if let Some(oldest) = snapshots.first() { (snapshots.len()) " since " (date(*oldest)) } },
            html! { (bytes_text(allocated_bytes(state, disk))) },
            html! { (bytes_text(size(state, disk))) },
        ];
        (disk.id.to_string(), cells)
    });
    table(["*Disk", "Domain", "Used by", ">Snapshots", ">Allocated", ">Size"], rows, "No disks.")
}
