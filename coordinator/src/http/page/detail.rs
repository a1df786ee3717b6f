//! Renders one object as `sdm explain` describes it, with its disk chain, or the results of a search.

use super::Params;
use super::activity;
use super::disks;
use super::layout::Page;
use super::parts::badge;
use super::parts::bar;
use super::parts::card;
use super::parts::command;
use super::parts::count;
use super::parts::date;
use super::parts::encode;
use super::parts::finding;
use super::parts::link;
use super::parts::named;
use super::parts::note;
use super::parts::object;
use super::parts::object_url;
use super::parts::table;
use super::replicas;
use super::report::Context;
use super::storage;
use super::vms;
use crate::present;
use crate::services::explain::explain_name;
use maud::Html;
use maud::html;
use sdm_proto::human::age_text;
use sdm_proto::human::bytes_text;
use sdm_proto::human::humanize_sizes;
use sdm_proto::human::plural;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::tables::catalog::Disk;
use std::collections::BTreeMap;

/// The most disks that a layer names as its other users.
const SHARERS_SHOWN: usize = 4;

pub(super) fn page(context: &Context, name: &str) -> Page {
    let mut page = match explain_name(context.state, name, context.now_ms) {
        Ok(v1::ExplainResponse { explanation: Some(explanation), .. }) => one(context, name, &explanation),
        Ok(answer) => {
            let matches = links(context, "matches", "Several objects match", &answer.candidates);
            Page::new("Search", matches).once()
        }
        Err(refusal) => {
            let params = Params { text: name.to_owned(), ..Params::default() };
            if !name.is_empty() && disks::select(context.state, &params).is_ok_and(|found| !found.is_empty()) {
                disks::page(context, &params).once()
            } else {
                Page::not_found(&refusal, name)
            }
        }
    };
    name.clone_into(&mut page.search);
    page
}

fn one(context: &Context, requested_name: &str, explained: &v1::Explanation) -> Page {
    let state = context.state;
    let kind = explained.kind.as_str();
    let disk = disk_of(state, explained).map(|disk| present::disk(state, disk));
    let job = context.report.jobs.iter().find(|job| match kind {
        "job" => job.id == explained.id,
        _ => job.transaction_id == explained.id,
    });
    let domain = if kind == "domain" { explained.id.parse().ok().and_then(|id| state.domains.get(&id)) } else { None };
    let vm = if kind == "vm" { explained.id.parse().ok().and_then(|id| present::whole_vm(state, id)) } else { None };
    let host = if kind == "worker" { explained.id.parse().ok() } else { None };
    let explained_disk = if kind == "disk" { disk.as_ref() } else { None };
    let replica = explained.name.strip_prefix("replica/").and_then(|name| state.replicas.get(&name.parse().ok()?));
    let health = match kind {
        "disk" => disk.as_ref().and_then(|disk| disk.health.clone()),
        "vm" => vm.as_ref().and_then(|vm| vm.health.clone()),
        "worker" => host.and_then(|id| present::worker(state, state.workers.get(&id)?).health),
        _ => replica.and_then(|replica| present::replica(state, replica).health),
    };
    let body = html! {
        section.subject id="subject" aria-labelledby="subject-title" tabindex="-1" {
            p.kind { (kind) }
            div.line {
                h2 id="subject-title" {
                    (explained.name.split_once('/').map_or(explained.name.as_str(), |(_, name)| name))
                }
                (badge(vm.as_ref().map_or(&explained.state, vms::shown_state)))
            }
            p { (humanize_sizes(&explained.title)) }
            @if let Some(health) = health.filter(|health| !health.message.is_empty()) { p { (finding(Some(&health))) } }
            @if ["disk", "vm", "worker", "domain", "replica"].contains(&kind) {
                p { a href={ "history?name=" (encode(&explained.name)) } { "Show its history" } }
            }
        }
        div.columns {
            div {
                @if let Some(job) = job {
                    (card("progress", "Progress", html! {}, html! { ul.meters { (activity::progress(job)) } }))
                }
                @if let Some(domain) = domain {
                    (card("capacity", "Capacity", html! {}, html! {
                        ul.meters { (storage::capacity(context, domain)) }
                    }))
                }
                @if let Some(vm) = &vm { (vms::details(state, vm)) }
                @if let Some(host) = host { (vms::of_host(state, host)) }
                @if let Some(replica) = replica { (replicas::points(&present::replica(state, replica))) }
                @if let Some(disk) = &disk { (chain(disk, &explained.id)) }
                (links(context, "waits-for", "Waits for", &explained.waits_for))
                (links(context, "blocks", "Blocks", &explained.blocks))
                (links(context, "related", "Related objects", &explained.chain))
            }
            div { (facts(explained, explained_disk)) (actions(explained)) }
        }
        @if !explained.events.is_empty() {
            (card("events", "Recent events", html! {}, activity::event_table(context, explained.events.iter().rev().cloned())))
        }
    };
    // Updates ask for a name with a kind, because any other lookup reads all volumes for snapshots of that name.
    let name = match kind {
        "snapshot" => format!("volume/{}", explained.id),
        _ if requested_name.contains('/') => requested_name.to_owned(),
        _ => explained.name.clone(),
    };
    Page { source: Some(object_url(&name)), ..Page::new(&explained.name, body) }
}

