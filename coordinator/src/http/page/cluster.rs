//! Renders the lists of members, hosts, backups, certificates and settings.

use super::layout::Page;
use super::parts::Window;
use super::parts::badge;
use super::parts::card;
use super::parts::count;
use super::parts::date;
use super::parts::finding;
use super::parts::named;
use super::parts::note;
use super::parts::table;
use super::report::Context;
use crate::present;
use crate::present::health::hosts::of_host;
use crate::services::certificate;
use crate::services::cluster::status_checks::attribution;
use crate::services::settings;
use maud::Html;
use maud::html;
use sdm_proto::human::age_text;
use sdm_proto::human::bytes_text;
use sdm_proto::human::clock_text;
use sdm_state::runs;

pub(super) fn members(context: &Context, window: Window) -> Html {
    let status = &context.report.status;
    let mut members: Vec<_> = status.members.iter().collect();
    members.sort_by_key(|member| (member.state == "ok", &member.name));
    let rows = window.of(members).map(|member| {
        let is_announced = member.role == "announced";
        let cells = [
            html! {
                @if is_announced { (member.name) } @else { (named("member", &member.name)) }
                small { (member.address) @if !member.version.is_empty() { " · v" (member.version) } }
                (note(&member.error))
            },
            html! { @if member.role == "leader" { strong { "leader" } } @else { (member.role) } @if member.witness { small { "witness" } } },
            html! { @if member.reachable { (count(member.lag)) } @else { "-" } },
            badge(&member.state),
        ];
        (member.name.clone(), cells)
    });
    let body = html! {
        (table(["*Member", "Role", ">Lag", "State"], rows, "No members."))
        (window.footer("members", status.members.len()))
    };
    card("members", "Members", html! { (status.tolerance_text()) }, body)
}

pub(super) fn workers(context: &Context, window: Window) -> Html {
    let state = context.state;
    if window.omits(state.workers.len()) {
        return html! {};
    }
    let mut workers: Vec<_> = state.workers.values().collect();
    let is_quiet = |worker| of_host(state, worker).into_finding().is_none();
    workers
        .sort_by_cached_key(|worker| (worker.is_live(), is_quiet(worker), worker.takes_work(), &worker.identity.name));
    let rows = window.of(workers).map(|row| {
        let worker = present::worker(state, row);
        let cells = [
            html! {
                (named("worker", &worker.name))
                small {
                    (worker.address) " · v" (worker.version)
                    @if worker.host_id > 0 { " · host id " (worker.host_id) }
                    @if let Some(limit) = row.limit { " · limited to " (limit) }
                }
                @if !row.is_live() { small { "lost " (clock_text(worker.since_ms, context.now_ms)) } }
                @if row.is_live() { (finding(worker.health.as_ref())) }
                @if let Some(drain) = &worker.draining { small { "drained " (attribution(&drain.by, &drain.reason)) } }
            },
            html! { @if row.is_live() { (worker.domains.iter().filter(|seen| seen.reachable).count()) } @else { "-" } },
            html! { (count(runs::runs_at(state, row.identity.id).count())) },
            html! { (count(worker.assignments)) },
            badge(&worker.state),
        ];
        (worker.id, cells)
    });
    let body = html! {
        (table(["*Host", ">Domains", ">VMs", ">Tasks", "State"], rows, "No workers."))
        (window.footer("hosts", state.workers.len()))
    };
    card("workers", "Hosts", html! { (count(state.live_workers())) " of " (count(state.workers.len())) " live" }, body)
}

/// `window` selects the certificates.
pub(super) fn page(context: &Context, window: Window) -> Page {
    let status = &context.report.status;
    let facts = html! {
        dl.facts {
            dt { "feature level" } dd { (status.feature_level) }
            dt { "term" } dd { (count(status.term)) }
            dt { "revision" } dd { (count(status.revision)) }
        }
    };
    let body = html! {
        div.columns {
            div { (members(context, Window::page(1))) (backups(context)) (certificates(context, window)) }
            div { (card("log", "Raft log", html! {}, facts)) (settings(context)) }
        }
    };
    Page::new("Cluster", body)
}

fn backups(context: &Context) -> Html {
    let rows = context.report.status.backups.iter().map(|member| {
        let cells = [
            html! { (member.member) small.id { (member.directory) } (note(&member.error)) },
            html! { (member.files.len()) },
            date(member.files.iter().map(|file| file.created_unix_ms).max().unwrap_or(0)),
            badge(if !member.error.is_empty() {
                "failed"
            } else if member.overdue {
                "overdue"
            } else {
                "ok"
            }),
        ];
        (member.member.clone(), cells)
    });
    let body = table(["*Member", ">Files", ">Newest", "State"], rows, "No member makes scheduled backups.");
    card("backups", "Backups of the cluster's state", html! { a href="replicas" { "Backups of disks" } }, body)
}

/// Those that expire next come first.
fn certificates(context: &Context, window: Window) -> Html {
    let mut all: Vec<_> = context.state.certificates.values().map(certificate::present).collect();
    all.sort_by_key(|certificate| (certificate.state != "valid", certificate.expires_unix));
    let rows = window.of(&all).map(|certificate| {
        let cells = [
            html! { (certificate.role) "/" (certificate.name) (note(&certificate.revocation_reason)) },
            date(certificate.expires_unix.saturating_mul(1000)),
            badge(&certificate.state),
        ];
        (certificate.serial.clone(), cells)
    });
    let body = html! {
        (table(["*Principal", ">Expires", "State"], rows, "The cluster does not use TLS."))
        (window.footer("cluster", all.len()))
    };
    card("certificates", "Certificates", html! {}, body)
}

fn settings(context: &Context) -> Html {
    let rows = settings::list(context.state).items.into_iter().filter(|setting| !setting.read_only).map(|setting| {
        let value = match setting.unit.as_str() {
            "ms" => age_text(setting.value),
            "bytes" => bytes_text(setting.value),
            _ => count(setting.value),
        };
        let name = html! {
            span title=(setting.meaning) { (setting.key) }
            @if setting.value != setting.default_value { (badge("changed")) }
        };
        (setting.key, [name, html! { (value) }])
    });
    card("settings", "Settings", html! {}, table(["*Setting", ">Value"], rows, ""))
}
