//! Builds the goals of tasks as a member does, and records them for the golden scenario.

use super::leader;
use crate::vm::fixture::vm;
use crate::world::World;
use crate::world::name;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::vm::Firmware;
use sdm_proto::vm::Seed;
use sdm_state::Command;
use sdm_state::State;
use sdm_state::command::SessionRef;
use sdm_state::tables::definitions::DefinitionChange;
use sdm_state::tables::tasks::Build;
use sdm_state::tables::tasks::DiskSource;
use sdm_state::tables::tasks::Goal;
use sdm_state::tables::tasks::NewDisk;
use sdm_state::tables::tasks::Origin;
use sdm_state::tables::tasks::Repair;
use sdm_state::tables::tasks::Replacement;
use sdm_state::tables::tasks::Upload;
use sdm_state::tables::txn::Spec;
use sdm_state::tasks;
use sdm_vm_xml as xml;

pub fn spec(goal: Goal) -> Spec {
    Spec::Task(Box::new(goal))
}

fn text(vm: &str, disks: impl IntoIterator<Item = impl ToString>) -> String {
    let elements: String =
        disks.into_iter().map(|disk| format!("<disk><source sdm='{}'/></disk>", disk.to_string())).collect();
    format!("<domain><name>{vm}</name><devices>{elements}<!--secret--></devices></domain>")
}

fn build(origin: Origin, vms: &[&str], xml: String, disks: Vec<NewDisk>) -> Goal {
    let vms = vms.iter().map(|vm| (*vm).to_owned()).collect();
    Goal::Build(Build {
        origin,
        vms,
        xml: xml.into(),
        kept_macs: Vec::new(),
        seed: disks
            .iter()
            .any(|disk| disk.source == DiskSource::Seed)
            .then(|| Box::new(Seed { user_data: b"secret".to_vec(), ..Seed::default() })),
        firmware: Firmware::default(),
        disks,
        notes: vec!["a note".into()],
    })
}

pub fn define(n: u8, disks: &[DiskId]) -> Spec {
    let definition =
        xml::parse_definition(&text(&format!("vm{n}"), disks), vm(n), |id| Ok(id.parse().unwrap())).unwrap();
    let change =
        DefinitionChange::Define { definition: Box::new(definition), firmware: Firmware::default(), only_new: false };
    Spec::Definition { vm: vm(n), change }
}

pub fn disks_of(state: &State, n: u8) -> Vec<DiskId> {
    state.definitions.get(&vm(n)).expect("the VM").definition.disks().collect()
}

pub fn snapshot(state: &State, n: u8) -> Spec {
    Spec::SnapshotDisks { disks: disks_of(state, n), name: name("s"), description: String::new(), vm: Some(vm(n)) }
}

fn copy(disk: DiskId) -> DiskSource {
    DiskSource::Copy { disk, snapshot: None, format: None, preallocated: false }
}

/// Each clone gets a link of the first disk, copies of the others, and a seed.
pub fn clone(state: &State, n: u8, names: &[&str], to: DomainId) -> Goal {
    let sources = disks_of(state, n);
    let mut disks = Vec::new();
    for (number, &disk) in (1..).zip(&sources) {
        let (domain, source) = match number {
            1 => (state.domain_of_disk(disk).unwrap(), DiskSource::Link { disk, snapshot: None }),
            _ => (to, copy(disk)),
        };
        disks.push(NewDisk { reference: disk.to_string(), ..NewDisk::new(format!("-disk{number}"), domain, source) });
    }
    disks.push(NewDisk::new("-seed".to_owned(), to, DiskSource::Seed));
    let origin = Origin::Clone { source: format!("vm{n}"), stopped: Some(vm(n)) };
    build(origin, names, text(&format!("vm{n}"), sources), disks)
}

/// The disk is a copy of `image`, and then grows.
fn creation(vm: &str, image: DiskId, to: DomainId) -> Goal {
    let disk = NewDisk::new("-disk1".to_owned(), to, copy(image));
    let disks = vec![NewDisk { reference: "image".to_owned(), size_min: 4 << 30, ..disk }];
    build(Origin::Create, &[vm], text(vm, ["image"]), disks)
}