/// The disk that the object is, belongs to or works on.
fn disk_of<'a>(state: &'a State, explained: &v1::Explanation) -> Option<&'a Disk> {
    let by_id = |id: &str| state.disks.get(&id.parse().ok()?);
    match explained.kind.as_str() {
        "disk" => by_id(&explained.id),
        "vm" | "replica" | "worker" => None,
        "garbage" => Some(&state.garbage.get(&explained.id.parse().ok()?)?.trash.as_ref()?.disk),
        "transaction" => {
            let objects = &state.txns.get(&explained.id.parse().ok()?).filter(|txn| !txn.phase.is_final())?.objects;
            objects.iter().find_map(|object| state.disk_named(&object.strip_prefix("disk/")?.parse().ok()?))
        }
        _ => explained.chain.iter().filter(|link| link.kind == "disk").find_map(|link| by_id(&link.id)),
    }
}

/// The volumes from the leaf down to the base. The volume with the id `current` is marked.
fn chain(disk: &v1::Disk, current: &str) -> Html {
    let body = html! {
        ol.chain {
            @for volume in disk.volumes.iter().rev() {
                @let others = volume.users.iter().filter(|user| user.id != disk.id);
                @let hidden = volume.users_count.saturating_sub(1 + SHARERS_SHOWN as u64);
                @let creator = volume.made_by.as_ref().filter(|creator| creator.id != disk.id && !creator.name.is_empty());
                li.(volume.role) data-key=(volume.id) aria-current=[(volume.id == current).then_some("true")] {
                    div.line {
                        span.name {
                            @let label = match volume.snapshot.as_str() {
                                "" => volume.role.clone(),
                                name => format!("snapshot {name}"),
                            };
                            (link(&format!("volume/{}", volume.id), &label))
                            @if let Some(creator) = creator { " of " (named("disk", &creator.name)) }
                        }
                        (badge(&volume.format))
                        @if volume.preallocated { (badge("preallocated")) }
                        @if !volume.legal { (badge("illegal")) }
                        span.amount {
                            strong {
                                (bytes_text(volume.allocated_bytes))
                            } " allocated of " (bytes_text(volume.virtual_size))
                        }
                    }
                    (bar(&[("used", volume.allocated_bytes)], volume.virtual_size, None))
                    @if let Some(snapshot) = disk.snapshots.iter().find(|snapshot| snapshot.volume_id == volume.id) {
                        small { "created " (date(snapshot.created_unix_ms)) " " (snapshot.description) }
                    }
                    small.id { (volume.id) }
                    @if others.clone().next().is_some() {
                        small {
                            "shared with "
                            @for (at, user) in others.take(SHARERS_SHOWN).enumerate() {
                                @if at > 0 { ", " }
                                (link(&format!("disk/{}", user.id), &user.name))
                            }
                            @if hidden > 0 { " and " (count(hidden)) " more" }
                        }
                    }
                    @if volume.legal { (finding(volume.health.as_ref())) }
                    (note(&volume.illegal_because))
                    @if !volume.pending_merge.is_empty() {
                        (note(&format!("A deleted snapshot. Its merge {}", volume.pending_merge)))
                    }
                }
            }
        }
    };
    let summary =
        html! { (named("disk", &disk.name)) " · " (plural(disk.volumes.len() as u64, "volume")) ", newest first" };
    card("chain", "Disk chain", summary, body)
}

fn links(context: &Context, id: &str, title: &str, links: &[v1::ExplainedLink]) -> Html {
    if links.is_empty() {
        return html! {};
    }
    let rows = links.iter().map(|link| {
        let cells = [
            html! { (link.role) },
            html! {
                // A step has no page of its own.
                @if link.kind == "step" { (link.name) } @else { (object(&link.name)) }
                @if link.position > 0 { ", position " (link.position) }
                (note(&humanize_sizes(&link.text)))
            },
            html! { @if link.since_ms > 0 { (age_text(context.now_ms.saturating_sub(link.since_ms))) } },
            badge(&link.state),
        ];
        (format!("{} {}", link.role, link.name), cells)
    });
    card(id, title, html! {}, table(["Relation", "*Object", ">Age", "State"], rows, ""))
}

fn facts(explained: &v1::Explanation, disk: Option<&v1::Disk>) -> Html {
    // The chain shows a disk's volumes.
    let facts = explained.facts.iter().filter(|fact| disk.is_none() || fact.name != "volume");
    let body = html! {
        dl.facts {
            dt { "id" } dd.id { (explained.id) }
            @if let Some(disk) = disk {
                @if !disk.description.is_empty() { dt { "description" } dd { (disk.description) } }
                @for (key, value) in disk.labels.iter().collect::<BTreeMap<_, _>>() {
                    dt { "label" } dd { (key) "=" (value) }
                }
                dt { "domain" } dd { (named("domain", &disk.domain)) }
                dt { "size" } dd { (bytes_text(disk.virtual_size)) }
                dt { "format" } dd { (disk.format) @if disk.template { ", template" } }
                @if !disk.path.is_empty() { dt { "path" } dd.id { (disk.path) } }
            }
            @for fact in facts {
                @let bytes = if fact.name.ends_with("bytes") { fact.value.parse::<u64>().ok() } else { None };
                dt { (fact.name) }
                dd {
                    @if let Some(bytes) = bytes { (count(bytes)) " (" (bytes_text(bytes)) ")" } @else { (fact.value) }
                }
            }
        }
    };
    card("facts", "Details", html! {}, body)
}

fn actions(explained: &v1::Explanation) -> Html {
    if explained.ways_out.is_empty() && explained.not_safe.is_empty() {
        return html! {};
    }
    let body = html! {
        ul.actions {
            @for action in &explained.ways_out {
                li { p { (action.text) } @if !action.command.is_empty() { (command(&action.command)) } }
            }
            @for warning in &explained.not_safe { li { p { span.badge.error { "not safe" } " " (warning) } } }
        }
    };
    card("actions", "Safe actions", html! {}, body)
}
