//! Renders the list of VMs with its filter, and the devices, replicas and snapshots of one.

use super::Params;
use super::layout::Page;
use super::parts::Window;
use super::parts::badge;
use super::parts::card;
use super::parts::choice;
use super::parts::count;
use super::parts::date;
use super::parts::encode;
use super::parts::field;
use super::parts::finding;
use super::parts::hint;
use super::parts::link;
use super::parts::named;
use super::parts::note;
use super::parts::table;
use super::replicas::replica_table;
use super::report::Context;
use crate::present;
use crate::present::health::vms::of_vm;
use maud::Html;
use maud::html;
use sdm_proto::human::bytes_text;
use sdm_proto::human::clock_text;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::WorkerId;
use sdm_proto::runtime::unix_ms;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::replicas::replicas_of;
use sdm_state::runs;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use uuid::Uuid;

/// The most disks that a row names. The VM's own page has all.
const DISKS_SHOWN: usize = 3;

const STATES: [(&str, &str); 4] =
    [("", "Any"), ("attention", "Needs attention"), ("running", "Running"), ("stopped", "Stopped")];

/// The groups of the list, in their order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Group {
    NeedsAttention,
    Running,
    Stopped,
}

impl Group {
    /// Its value in `STATES`.
    fn key(self) -> &'static str {
        match self {
            Self::NeedsAttention => "attention",
            Self::Running => "running",
            Self::Stopped => "stopped",
        }
    }
}

/// What the list sorts and filters by.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Entry<'s> {
    group: Group,
    name: &'s str,
    id: Uuid,
}

#[derive(Default)]
pub(super) struct Totals {
    pub all: usize,
    pub running: usize,
    pub needing_attention: usize,
}

fn entries(state: &State) -> impl Iterator<Item = Entry<'_>> {
    let now_ms = unix_ms();
    let entry = move |id, name, usual| {
        let has_finding = of_vm(state, id, now_ms).into_finding().is_some();
        Entry { group: if has_finding { Group::NeedsAttention } else { usual }, name, id }
    };
    let running = state.runs.values().map(move |run| entry(run.id, run.name.as_str(), Group::Running));
    let stopped = state.definitions.iter().filter(|(id, _)| !state.runs.contains(id));
    let stopped = stopped.map(move |(id, row)| entry(*id, row.definition.name.as_str(), Group::Stopped));
    running.chain(stopped)
}

pub(super) fn totals(state: &State) -> Totals {
    let mut totals = Totals::default();
    for entry in entries(state) {
        totals.all += 1;
        match entry.group {
            Group::NeedsAttention => totals.needing_attention += 1,
            Group::Running => totals.running += 1,
            Group::Stopped => {}
        }
    }
    totals
}

pub(super) fn overview(context: &Context, window: Window) -> Html {
    let vms: BTreeSet<_> = entries(context.state).collect();
    if window.omits(vms.len()) {
        return html! {};
    }
    card("vms", "Virtual machines", html! { (count(vms.len())) " in total" }, list(context.state, &vms, window, "vms"))
}

pub(super) fn page(context: &Context, params: &Params) -> Page {
    let state = context.state;
    let text = params.text.trim().to_lowercase();
    let host = params.host.trim();
    let vms: BTreeSet<_> = entries(state)
        .filter(|entry| params.state.is_empty() || params.state == entry.group.key())
        .filter(|entry| entry.name.to_lowercase().contains(&text))
        .filter(|entry| host.is_empty() || is_on_host(state, entry.id, host))
        .collect();
    let path = format!("vms?text={}&host={}&state={}", encode(&params.text), encode(host), encode(&params.state));
    let body = html! {
        form.filter action="vms" {
            (field("Name", "text", "text", &params.text, ""))
            (field("Host", "host", "text", &params.host, ""))
            (choice("State", "state", &STATES, &params.state))
            button { "Show" }
        }
        (list(state, &vms, Window::page(params.page), &path))
    };
    let summary = html! { (count(vms.len())) " of " (count(entries(state).count())) };
    Page::new("VMs", card("vms", "Virtual machines", summary, body))
}

/// Whether the VM runs on the host, or went down with it.
fn is_on_host(state: &State, vm: Uuid, host: &str) -> bool {
    if let Some(run) = state.runs.get(&vm) {
        return run.sides.iter().any(|side| state.worker_label(side.worker) == host);
    }
    let interruption = state.definitions.get(&vm).and_then(|row| row.interruption.as_ref());
    interruption.is_some_and(|interruption| interruption.host == host)
}

fn list(state: &State, vms: &BTreeSet<Entry<'_>>, window: Window, path: &str) -> Html {
    html! { (vm_table(state, window.of(vms).map(|entry| entry.id))) (window.footer(path, vms.len())) }
}

pub(super) fn of_host(state: &State, worker: WorkerId) -> Html {
    let ids: Vec<_> = runs::runs_at(state, worker).map(|(run, _)| run.id).collect();
    if ids.is_empty() {
        return html! {};
    }
    card("vms", "Virtual machines", html! {}, vm_table(state, ids.into_iter()))
}

