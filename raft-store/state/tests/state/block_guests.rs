//! Thin disks of running VMs in a block domain: extensions, seals, and the reserves of hosts.

use crate::block_scene::BlockScene;
use crate::block_scene::RESERVE;
use crate::live_scene::assignment_of;
use crate::live_scene::failure;
use crate::run_scene::HOSTS;
use crate::world::block::EXTENT;
use crate::world::block::wanted;
use crate::world::name;
use crate::world::worker_id;
use proptest::prelude::*;
use sdm_proto::block::ExtentRange;
use sdm_proto::guests::MapMode;
use sdm_proto::guests::SealedVolume;
use sdm_proto::order::Order;
use sdm_proto::reason::Reason;
use sdm_state::Command;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::runs::BeginKind;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::DomainChange;
use sdm_state::tables::txn::gc_spec::GarbageOrder;
use sdm_state::tables::work::Report;
use sdm_state::tables::workers::WorkerChange;

/// VM 0 runs on `w1`, which has extended its disk from 1 to 4 extents without a report.
fn extended() -> BlockScene {
    let mut scene = BlockScene::new(64);
    scene.site.start("w1", 0, &[0], BeginKind::Start);
    assert_eq!(scene.extend("w1", 0, 3), 3);
    scene
}

fn snapshot(scene: &BlockScene, disk: usize) -> Spec {
    let name = name(&format!("s{}", scene.site.world.index));
    Spec::CreateSnapshot { disk: scene.site.disks[disk], name, description: String::new() }
}

#[track_caller]
fn assert_locked(scene: &mut BlockScene, host: &str, kind: BeginKind) {
    scene.site.refused(host, scene.site.definition(0, &[0], kind), "LOCKED");
}

#[test]
fn extension_counts_once_and_only_in_order_from_its_host() {
    let mut scene = extended();
    let report = scene.next_report("w1");
    scene.send("w2", report.clone());
    let mut gap = report.clone();
    gap.extensions.remove(0);
    scene.send("w1", gap);
    let mut foreign = report.clone();
    foreign.extensions[0].run = ExtentRange::one(1);
    scene.send("w1", foreign);
    assert_eq!(scene.lengths(0), [1]);

    scene.send("w1", report.clone());
    assert_eq!(scene.lengths(0), [4]);
    scene.extend("w1", 0, 1);
    scene.report("w1");
    scene.send("w1", report);
    assert_eq!(scene.lengths(0), [5]);
    scene.check();
}

#[test]
fn late_report_counts_neither_under_a_closed_grant_nor_in_the_next_run() {
    let mut scene = extended();
    let late = scene.next_report("w1");
    scene.site.end("w1", 0, false);
    scene.send("w1", late.clone());
    assert_eq!(scene.lengths(0), [1]);
    scene.settle();
    assert_eq!((scene.lengths(0), scene.free()), (vec![3], 59));
    assert!(scene.site.world.state.reserves.is_empty() && scene.assigned("w1").is_none());
    scene.site.start("w1", 0, &[0], BeginKind::Start);
    scene.send("w1", late);
    assert_eq!(scene.lengths(0), [3]);
}

#[test]
fn disk_is_unusable_until_a_seal_succeeds() {
    let mut scene = extended();
    scene.site.end("w1", 0, false);
    let outside = Report::Sealed(SealedVolume { added: vec![ExtentRange::one(1)], bytes: Some(EXTENT) });
    for report in [failure(Reason::IoFailed), Report::Done { volumes: Vec::new(), bytes: 0 }, outside] {
        let (seal, _) = scene.seal_of("w1").expect("a seal");
        scene.site.world.report(scene.site.world.session_of("w1"), seal.token, report);
        assert_locked(&mut scene, "w2", BeginKind::Start);
        scene.site.world.pass(60_000);
    }
    let txn = scene.site.world.begin(snapshot(&scene, 0));
    assert!(assignment_of(&scene.site.world, txn).is_none());
    scene.site.world.pass(scene.site.world.state.meta.settings.unassigned_max_ms);
    assert_eq!(scene.site.world.refusal_of(txn).reason, "LOCKED");

    let txn = scene.site.world.begin(snapshot(&scene, 0));
    scene.settle();
    scene.assert_committed(txn);
    assert_eq!(scene.lengths(0), [3, 1]);
}

