//! Renders the list of replicas, and the restore points of one.

use super::parts::Window;
use super::parts::badge;
use super::parts::card;
use super::parts::finding;
use super::parts::named;
use super::parts::note;
use super::parts::table;
use super::report::Context;
use crate::present;
use crate::present::health::replicas::of_replica;
use maud::Html;
use maud::html;
use sdm_proto::human::age_text;
use sdm_proto::human::bytes_text;
use sdm_proto::runtime::unix_ms;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::replicas::health;
use sdm_state::tables::replicas::Replica;

/// Replicas that need attention come first.
pub(super) fn list(context: &Context, window: Window) -> Html {
    let state = context.state;
    if window.omits(state.replicas.len()) {
        return html! {};
    }
    let mut replicas: Vec<_> = state.replicas.values().collect();
    replicas.sort_by_cached_key(|row| {
        (!health::is_damaged(state, row), of_replica(state, row, unix_ms()).into_finding().is_none())
    });
    let body = html! { (replica_table(state, window.of(replicas))) (window.footer("replicas", state.replicas.len())) };
    card("replicas", "Replicas", html! {}, body)
}

pub(super) fn replica_table<'s>(state: &State, replicas: impl Iterator<Item = &'s Replica>) -> Html {
    let rows = replicas.map(|row| {
        let replica = present::replica(state, row);
        let error = replica.damage.as_ref().or(replica.sync_error.as_ref());
        let cells = [
            html! {
                (named("replica", &replica.name))
                small { (present::plural(replica.points.len(), "point")) " in " (replica.domain) " · " (bytes_text(replica.allocated_bytes)) }
                (note(error.map_or("", |error| &error.message)))
                @if error.is_none() && replica.omissions.is_empty() { (finding(replica.health.as_ref())) }
                @for omission in &replica.omissions { small { "leaves out " (omission.text) } }
            },
            html! { (replica.age_ms.map_or("-".to_owned(), age_text)) },
            html! { (replica.next_sync_in_ms.map_or("-".to_owned(), |ms| format!("in {}", age_text(ms)))) },
            badge(&replica.state),
        ];
        (replica.name, cells)
    });
    table(["*Replica", ">Age", ">Next sync", "State"], rows, "No replicas.")
}

pub(super) fn points(replica: &v1::Replica) -> Html {
    let rows = replica.points.iter().rev().map(|point| {
        let cells = [
            html! {
                (point.name)
                @if point.damaged { " " (badge("damaged")) }
                @if point.held { " " (badge("held")) }
                @if point.expired { " " (badge("expired")) }
                (note(&point.method_reason))
                @for disk in &point.damaged_sources { small { "copied from damaged " (disk) } }
            },
            html! { (point.method) @if point.has_vm { ", with the VM" } },
            html! { @if let Some(frozen) = point.frozen { @if frozen { "frozen" } @else { "crash-consistent" } } },
            html! { (bytes_text(point.allocated_bytes)) },
        ];
        (point.name.clone(), cells)
    });
    card(
        "points",
        "Restore points",
        html! { "newest first" },
        table(["*Point", "Method", "Guest", ">Stored"], rows, "No points yet."),
    )
}