/// The API calls an interrupted VM stopped, because programs match on that word.
pub(super) fn shown_state(vm: &v1::Vm) -> &str {
    if vm.interrupted_on.is_empty() { &vm.state } else { "interrupted" }
}

fn writable_disks(vm: &v1::Vm) -> impl Iterator<Item = DiskId> {
    vm.disks.iter().filter(|disk| !disk.read_only).filter_map(|disk| disk.disk_id.parse().ok())
}

fn backup_text(vm: &v1::Vm) -> String {
    let now_ms = unix_ms();
    match (vm.backup_age_ms, vm.backup.as_str()) {
        (Some(age_ms), _) => clock_text(now_ms.saturating_sub(age_ms), now_ms),
        (None, "empty") => "no point yet".to_owned(),
        (None, word) => word.to_owned(),
    }
}

fn vm_table(state: &State, ids: impl Iterator<Item = Uuid>) -> Html {
    let rows = ids.filter_map(|id| present::any_vm(state, id)).map(|vm| {
        let cells = [
            html! {
                (link(&format!("vm/{}", vm.id), &vm.name))
                small {
                    @for (at, disk) in vm.disks.iter().take(DISKS_SHOWN).enumerate() {
                        @if at > 0 { ", " }
                        (named("disk", &disk.disk))
                    }
                    @if vm.disks.len() > DISKS_SHOWN { " and " (vm.disks.len() - DISKS_SHOWN) " more" }
                }
                (note(&vm.state_text))
                @if vm.saved { small { "its memory is saved" } }
                @if !vm.interrupted_on.is_empty() {
                    small { "went down with host " (vm.interrupted_on) }
                } @else if !vm.hint.is_empty() {
                    small { (hint(&vm.hint)) }
                } @else {
                    (finding(vm.health.as_ref()))
                }
            },
            html! {
                @if !vm.worker.is_empty() { (named("worker", &vm.worker)) }
                @if !vm.incoming_worker.is_empty() { small { "to " (named("worker", &vm.incoming_worker)) } }
            },
            html! { @if vm.cpus > 0 { (vm.cpus) } },
            html! { @if vm.memory_bytes > 0 { (bytes_text(vm.memory_bytes)) } },
            html! { (backup_text(&vm)) },
            badge(shown_state(&vm)),
        ];
        (vm.id, cells)
    });
    table(["*VM", "Host", ">CPUs", ">Memory", ">Backup", "State"], rows, "No VMs.")
}

/// A card of sentences, or nothing if there are none.
fn remarks(id: &str, title: &str, summary: &str, sentences: &[String]) -> Html {
    if sentences.is_empty() {
        return html! {};
    }
    card(id, title, html! { (summary) }, html! { ul.actions { @for sentence in sentences { li { (sentence) } } } })
}

pub(super) fn details(state: &State, vm: &v1::Vm) -> Html {
    let replicas: BTreeMap<_, _> =
        writable_disks(vm).flat_map(|disk| replicas_of(state, disk)).map(|replica| (&replica.name, replica)).collect();
    let devices = html! {
        dl.facts {
            @if !vm.worker.is_empty() { dt { "host" } dd { (named("worker", &vm.worker)) } }
            @for disk in &vm.disks {
                dt { @if disk.cdrom { "cdrom " } @else { "disk " } (disk.device) }
                dd { (named("disk", &disk.disk)) " in " (disk.domain) ", " (bytes_text(disk.virtual_size)) }
            }
            @for device in &vm.devices { dt { (device.kind) } dd { (device.description) } }
            @if !vm.firmware.is_empty() { dt { "firmware state" } dd { (vm.firmware.join(", ")) } }
        }
    };
    let snapshots = vm.snapshots.iter().rev().map(|snapshot| {
        let cells = [
            html! {
                (snapshot.name) (note(&snapshot.description))
                @if !snapshot.complete { small { "only " (snapshot.disks.join(", ")) } }
            },
            date(snapshot.created_unix_ms),
        ];
        (snapshot.name.clone(), cells)
    });
    html! {
        @if !vm.interrupted_on.is_empty() {
            @let cause = html! { "went down with host " (vm.interrupted_on) };
            (card("interruption", "Interrupted", cause, html! { ul.actions { li { (hint(&vm.hint)) } } }))
        }
        (remarks("pending", "Pending changes", "they apply at the next start", &vm.pending))
        (card("devices", "Devices", html! { @if !vm.defined { "the definition is not stored" } }, devices))
        (remarks("unmanaged", "Outside the catalog", "snapshots and replicas leave these out", &vm.unmanaged))
        @if !replicas.is_empty() {
            (card("replicas", "Replicas", html! {}, replica_table(state, replicas.into_values())))
        }
        @if !vm.snapshots.is_empty() {
            (card("snapshots", "Snapshots", html! {}, table(["*Snapshot", ">Created"], snapshots, "")))
        }
    }
}