#[test]
fn live_snapshot_seals_the_frozen_volume_while_the_new_leaf_grows() {
    let mut scene = extended();
    scene.report("w1");
    scene.commit(snapshot(&scene, 0));
    assert_eq!(scene.extend("w1", 0, 1), 1);
    let next = scene.site.world.begin(snapshot(&scene, 0));
    assert!(assignment_of(&scene.site.world, next).is_none());
    assert_eq!((scene.lengths(0), scene.seal_of("w1").unwrap().1.is_in_use), (vec![4, 1], false));
    scene.settle();
    scene.assert_committed(next);
    assert_eq!(scene.lengths(0), [3, 1, 1]);
    assert_eq!(scene.volumes("w1", 0).iter().filter(|volume| volume.mode == MapMode::ReadOnly).count(), 2);
}

#[test]
fn size_of_a_base_that_a_commit_has_grown_is_projected_also_after_the_next_snapshot() {
    for is_superseded in [false, true] {
        let mut scene = extended();
        let (disk, size) = (scene.site.disks[0], 32 * EXTENT);
        for grows in [false, true, false] {
            scene.commit(if grows { Spec::ResizeDisk { disk, size } } else { snapshot(&scene, 0) });
            scene.settle();
        }
        let volume = scene.site.world.state.chain(disk).next().unwrap().id;
        scene.commit(Spec::DeleteSnapshot { disk, volume, in_place: false });
        // A projection waits for the seals.
        let seal = |scene: &mut BlockScene| {
            while let Some((seal, _)) = scene.seal_of("w1") {
                scene.answer("w1", &seal);
            }
        };
        seal(&mut scene);
        if is_superseded {
            scene.commit(snapshot(&scene, 0));
            seal(&mut scene);
        }
        let world = &scene.site.world;
        let placement = world.state.disks.get(&disk).unwrap().placement.uuid();
        let base = HOSTS.iter().flat_map(|host| world.assignments(host)).find_map(|at| match at.order {
            Order::ProjectPlacement(order) if order.placement == placement => Some(order.volumes[0].unplaced()),
            _ => None,
        });
        assert_eq!(base.map(|base| (base.volume, base.virtual_size)), Some((volume.uuid(), size)), "{is_superseded}");
    }
}

#[test]
fn seal_frees_no_extent_that_an_attempt_was_told() {
    let mut scene = extended();
    scene.report("w1");
    let txn = scene.site.world.begin(snapshot(&scene, 0));
    scene.site.world.end_attempt(txn, Some(failure(Reason::ProcessDied)));
    scene.site.end("w1", 0, false);
    let (seal, _) = scene.seal_of("w1").expect("a seal");
    scene.answer("w1", &seal);
    assert_eq!(scene.lengths(0), [4]);
}

#[test]
fn only_its_host_extends_a_thin_volume() {
    let mut scene = extended();
    let txn = scene.site.world.begin(Spec::ResizeDisk { disk: scene.site.disks[0], size: 32 * EXTENT });
    let leaf = scene.volumes("w1", 0)[0].allocation.id;
    scene.site.world.end_attempt(txn, Some(wanted(leaf, 2 * EXTENT)));
    assert_eq!(scene.lengths(0), [1]);
    let (_, assignment) = assignment_of(&scene.site.world, txn).unwrap();
    assert!(format!("{assignment:?}").contains("Shortage"), "{assignment:?}");
}

#[test]
fn migration_target_extends_only_after_the_seal_of_the_source() {
    let mut scene = extended();
    scene.site.start("w2", 0, &[0], BeginKind::Incoming);
    assert_eq!((scene.extend("w1", 0, 1), scene.volumes("w2", 0)[0].mode), (1, MapMode::Incoming));
    scene.site.end("w1", 0, false);
    assert_eq!(scene.volumes("w2", 0)[0].mode, MapMode::Incoming);
    assert!(scene.seal_of("w1").unwrap().1.is_in_use);
    assert_locked(&mut scene, "w3", BeginKind::Incoming);
    scene.settle();
    assert_eq!((scene.lengths(0), scene.extend("w2", 0, 1)), (vec![5], 1));
    assert!(scene.assigned("w1").is_none());
}

