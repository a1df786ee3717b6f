//! The rules of tasks: what they own, what they take back, and what they leave to others.

use super::goals;
use super::goals::spec;
use super::leader;
use super::leader::task;
use crate::block::fixture::BlockFixture;
use crate::vm::fixture::Fixture;
use crate::vm::fixture::HOSTS;
use crate::vm::fixture::vm;
use crate::world::World;
use crate::world::name;
use sdm_proto::ids::TxnId;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::measurement::leaves_to_measure;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::runs::BeginKind;
use sdm_state::tables::tasks::Awaited;
use sdm_state::tables::tasks::Goal;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::DomainChange;
use sdm_state::tasks;

/// VM 1 has the first two disks.
fn with_vm() -> Fixture {
    let mut fixture = Fixture::new();
    fixture.commit(goals::define(1, &fixture.disks[..2]));
    fixture
}

fn disk_names(world: &World) -> String {
    let mut names: Vec<&str> = world.state.disks.values().map(|disk| disk.name.as_str()).collect();
    names.sort_unstable();
    names.join(" ")
}

fn abort(world: &mut World, txn: TxnId) -> String {
    world.apply(Command::Abort { txn, reason: "enough".into() });
    leader::run_steps(world, txn, u64::MAX);
    assert!(world.state.locks.is_empty(), "{:?}", world.state.locks);
    world.refusal_of(txn).message.to_string()
}

#[test]
fn an_action_that_two_leaders_propose_begins_one_step() {
    let Fixture { mut world, domains, .. } = with_vm();
    let id = world.begin(spec(goals::clone(&world.state, 1, &["a"], domains[1])));
    let first = leader::proposal(&world, id).unwrap();
    leader::run_steps(&mut world, id, 1);
    let transactions = world.state.txns.len();
    assert_eq!(world.apply(first), Reply::Done);
    assert_eq!(world.state.txns.len(), transactions);
    leader::run_steps(&mut world, id, u64::MAX);
    assert_eq!(disk_names(&world), "a-disk1 a-disk2 a-seed disk0 disk1 disk2");
    assert!(!format!("{:?}", world.state.txns.get(&id)).contains("secret"));
}

#[test]
fn a_step_waits_for_workers_that_restart_after_the_leader_has_derived_it() {
    let Fixture { mut world, domains, .. } = with_vm();
    let id = world.begin(spec(goals::clone(&world.state, 1, &["a"], domains[1])));
    leader::run_steps(&mut world, id, 1);
    let derived = leader::proposal(&world, id).unwrap();
    let sessions = HOSTS.map(|host| world.open_worker(host, "restarted"));
    world.apply(derived);
    assert_eq!(task(&world, id).wait.as_ref().map(|wait| wait.awaited), Some(Awaited::Worker));
    for session in sessions {
        for domain in &domains {
            world.reach(session, *domain, 1 << 39);
        }
    }
    leader::run_steps(&mut world, id, u64::MAX);
    assert_eq!(world.phase(id).as_str(), "committed");
}

#[test]
fn an_upload_during_a_restart_of_the_workers_can_be_repeated() {
    let Fixture { mut world, domains, .. } = with_vm();
    let id = world.begin(spec(goals::import("new", domains[0], 0)));
    leader::advance(&mut world, id);
    let upload = leader::upload(&world, id).unwrap();
    let sessions = HOSTS.map(|host| world.open_worker(host, "restarted"));
    assert_eq!(world.refused(upload.clone()).reason, "WORKER_RESTARTING");
    assert_eq!(world.phase(id).as_str(), "running");
    for session in sessions {
        for domain in &domains {
            world.reach(session, *domain, 1 << 39);
        }
    }
    world.apply(upload);
    assert!(task(&world, id).step.is_some());
}

#[test]
fn an_aborted_clone_keeps_only_complete_vms() {
    for (steps, has_open_step) in (0..7).flat_map(|steps| [(steps, false), (steps, true)]) {
        let Fixture { mut world, domains, .. } = with_vm();
        let id = world.begin(spec(goals::clone(&world.state, 1, &["a", "b"], domains[1])));
        leader::run_steps(&mut world, id, steps);
        if has_open_step {
            leader::advance(&mut world, id);
        }
        let is_first_defined = task(&world, id).defined == 1;
        let message = abort(&mut world, id);
        let (disks, said) =
            if is_first_defined { ("a-disk1 a-disk2 a-seed ", "stay: a") } else { ("", "no new disk or VM") };
        assert_eq!(disk_names(&world), format!("{disks}disk0 disk1 disk2"), "after {steps} steps");
        assert!(message.contains(said), "{message}");
    }
}