/// The first disk is uploaded and then grows, and the second one is empty.
pub fn import(vm: &str, to: DomainId, file_size: u64) -> Goal {
    let upload = DiskSource::Upload(Upload { file_size, ..Upload::default() });
    let disks = vec![
        NewDisk { size_min: 2 << 20, ..NewDisk::new(format!("{vm}-disk1"), to, upload) },
        NewDisk::new(format!("{vm}-disk2"), to, DiskSource::Empty { size: 1 << 20 }),
    ];
    let xml = text(vm, disks.iter().map(|disk| &disk.name));
    build(Origin::Import, &[vm], xml, disks)
}

/// Replaces each disk of the VM with a copy of `source`.
pub fn replacement(state: &State, n: u8, source: DiskId, to: DomainId) -> Goal {
    let mut replacement = Replacement { vm: vm(n), old_disks: Vec::new(), new_names: Vec::new() };
    let mut disks = Vec::new();
    for id in disks_of(state, n) {
        let old = &state.disks.get(&id).unwrap().name;
        replacement.old_disks.push((id, name(&format!("{old}-replaced-{:.8}", id.to_string()))));
        replacement.new_names.push(old.clone());
        disks.push(NewDisk::new(format!("{old}-restoring"), to, copy(source)));
    }
    let vm = format!("vm{n}");
    let xml = text(&vm, disks.iter().map(|disk| &disk.name));
    build(Origin::Restore { replica: name("r"), point: name("p"), replacement: Some(replacement) }, &[&vm], xml, disks)
}

pub fn move_vm(state: &State, n: u8, to: DomainId) -> Goal {
    Goal::MoveVm { vm: vm(n), disks: disks_of(state, n), to, keep_sharing: true }
}

fn snapshots(state: &State, n: u8) -> Vec<(DiskId, sdm_proto::ids::VolumeId)> {
    let of = |disk| Some((disk, state.snapshot_named(state.disks.get(&disk)?, &name("s"))?.snapshot_id()?));
    disks_of(state, n).into_iter().filter_map(of).collect()
}

pub fn delete_snapshot(state: &State, n: u8) -> Goal {
    Goal::DeleteVmSnapshot { vm: vm(n), name: name("s"), snapshots: snapshots(state, n) }
}

pub fn revert(state: &State, n: u8) -> Goal {
    let (disks, snapshots) = snapshots(state, n).into_iter().unzip();
    Goal::RevertVm { vm: vm(n), disks, snapshots, discard_newer: true }
}

/// Runs each kind of task on file domains, and leaves an import that waits for its client.
pub fn golden_scenario(world: &mut World, session: SessionRef) {
    let [from, to] = ["tasks", "tasks-target"].map(|domain| world.add_domain("w1", session, domain));
    let [first, second, source] =
        ["task-a", "task-b", "task-source"].map(|disk| world.add_disk("w1", session, disk, from));
    let commit = |world: &mut World, goal: &dyn Fn(&State) -> Goal| leader::commit(world, spec(goal(&world.state)));
    leader::commit(world, define(7, &[first, second]));
    leader::commit(world, snapshot(&world.state, 7));
    commit(world, &|state| revert(state, 7));
    commit(world, &|state| delete_snapshot(state, 7));
    commit(world, &|state| move_vm(state, 7, to));
    commit(world, &|state| replacement(state, 7, source, from));
    commit(world, &|state| clone(state, 7, &["copy"], to));
    commit(world, &|_| import("imported", from, 0));
    commit(world, &|_| creation("created", source, to));
    commit(world, &|state| tasks::drain_goal(state, from, to, None, false));
    commit(world, &|_| Goal::Repair(Repair::Disk(source)));
    let task = world.begin(spec(import("waiting", to, 0)));
    leader::advance(world, task);
    world.apply(Command::RenewTask { task });
}
