//! Renders the cluster's health: the failed checks with their remedies, and the key figures.

use super::parts::Window;
use super::parts::badge;
use super::parts::count;
use super::parts::hint;
use super::parts::named;
use super::report::Context;
use super::vms;
use maud::Html;
use maud::html;
use sdm_proto::human::age_text;
use sdm_proto::human::bytes_text;
use sdm_proto::human::plural;

pub(super) fn headline(context: &Context) -> &'static str {
    let status = &context.report.status;
    match status.health() {
        "ok" => "Healthy",
        "warn" => "Needs attention",
        _ if status.has_lost_quorum() => "No quorum",
        _ => "Unhealthy",
    }
}

pub(super) fn checks(context: &Context, window: Window) -> Html {
    let status = &context.report.status;
    let mut checks: Vec<_> = status.checks.iter().chain(&status.notices).collect();
    checks.sort_by_key(|check| check.severity != "error");
    let backup_age_ms = status.backups.iter().flat_map(|member| &member.files).map(|file| file.age_ms).min();
    let symbol = match status.health() {
        "ok" => "M7 12.5l3.5 3.5L17 9",
        "warn" => "M12 6.5v6.5M12 17.2v.1",
        _ => "M8 8l8 8M16 8l-8 8",
    };
    html! {
        section.card.health.(status.health()) id="health" aria-labelledby="health-title" tabindex="-1" {
            header {
                svg.symbol viewBox="0 0 24 24" aria-hidden="true" { path d=(symbol) {} }
                div {
                    h2 id="health-title" { (headline(context)) }
                    p { (status.checks_text()) @if status.has_quorum { " · " (status.tolerance_text()) } }
                }
                dl {
                    div {
                        dt { "Leader" }
                        dd { @if status.leader.is_empty() { "none" } @else { (named("member", &status.leader)) } }
                    }
                    @if let Some(age_ms) = backup_age_ms {
                        div { dt { "State backup" } dd { (age_text(age_ms)) " ago" } }
                    }
                }
            }
            @if !checks.is_empty() {
                ul.checks {
                    @for check in window.of(&checks) {
                        li data-key=(check.code) {
                            div { (badge(&check.severity)) }
                            div {
                                p { (check.message) " " span.reason { (check.code) } }
                                @if !check.hint.is_empty() { p.hint { (hint(&check.hint)) } }
                            }
                        }
                    }
                }
            }
            (window.footer("health", checks.len()))
        }
    }
}

pub(super) fn figures(context: &Context) -> Html {
    let report = context.report;
    let members = &report.status.members;
    let counts = report.status.counts.unwrap_or_default();
    let working = members.iter().filter(|member| member.state == "ok").count();
    let provisioned = report.totals.values().map(|sums| sums.provisioned_bytes).fold(0, u64::saturating_add);
    let running = report.jobs.iter().filter(|job| job.state == "running").count();
    let garbage = report.garbage.total.clone().unwrap_or_default();
    let of = |part: String, all: String| html! { (part) span { " of " (all) } };
    let live = match counts.workers_draining {
        0 => "live".to_owned(),
        drained => format!("live, {drained} drained"),
    };
    let vms = vms::totals(context.state);
    let vms_detail = match vms.needing_attention {
        0 => "running".to_owned(),
        1 => "running, 1 needs attention".to_owned(),
        many => format!("running, {} need attention", count(many)),
    };
    let tiles = [
        ("vms", "VMs", of(count(vms.running), count(vms.all)), vms_detail),
        ("hosts", "Hosts", of(count(counts.workers_live), count(counts.workers)), live),
        ("members", "Members", of(count(working), count(members.len())), "working".to_owned()),
        ("disks", "Disks", html! { (count(counts.disks)) }, format!("{} provisioned", bytes_text(provisioned))),
        ("jobs", "Throughput", html! { (report.throughput.current()) }, plural(running as u64, "running job")),
        ("garbage", "Garbage", html! { (bytes_text(garbage.bytes)) }, plural(garbage.count, "item")),
    ];
    let is_degraded = |path: &str| match path {
        "vms" => vms.needing_attention > 0,
        "hosts" => counts.workers_live < counts.workers,
        "members" => working < members.len(),
        _ => false,
    };
    html! {
        section.figures id="figures" aria-label="Key figures" tabindex="-1" {
            @for (path, label, value, detail) in tiles {
                a.warn[is_degraded(path)] href=(path) { span { (label) } " " strong { (value) } " " small { (detail) } }
            }
        }
    }
}