#[test]
fn nobody_else_uses_a_new_disk_before_its_vm_is_defined() {
    let Fixture { mut world, domains, .. } = with_vm();
    let id = world.begin(spec(goals::clone(&world.state, 1, &["a", "b"], domains[1])));
    leader::run_steps(&mut world, id, 2);
    let disk = task(&world, id).disks[1];
    let resize = world.begin(Spec::ResizeDisk { disk, size: 4 << 20 });
    assert_eq!(world.phase(resize).as_str(), "waiting");
    leader::run_steps(&mut world, id, 4);
    assert_ne!(world.phase(resize).as_str(), "waiting");
}

#[test]
fn a_replacement_changes_all_names_and_the_definition_in_one_entry() {
    let mut fixture = with_vm();
    let id =
        fixture.world.begin(spec(goals::replacement(&fixture.world.state, 1, fixture.disks[2], fixture.domains[1])));
    leader::run_steps(&mut fixture.world, id, 2);
    fixture.refused("w1", fixture.definition(1, &[0, 1], BeginKind::Start), "LOCKED");
    let world = &mut fixture.world;
    assert_eq!(disk_names(world), "disk0 disk0-restoring disk1 disk1-restoring disk2");
    let new = task(world, id).disks.clone();
    world.apply(leader::proposal(world, id).unwrap());
    assert_eq!((world.phase(id).as_str(), goals::disks_of(&world.state, 1)), ("committed", new.clone()));
    let name_of = |disk| world.state.disks.get(disk).unwrap().name.to_string();
    assert_eq!(new.iter().map(name_of).collect::<Vec<_>>(), ["disk0", "disk1"]);
    assert!(fixture.disks[..2].iter().all(|old| name_of(old).contains("-replaced-")));
}

#[test]
fn a_replacement_warns_of_saved_memory_and_ends_it() {
    let mut fixture = with_vm();
    fixture.start("w1", 1, &[0, 1], BeginKind::Start);
    fixture.end("w1", 1, true);
    let goal = goals::replacement(&fixture.world.state, 1, fixture.disks[2], fixture.domains[1]);
    let preview = tasks::preview(&fixture.world.state, &goal, &Default::default()).unwrap();
    assert!(preview.plan.warnings.concat().contains("the saved memory is discarded"), "{:?}", preview.plan.warnings);
    leader::commit(&mut fixture.world, spec(goal));
    fixture.refused("w1", fixture.definition(1, &[0, 1], BeginKind::Restore), "SAVED_STATE_STALE");
}

#[test]
fn an_import_whose_client_does_not_return_is_taken_back() {
    let Fixture { mut world, domains, .. } = with_vm();
    let mut goal = goals::import("new", domains[0], 0);
    if let Goal::Build(build) = &mut goal {
        build.disks.reverse();
    }
    let task = world.begin(spec(goal));
    leader::run_steps(&mut world, task, 1);
    leader::advance(&mut world, task);
    let timeout_ms = world.state.meta.settings.peer_absence_max_ms;
    for _ in 0..3 {
        world.pass(timeout_ms - 1);
        world.apply(Command::RenewTask { task });
    }
    assert_eq!(disk_names(&world), "disk0 disk1 disk2 new-disk2");
    let late = leader::upload(&world, task).unwrap();
    world.pass(timeout_ms);
    assert_eq!(
        (world.refusal_of(task).reason.as_str(), disk_names(&world).as_str()),
        ("SOURCE_GONE", "disk0 disk1 disk2")
    );
    assert_eq!(world.refused(late).reason, "SOURCE_GONE");
}

#[test]
fn an_aborted_move_names_the_disks_that_have_moved() {
    let Fixture { mut world, domains, .. } = with_vm();
    let id = world.begin(spec(goals::move_vm(&world.state, 1, domains[1])));
    leader::run_steps(&mut world, id, 1);
    assert!(abort(&mut world, id).ends_with("in the target: disk0; not moved: disk1"));
}

