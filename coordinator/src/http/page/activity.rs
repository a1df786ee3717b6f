//! Renders what the cluster is doing: jobs, locks, storage leases, transactions and events.

use super::parts::Window;
use super::parts::badge;
use super::parts::bar;
use super::parts::card;
use super::parts::count;
use super::parts::link;
use super::parts::named;
use super::parts::note;
use super::parts::object;
use super::parts::short;
use super::parts::table;
use super::parts::tone;
use super::report::Context;
use crate::present;
use crate::services::explain::exists;
use maud::Html;
use maud::html;
use sdm_proto::human::age_text;
use sdm_proto::human::bytes_text;
use sdm_proto::human::clock_text;
use sdm_proto::human::humanize_sizes;
use sdm_proto::human::percent_text;
use sdm_proto::human::time_left_text;
use sdm_proto::values::Rate;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::tables::events::Kind;
use sdm_state::tables::locks::LockSet;
use sdm_state::tables::locks::Owner;

/// The most blockers that a row names. The lock's own page has the others.
const BLOCKERS_SHOWN: usize = 2;

/// The steps of operations and of the collector. The overview shows their results as transactions and checks.
const ROUTINE_EVENTS: [Kind; 15] = [
    Kind::TxnBegun,
    Kind::TxnFinished,
    Kind::AttemptAssigned,
    Kind::AttemptFailed,
    Kind::DiskMade,
    Kind::DiskChanged,
    Kind::DiskGone,
    Kind::PlacementMade,
    Kind::PlacementGone,
    Kind::Attached,
    Kind::Detached,
    Kind::GarbageMade,
    Kind::GarbageChanged,
    Kind::GarbageCollected,
    Kind::DomainAudited,
];

pub(super) fn jobs(context: &Context, window: Window) -> Html {
    let report = context.report;
    if window.omits(report.jobs.len()) {
        return html! {};
    }
    let body = html! {
        @if !report.jobs.is_empty() || report.throughput.peak().0 > 0 { (report.throughput.graph()) }
        @if report.jobs.is_empty() {
            p.empty { "No jobs are running." }
        } @else {
            ul.meters { @for job in window.of(&report.jobs) { (progress(job)) } }
        }
        (window.footer("jobs", report.jobs.len()))
    };
    card("jobs", "Jobs", html! { strong { (report.throughput.current()) } " · peak " (report.throughput.peak()) }, body)
}

/// A list item with the job's progress. It links to the transaction, which outlives the job.
pub(super) fn progress(job: &v1::Job) -> Html {
    let (done, total) = job.amounts();
    let rate = job.progress.as_ref().map_or(0, |live| live.bytes_per_second);
    html! {
        li data-key=(job.id) {
            div.line {
                span.name { (link(&format!("txn/{}", job.transaction_id), &humanize_sizes(&job.summary))) }
                (badge(&job.state))
                span.amount {
                    (bytes_text(done))
                    @if total > 0 { " of " (bytes_text(total)) " " strong { (percent_text(done, total)) } }
                }
            }
            (bar(&[(tone(&job.state), done)], total, None))
            div.line {
                small {
                    "job " (job.id)
                    @if !job.worker.is_empty() { " on " (named("worker", &job.worker)) }
                    @if !job.source_worker.is_empty() { " from " (named("worker", &job.source_worker)) }
                    @if job.attempt > 1 { " · attempt " (job.attempt) }
                    @if let Some(limit) = job.throttle.as_ref().filter(|limit| !limit.paused) {
                        " · " (limit.description)
                    }
                }
                small.amount {
                    @if let Some(live) = &job.progress {
                        (live.phase)
                        @if rate > 0 { " · " (Rate(rate)) }
                        @let time_left = if total > 0 { time_left_text(done, total, rate) } else { None };
                        @if let Some(left) = time_left {
                            " · " (left) " left"
                        }
                    } @else if job.state == "running" {
                        "no progress report from the worker"
                    }
                }
            }
            @if !job.last_error.is_empty() { small { "last error: " (job.last_error) } }
        }
    }
}

/// The overview has only the waiting lock sets. The list's own page has the held ones after them.
pub(super) fn locks(context: &Context, window: Window) -> Html {
    let state = context.state;
    let held = state.locks_held();
    let waiting = state.locks.len() - state.locks_held();
    let total = if window.is_overview() { waiting } else { waiting + held };
    if window.omits(total) {
        return html! {};
    }
    // Each scan ends at its last match, so a table without waiters is not read for the overview.
    let those = |is_held: bool| state.locks.values().filter(move |lock| lock.granted.is_some() == is_held);
    let rows = window.of(those(false).take(waiting).chain(those(true)).take(total)).map(|row| {
        let lock = present::lock(state, row, context.now_ms);
        let blockers = if row.granted.is_some() { Vec::new() } else { state.lock_blockers(row) };
        let cells = [
            html! {
                (link(&format!("lock/{}", lock.id), &state.describe_lock_resources(row)))
                small { (owner(state, row)) }
                @for other in blockers.iter().take(BLOCKERS_SHOWN).filter_map(|id| state.locks.get(id)) {
                    small { "waits for " (object(&format!("lock/{}", other.id))) ": " (owner(state, other)) }
                }
                @if blockers.len() > BLOCKERS_SHOWN { small { "and for other locks" } }
            },
            html! { (age_text(lock.age_ms)) },
            badge(&lock.state),
        ];
        (lock.id, cells)
    });
    let title = if window.is_overview() { "Lock waits" } else { "Locks" };
    let body = html! { (table(["*Resources", ">Age", "State"], rows, "No locks.")) (window.footer("locks", total)) };
    card("locks", title, html! { (count(waiting)) " waiting · " (count(held)) " held" }, body)
}