#[test]
fn seal_for_a_migration_is_repeated_if_the_guest_has_stopped() {
    let mut scene = extended();
    scene.site.start("w2", 0, &[0], BeginKind::Incoming);
    scene.site.end("w1", 0, false);
    let (seal, _) = scene.seal_of("w1").unwrap();
    scene.site.end("w2", 0, false);
    scene.answer("w1", &seal);
    let (again, order) = scene.seal_of("w1").expect("another seal");
    assert!(again.token != seal.token && !order.is_in_use && order.allocation.extent_count() == 4);
}

#[test]
fn another_worker_seals_for_a_fenced_host() {
    let mut scene = extended();
    for host in HOSTS {
        scene.site.world.lose(host);
    }
    scene.site.confirm_down("w1");
    assert!(HOSTS.iter().all(|host| scene.seal_of(host).is_none()));
    scene.site.connect("w2", "boot");
    let (first, _) = scene.seal_of("w2").expect("an inherited seal");
    scene.site.world.lose("w2");
    scene.site.connect("w3", "boot");
    assert!(scene.seal_of("w3").is_none(), "w2 may still write");
    assert_locked(&mut scene, "w3", BeginKind::Start);

    scene.site.confirm_down("w2");
    assert_ne!(scene.seal_of("w3").expect("an inherited seal").0.token, first.token);
    scene.site.commit(Spec::Worker(WorkerChange::Remove { worker: worker_id("w1") }));
    let (seal, _) = scene.seal_of("w3").unwrap();
    scene.answer("w3", &seal);
    assert_eq!((scene.lengths(0), scene.free()), (vec![3], 59));
    scene.site.start("w3", 0, &[0], BeginKind::Start);
}

#[test]
fn rebooted_host_gets_its_reserve_only_after_the_seal() {
    let mut scene = extended();
    scene.reboot("w1");
    scene.site.start("w1", 1, &[1], BeginKind::Start);
    assert_eq!(scene.reserve("w1"), 0);
    scene.settle();
    assert_eq!((scene.lengths(0), scene.extend("w1", 1, 1)), (vec![3], 1));
}

#[test]
fn disk_in_the_trash_gets_the_length_of_its_seal() {
    let mut scene = extended();
    scene.site.end("w1", 0, false);
    scene.commit(Spec::ChangeSetting { key: "retention".into(), value: 3_600_000 });
    scene.commit(Spec::DeleteDisk { disk: scene.site.disks[0] });
    let state = &scene.site.world.state;
    let trash = state.garbage.values().find(|row| row.trash.is_some()).unwrap();
    assert!(state.is_garbage_blocked(trash));
    let garbage = trash.id;
    scene.settle();
    scene.commit(Spec::Garbage(GarbageOrder::RestoreDisk { garbage, name: None }));
    assert_eq!(scene.site.world.state.chain(scene.site.disks[0]).last().unwrap().file_size, 3 * EXTENT);
}

#[test]
fn forgotten_domain_leaves_no_seal_and_no_reserve() {
    let mut scene = extended();
    scene.site.start("w2", 1, &[1], BeginKind::Start);
    scene.site.end("w2", 1, false);
    let domain = scene.site.domains[0];
    for host in ["w2", "w3"] {
        scene.site.world.unreach(scene.site.world.session_of(host), domain);
    }
    scene.site.world.lose("w1");
    scene.site.confirm_down("w1");
    scene.site.world.begin(Spec::Domain(DomainChange::Maintenance { domain }));
    let txn = scene.site.world.begin(Spec::Domain(DomainChange::Forget { domain }));
    scene.site.world.pass(1_000);
    scene.assert_committed(txn);
    scene.settle();
    let state = &scene.site.world.state;
    assert!(state.grants.is_empty() && state.reserves.is_empty(), "{:?}", state.grants);
}

#[test]
fn reserve_is_refilled_at_half_and_follows_its_setting() {
    let mut scene = extended();
    scene.report("w1");
    // It has also got the extent that the volume lacked of its minimum.
    assert_eq!(scene.reserve("w1"), RESERVE + 1 - 3);
    for expected in [5, 4, RESERVE] {
        scene.extend("w1", 0, 1);
        scene.report("w1");
        assert_eq!(scene.reserve("w1"), expected);
    }
    scene.commit(Spec::ChangeSetting { key: "thin_reserve".into(), value: 20 });
    assert_eq!(scene.reserve("w1"), 20);
}