#[test]
fn a_revert_that_would_be_refused_does_not_power_the_vm_off() {
    let mut fixture = with_vm();
    fixture.commit(goals::snapshot(&fixture.world.state, 1));
    fixture.start("w1", 1, &[0, 1, 2], BeginKind::Start);
    fixture.fails(spec(goals::revert(&fixture.world.state, 1)), "STALE_DEFINITION");
    fixture.end("w1", 1, false);
    fixture.start("w1", 1, &[0, 1], BeginKind::Start);
    let id = fixture.world.begin(spec(goals::revert(&fixture.world.state, 1)));
    leader::advance(&mut fixture.world, id);
    leader::work(&mut fixture.world);
    fixture.end("w1", 1, false);
    fixture.refused("w2", fixture.definition(1, &[0, 1], BeginKind::Start), "LOCKED");
    leader::run_steps(&mut fixture.world, id, u64::MAX);
    assert_eq!(fixture.world.phase(id).as_str(), "committed");
    assert!(!fixture.world.state.runs.contains(&vm(1)));
}

#[test]
fn a_domain_that_is_being_emptied_gets_no_new_disks() {
    let mut fixture = with_vm();
    let [from, to] = fixture.domains;
    let id = fixture.world.begin(spec(tasks::drain_goal(&fixture.world.state, from, to, None, false)));
    leader::run_steps(&mut fixture.world, id, 1);
    let [moved, _, waiting] = fixture.disks;
    let description = String::new;
    let create = Spec::CreateDisk {
        name: name("new"),
        domain: from,
        size: 1 << 20,
        format: Format::Raw,
        preallocated: false,
        description: description(),
    };
    let link = Spec::CloneLinked { disk: waiting, snapshot: None, name: name("new"), description: description() };
    for request in [create.clone(), link, Spec::MoveDisk { disk: moved, to: from }, spec(goals::import("new", from, 0))]
    {
        fixture.fails(request, "DOMAIN_DRAINING");
    }
    leader::run_steps(&mut fixture.world, id, u64::MAX);
    assert_eq!((fixture.world.phase(id).as_str(), fixture.world.state.disks_in(from)), ("committed", 0));
    fixture.commit(create);
}

#[test]
fn no_task_takes_the_extents_that_running_guests_need() {
    let mut block = BlockFixture::new(64);
    let domain = block.fixture.domains[0];
    block.fixture.start("w1", 1, &[0], BeginKind::Start);
    let file_size = (block.free() - 1) << 20;
    let world = &mut block.fixture.world;
    let refusal =
        tasks::preview(&world.state, &goals::import("new", domain, file_size), &Default::default()).unwrap_err();
    assert!(refusal.to_string().contains("running guests"), "{refusal}");

    // The client's estimate was too low, so only the step shows the lack.
    let id = world.begin(spec(goals::import("new", domain, 0)));
    leader::advance(world, id);
    let Some(Command::BeginUpload { task, mut begin }) = leader::upload(world, id) else { panic!("no upload") };
    let large = Spec::ImportDisk {
        name: name("new-disk1"),
        domain,
        format: Format::Qcow2,
        file_size,
        allocated_bytes: file_size,
    };
    begin.spec = large.clone();
    world.apply(Command::BeginUpload { task, begin });
    assert!(world.refusal_of(id).to_string().contains("running guests"), "{}", world.refusal_of(id));
    let alone = world.begin(large);
    assert_eq!(world.phase(alone).as_str(), "running");
}

#[test]
fn a_replacement_whose_last_step_would_be_refused_does_not_begin() {
    let mut fixture = with_vm();
    let [old, to] = fixture.domains;
    let source = fixture.disks[2];
    fixture.commit(Spec::MoveDisk { disk: source, to });
    fixture.commit(Spec::Domain(DomainChange::Maintenance { domain: old }));
    fixture.fails(spec(goals::replacement(&fixture.world.state, 1, source, to)), "DOMAIN_IN_MAINTENANCE");
}

#[test]
fn the_disks_of_a_running_vm_are_measured_between_the_steps_of_its_move() {
    let mut fixture = with_vm();
    fixture.start("w1", 1, &[0, 1], BeginKind::Start);
    let world = &mut fixture.world;
    let id = world.begin(spec(goals::move_vm(&world.state, 1, fixture.domains[1])));
    assert_eq!(leaves_to_measure(&world.state).len(), 2);
    leader::advance(world, id);
    assert_eq!(leaves_to_measure(&world.state).len(), 1);
}

#[test]
fn no_vm_starts_on_a_disk_whose_current_content_a_task_still_has_to_copy() {
    let mut fixture = with_vm();
    let id =
        fixture.world.begin(spec(goals::replacement(&fixture.world.state, 1, fixture.disks[2], fixture.domains[1])));
    leader::run_steps(&mut fixture.world, id, 1);
    fixture.refused("w1", fixture.definition(2, &[2], BeginKind::Start), "LOCKED");
}