/// The storage leases, each with the Raft lock of the same work. A cluster without SANLock has no such card.
pub(super) fn leases(context: &Context, window: Window) -> Html {
    let status = &context.report.status;
    if status.lockspaces.is_empty() || window.omits(status.leases.len()) {
        return html! {};
    }
    let rows = window.of(&status.leases).map(|lease| {
        let txn = lease.transaction_id.parse().ok().and_then(|id| context.state.txns.get(&id));
        let cells = [
            html! {
                @if let Some(txn) = txn {
                    (link(&format!("txn/{}", txn.id), &humanize_sizes(&txn.summary.to_string())))
                } @else {
                    "write the name of " (named("domain", &lease.domain))
                }
                (note(&lease.description))
                @if !window.is_overview() { small.id { (lease.sanlock_name()) } }
            },
            html! { @if !lease.lock_id.is_empty() { (link(&format!("lock/{}", lease.lock_id), &lease.lock_id)) } },
            html! { @if lease.fence_in_ms > 0 { (age_text(lease.fence_in_ms)) } @else { "-" } },
            badge(if lease.fencing == "not_needed" { "running" } else { "fencing" }),
        ];
        (format!("{} {}", lease.resource, lease.worker), cells)
    });
    let body = html! {
        (table(["*Work", "Raft lock", ">Fenced in", "State"], rows, "No work holds a storage lease."))
        (window.footer("locks", status.leases.len()))
    };
    card("leases", "Storage leases", html! { (count(status.leases.len())) " held" }, body)
}

/// The purpose of a lock set, and who asked for it. A transaction's id would only add length.
fn owner(state: &State, lock: &LockSet) -> Html {
    let who = match lock.owner {
        Owner::Txn(id) => state.txns.get(&id).map(|txn| txn.initiator.clone()).unwrap_or_default(),
        Owner::Session(_) => present::holder(state, lock),
    };
    dotted([&humanize_sizes(&lock.why.to_string()), &who])
}

/// The texts that are not empty. Right-to-left text in one cannot reorder the others.
fn dotted(texts: [&str; 2]) -> Html {
    let texts = texts.into_iter().filter(|text| !text.is_empty());
    html! { @for (at, text) in texts.enumerate() { @if at > 0 { " · " } bdi { (text) } } }
}

/// Open transactions, oldest first, and then finished ones, newest first.
pub(super) fn transactions(context: &Context, window: Window) -> Html {
    let state = context.state;
    if window.omits(state.txns.len()) {
        return html! {};
    }
    let finished = state.txns_from(0).rev().filter(|txn| txn.phase.is_final());
    let rows = window.of(state.open_txns_from(0).chain(finished)).map(|row| {
        let txn = present::without_history(state, row);
        let cells = [
            html! {
                (link(&format!("txn/{}", txn.id), &humanize_sizes(&txn.summary)))
                small { (dotted([&txn.reason, &txn.initiator])) }
                @if txn.refusal.is_some() || txn.phase == "fencing" || !window.is_overview() {
                    (note(&humanize_sizes(&txn.phase_reason)))
                }
            },
            html! { (clock_text(txn.began_ms, context.now_ms)) },
            badge(&txn.phase),
        ];
        (txn.id, cells)
    });
    let body = html! {
        (table(["*Operation", ">Started", "Phase"], rows, "No transactions."))
        (window.footer("transactions", state.txns.len()))
    };
    card("transactions", "Transactions", html! { (count(state.open_txns())) " open" }, body)
}

pub(super) fn events(context: &Context, window: Window) -> Html {
    let events = &context.state.events;
    let body = html! {
        (event_table(context, window.of(events.values().rev()).map(present::event)))
        (window.footer("events", events.len()))
    };
    card("events", "Events", html! { "newest first" }, body)
}

pub(super) fn notable_events(context: &Context, window: Window) -> Html {
    let notable = context.state.events.values().rev().filter(|event| !ROUTINE_EVENTS.contains(&event.kind));
    let events: Vec<_> = window.of(notable).map(present::event).collect();
    if window.omits(events.len()) {
        return html! {};
    }
    card(
        "events",
        "Notable events",
        html! { a href="events" { "All events" } },
        event_table(context, events.into_iter()),
    )
}

pub(super) fn event_table(context: &Context, events: impl Iterator<Item = v1::ClusterEvent>) -> Html {
    let rows = events.map(|event| {
        let cells = [
            html! { (clock_text(event.at_ms, context.now_ms)) },
            html! { span.reason { (event.kind) } },
            if exists(context.state, &event.object) {
                object(&event.object)
            } else {
                html! { span.id { (short(&event.object)) } }
            },
            html! { (humanize_sizes(&event.text)) },
        ];
        (format!("{}-{}", event.index, event.ordinal), cells)
    });
    table([">Time", "Kind", "Object", "*Event"], rows, "No events.")
}
