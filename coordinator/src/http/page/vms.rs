//! Renders the list of VMs, and the devices and snapshots of one.

use super::parts::Window;
use super::parts::badge;
use super::parts::card;
use super::parts::count;
use super::parts::date;
use super::parts::hint;
use super::parts::link;
use super::parts::named;
use super::parts::note;
use super::parts::table;
use super::report::Context;
use crate::present;
use maud::Markup;
use maud::html;
use sdm_proto::human::bytes_text;
use sdm_proto::human::clock_text;
use sdm_proto::ids::WorkerId;
use sdm_proto::runtime::unix_ms;
use sdm_proto::wire::v1;
use sdm_state::State;
use sdm_state::replicas::replicas_of;
use sdm_state::runs;
use sdm_state::tables::cluster::workers::Worker;
use sdm_state::tables::runs::RunSide;
use std::collections::BTreeSet;
use uuid::Uuid;

/// The groups of the list, in their order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Group {
    NeedsAttention,
    Running,
    Stopped,
}

/// VMs that need attention come first, and stopped ones last. The overview omits an empty list.
pub(super) fn list(context: &Context, window: Window) -> Markup {
    let state = context.state;
    let is_fine = |side: &RunSide| side.halt.is_none() && state.workers.get(&side.worker).is_some_and(Worker::is_live);
    let running = state.runs.values().map(|run| {
        let group = if run.sides.iter().all(is_fine) { Group::Running } else { Group::NeedsAttention };
        (group, &run.name, run.id)
    });
    let stopped = state
        .definitions
        .iter()
        .filter(|(id, _)| !state.runs.contains(id))
        .map(|(id, row)| (Group::Stopped, &row.definition.name, *id));
    let vms: BTreeSet<_> = running.chain(stopped).collect();
    let body = html! { (vm_table(state, window.of(&vms).map(|(_, _, id)| *id))) (window.footer("vms", vms.len())) };
    let summary = html! { (count(vms.len())) " in total, " (count(vms.len() - state.runs.len())) " stopped" };
    html! { @if !window.is_overview() || !vms.is_empty() { (card("vms", "Virtual machines", summary, body)) } }
}

pub(super) fn of_host(state: &State, worker: WorkerId) -> Markup {
    card("vms", "Virtual machines", html! {}, vm_table(state, runs::runs_at(state, worker).map(|(run, _)| run.id)))
}

fn vm_table(state: &State, ids: impl Iterator<Item = Uuid>) -> Markup {
    let rows = ids.filter_map(|id| present::any_vm(state, id)).map(|vm| {
        // A VM's backup is as old as that of its least recently saved disk.
        let saved = |disk| replicas_of(state, disk).filter_map(|replica| Some(replica.points.last()?.unix_ms)).max();
        let backup = vm
            .disks
            .iter()
            .filter(|disk| !disk.read_only)
            .map(|disk| saved(disk.disk_id.parse().ok()?))
            .min()
            .flatten();
        let cells = [
            html! {
                (link(&format!("vm/{}", vm.id), &vm.name))
                small { @for disk in &vm.disks { (named("disk", &disk.disk)) " " } }
                (note(&vm.state_text))
                @if !vm.hint.is_empty() { small { (hint(&vm.hint)) } }
            },
            html! {
                @if !vm.worker.is_empty() { (named("worker", &vm.worker)) }
                @if !vm.incoming_worker.is_empty() { small { "to " (named("worker", &vm.incoming_worker)) } }
            },
            html! { (backup.map_or("none".to_owned(), |at_ms| clock_text(at_ms, unix_ms()))) },
            badge(&vm.state),
        ];
        (vm.id, cells)
    });
    table(["*VM", "Host", ">Backup", "State"], rows, "No VMs.")
}

pub(super) fn details(vm: &v1::Vm) -> Markup {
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
        (card("devices", "Devices", html! { @if !vm.defined { "the definition is not stored" } }, devices))
        (card("snapshots", "Snapshots", html! {}, table(["*Snapshot", ">Created"], snapshots, "No snapshots.")))
    }
}
