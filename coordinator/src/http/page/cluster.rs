//! Renders the lists of members, workers and VMs.

use super::parts::Window;
use super::parts::badge;
use super::parts::card;
use super::parts::count;
use super::parts::hint;
use super::parts::named;
use super::parts::note;
use super::parts::table;
use super::report::Context;
use crate::present;
use crate::services::cluster::status_checks::attribution;
use maud::Markup;
use maud::html;
use sdm_proto::human::clock_text;
use sdm_state::tables::runs::RunSide;
use sdm_state::tables::workers::Worker;

pub(super) fn members(context: &Context, window: Window) -> Markup {
    let status = &context.report.status;
    let mut members: Vec<_> = status.members.iter().collect();
    members.sort_by_key(|member| (member.reachable, &member.name));
    let rows = window.of(members).map(|member| {
        let is_announced = member.role == "announced";
        let cells = [
            html! {
                @if is_announced { (member.name) } @else { (named("member", &member.name)) }
                small { (member.address) @if !member.version.is_empty() { " · v" (member.version) } }
                (note(&member.error))
            },
            html! { @if member.role == "leader" { strong { "leader" } } @else { (member.role) } },
            html! { @if member.reachable { (count(member.lag)) } @else { "-" } },
            html! { @if member.reachable { (badge("ok")) } @else if !is_announced { (badge("unreachable")) } },
        ];
        (member.name.clone(), cells)
    });
    let body = html! {
        (table(["*Member", "Role", ">Lag", "State"], rows, "No members."))
        (window.footer("members", status.members.len()))
    };
    card("members", "Members", html! { (status.tolerance_text()) }, body)
}

pub(super) fn workers(context: &Context, window: Window) -> Markup {
    let state = context.state;
    let mut workers: Vec<_> = state.workers.values().collect();
    workers.sort_by_key(|worker| (worker.is_live(), worker.takes_work(), &worker.identity.name));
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
                @if let Some(drain) = &worker.draining { small { "drained " (attribution(&drain.by, &drain.reason)) } }
            },
            html! { @if row.is_live() { (worker.domains.iter().filter(|seen| seen.reachable).count()) } @else { "-" } },
            html! { (count(worker.assignments)) },
            badge(&worker.state),
        ];
        (worker.id, cells)
    });
    let body = html! {
        (table(["*Worker", ">Domains", ">Tasks", "State"], rows, "No workers."))
        (window.footer("workers", state.workers.len()))
    };
    card(
        "workers",
        "Workers",
        html! { (count(state.live_workers())) " of " (count(state.workers.len())) " live" },
        body,
    )
}

/// Nothing if no VM runs.
pub(super) fn vms(context: &Context, window: Window) -> Markup {
    let state = context.state;
    if state.runs.is_empty() {
        return html! {};
    }
    let is_fine = |side: &RunSide| side.halt.is_none() && state.workers.get(&side.worker).is_some_and(Worker::is_live);
    let mut runs: Vec<_> = state.runs.values().collect();
    runs.sort_by_cached_key(|run| (run.sides.iter().all(is_fine), &run.name));
    let rows = window.of(runs).map(|run| {
        let vm = present::vm(state, run);
        let cells = [
            html! {
                (vm.name)
                small { @for disk in &vm.disks { (named("disk", &disk.disk)) " " } }
                (note(&vm.state_text))
                @if !vm.hint.is_empty() { small { (hint(&vm.hint)) } }
            },
            html! {
                (named("worker", &vm.worker))
                @if !vm.incoming_worker.is_empty() { small { "to " (named("worker", &vm.incoming_worker)) } }
            },
            badge(&vm.state),
        ];
        (vm.id, cells)
    });
    let body = html! {
        (table(["*VM", "Host", "State"], rows, "No VMs."))
        (window.footer("vms", state.runs.len()))
    };
    card("vms", "Virtual machines", html! { (count(state.runs.len())) " in total" }, body)
}