#[test]
fn nearly_full_domain_moves_a_reserve_to_the_host_that_needs_it() {
    let mut scene = BlockScene::new(32);
    scene.site.start("w1", 0, &[0], BeginKind::Start);
    scene.extend("w1", 0, 1);
    scene.report("w1");
    let (domain, size, description) = (scene.site.domains[0], scene.free() * EXTENT, String::new());
    let (format, preallocated) = (Format::Raw, false);
    scene.commit(Spec::CreateDisk { name: name("large"), domain, size, format, preallocated, description });
    scene.site.start("w2", 1, &[1], BeginKind::Start);
    assert_eq!((scene.free(), scene.reserve("w1"), scene.reserve("w2")), (0, RESERVE, 0));

    let returned = scene.next_report("w1");
    scene.send("w1", returned.clone());
    assert_eq!((scene.reserve("w1"), scene.reserve("w2")), (2, 3));
    scene.send("w1", returned);
    assert_eq!((scene.reserve("w1"), scene.reserve("w2")), (2, 3));

    // One guest can use all but the other host's share.
    while scene.extend("w2", 1, 1) > 0 {
        scene.report("w2");
        scene.report("w1");
    }
    assert_eq!((scene.free(), scene.reserve("w1"), scene.lengths(1)), (0, 2, vec![7]));
    scene.site.end("w1", 0, false);
    scene.settle();
    assert!(scene.reserve("w2") > 0);
}

/// Each disk has its own VM.
pub fn take(scene: &mut BlockScene, (action, host, disk, which): (u8, usize, usize, usize)) {
    let (vm, id) = (u8::try_from(disk).unwrap(), scene.site.disks[disk]);
    let sides = scene.site.hosts(vm);
    let (other, host) = (HOSTS[host], sides.get(which % 2).or(sides.first()).map_or(HOSTS[host], String::as_str));
    if let Some(lost) = [host, other].into_iter().find(|host| !scene.site.world.worker(host).is_live()) {
        let boot_id = scene.site.world.worker(lost).identity.boot_id.clone();
        match which % 3 {
            0 => return scene.site.connect(lost, &boot_id),
            1 => scene.site.confirm_down(lost),
            _ => {}
        }
        return scene.reboot(lost);
    }
    let state = &scene.site.world.state;
    match action {
        0..5 => {
            let kind = if sides.is_empty() { BeginKind::Start } else { BeginKind::Incoming };
            scene.site.begin(other, scene.site.definition(vm, &[disk], kind));
        }
        5..7 if !sides.is_empty() => scene.site.end(host, vm, false),
        7..13 => _ = scene.extend(host, disk, 2),
        13..15 => scene.report(host),
        15 => scene.site.world.lose(host),
        16 | 17 => _ = scene.site.world.begin(snapshot(scene, disk)),
        18 | 19 => {
            let volumes: Vec<_> = state.chain(id).map(|row| row.id).collect();
            let volume = volumes[which % volumes.len()];
            scene.site.world.begin(Spec::DeleteSnapshot { disk: id, volume, in_place: action == 18 });
        }
        20 => _ = scene.site.world.begin(Spec::MoveDisk { disk: id, to: scene.site.domains[which % 2] }),
        21 => {
            let garbage = state.garbage.values().map(|row| row.id).collect();
            scene.site.world.apply(Command::Collect { garbage });
        }
        22 => scene.site.world.pass(2_000),
        _ => {
            let assignments = scene.site.world.assignments(host);
            if let Some(at) = which.checked_rem(assignments.len()) {
                scene.answer(host, &assignments[at]);
            }
        }
    }
}

proptest! {
    #![proptest_config(crate::histories::config(crate::histories::count(6, 200)))]

    #[test]
    fn no_extension_is_lost_and_no_disk_stays_locked(
        steps in prop::collection::vec((0u8..36, 0usize..3, 0usize..2, 0usize..60), 80..160),
    ) {
        let mut scene = BlockScene::new(96);
        for step in steps {
            take(&mut scene, step);
            scene.check();
        }
        scene.heal();
    }
}
