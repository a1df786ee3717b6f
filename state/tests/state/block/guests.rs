//! Thin disks of running VMs in a block domain: extensions, seals, and the reserves of hosts.

use crate::block::fixture::BlockFixture;
use crate::block::fixture::RESERVE;
use crate::live::fixture::assignment_of;
use crate::live::fixture::failure;
use crate::vm::fixture::HOSTS;
use crate::world::block::EXTENT;
use crate::world::block::wanted;
use crate::world::member;
use crate::world::name;
use crate::world::worker_id;
use sdm_proto::block::ExtentRange;
use sdm_proto::block::RecordedPlacement;
use sdm_proto::guests::MapMode;
use sdm_proto::guests::SealedVolume;
use sdm_proto::ids::ClusterId;
use sdm_proto::order::Order;
use sdm_proto::order::RecordSample;
use sdm_proto::reason::Reason;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::RestoreAs;
use sdm_state::shared_storage::block;
use sdm_state::shared_storage::luns;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::cluster::restore::Reconcile;
use sdm_state::tables::cluster::workers::WorkerChange;
use sdm_state::tables::runs::BeginKind;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::DomainChange;
use sdm_state::tables::txn::gc_spec::GarbageOrder;
use sdm_state::tables::work::Report;

/// VM 0 runs on `w1`, which has extended its disk from 1 to 4 extents without a report.
fn extended() -> BlockFixture {
    let mut fixture = BlockFixture::new(64);
    fixture.fixture.start("w1", 0, &[0], BeginKind::Start);
    assert_eq!(fixture.extend("w1", 0, 3), 3);
    fixture
}

pub fn snapshot(fixture: &BlockFixture, disk: usize) -> Spec {
    let name = name(&format!("s{}", fixture.fixture.world.index));
    Spec::CreateSnapshot { disk: fixture.fixture.disks[disk], name, description: String::new() }
}

#[track_caller]
fn assert_locked(fixture: &mut BlockFixture, host: &str, kind: BeginKind) {
    fixture.fixture.refused(host, fixture.fixture.definition(0, &[0], kind), "LOCKED");
}

#[test]
fn extension_counts_once_and_only_in_order_from_its_host() {
    let mut fixture = extended();
    let report = fixture.next_report("w1");
    fixture.send("w2", report.clone());
    let mut gap = report.clone();
    gap.extensions.remove(0);
    fixture.send("w1", gap);
    let mut foreign = report.clone();
    foreign.extensions[0].run = ExtentRange::one(1);
    fixture.send("w1", foreign);
    assert_eq!(fixture.lengths(0), [1]);

    fixture.send("w1", report.clone());
    assert_eq!(fixture.lengths(0), [4]);
    fixture.extend("w1", 0, 1);
    fixture.report("w1");
    fixture.send("w1", report);
    assert_eq!(fixture.lengths(0), [5]);
    fixture.check();
}

#[test]
fn late_report_counts_neither_under_a_closed_grant_nor_in_the_next_run() {
    let mut fixture = extended();
    let late = fixture.next_report("w1");
    fixture.fixture.end("w1", 0, false);
    fixture.send("w1", late.clone());
    assert_eq!(fixture.lengths(0), [1]);
    fixture.settle();
    assert_eq!((fixture.lengths(0), fixture.free()), (vec![3], 59));
    assert!(fixture.fixture.world.state.reserves.is_empty() && fixture.assigned("w1").is_none());
    fixture.fixture.start("w1", 0, &[0], BeginKind::Start);
    fixture.send("w1", late);
    assert_eq!(fixture.lengths(0), [3]);
}

#[test]
fn disk_is_unusable_until_a_seal_succeeds() {
    let mut fixture = extended();
    fixture.fixture.end("w1", 0, false);
    let outside = Report::Sealed(SealedVolume { added: vec![ExtentRange::one(1)], bytes: Some(EXTENT) });
    for report in [failure(Reason::IoFailed), Report::Done { volumes: Vec::new(), bytes: 0 }, outside] {
        let (seal, _) = fixture.seal_of("w1").expect("a seal");
        fixture.fixture.world.report(fixture.fixture.world.session_of("w1"), seal.token, report);
        assert_locked(&mut fixture, "w2", BeginKind::Start);
        fixture.fixture.world.pass(60_000);
    }
    let txn = fixture.fixture.world.begin(snapshot(&fixture, 0));
    assert!(assignment_of(&fixture.fixture.world, txn).is_none());
    fixture.fixture.world.pass(fixture.fixture.world.state.meta.settings.unassigned_max_ms);
    assert_eq!(fixture.fixture.world.refusal_of(txn).reason, "LOCKED");

    let txn = fixture.fixture.world.begin(snapshot(&fixture, 0));
    fixture.settle();
    fixture.assert_committed(txn);
    assert_eq!(fixture.lengths(0), [3, 1]);
}

#[test]
fn live_snapshot_seals_the_frozen_volume_while_the_new_leaf_grows() {
    let mut fixture = extended();
    fixture.report("w1");
    fixture.commit(snapshot(&fixture, 0));
    assert_eq!(fixture.extend("w1", 0, 1), 1);
    let next = fixture.fixture.world.begin(snapshot(&fixture, 0));
    assert!(assignment_of(&fixture.fixture.world, next).is_none());
    assert_eq!((fixture.lengths(0), fixture.seal_of("w1").unwrap().1.is_in_use), (vec![4, 1], false));
    fixture.settle();
    fixture.assert_committed(next);
    assert_eq!(fixture.lengths(0), [3, 1, 1]);
    assert_eq!(fixture.volumes("w1", 0).iter().filter(|volume| volume.mode == MapMode::ReadOnly).count(), 2);
}

#[test]
fn size_of_a_base_that_a_commit_has_grown_is_projected_also_after_the_next_snapshot() {
    for is_superseded in [false, true] {
        let mut fixture = extended();
        let (disk, size) = (fixture.fixture.disks[0], 32 * EXTENT);
        for grows in [false, true, false] {
            fixture.commit(if grows { Spec::ResizeDisk { disk, size } } else { snapshot(&fixture, 0) });
            fixture.settle();
        }
        let volume = fixture.fixture.world.state.chain(disk).next().unwrap().id;
        fixture.commit(Spec::DeleteSnapshot { disk, volume, in_place: false });
        // A projection waits for the seals.
        let seal = |fixture: &mut BlockFixture| {
            while let Some((seal, _)) = fixture.seal_of("w1") {
                fixture.answer("w1", &seal);
            }
        };
        seal(&mut fixture);
        if is_superseded {
            fixture.commit(snapshot(&fixture, 0));
            seal(&mut fixture);
        }
        let world = &fixture.fixture.world;
        let placement = world.state.disks.get(&disk).unwrap().placement.uuid();
        let base = HOSTS.iter().flat_map(|host| world.assignments(host)).find_map(|at| match at.order {
            Order::ProjectPlacement(order) if order.placement == placement => Some(order.volumes[0].unplaced()),
            _ => None,
        });
        assert_eq!(base.map(|base| (base.volume, base.virtual_size)), Some((volume.uuid(), size)), "{is_superseded}");
    }
}

#[test]
fn metadata_is_rewritten_when_a_hung_projection_of_a_replaced_placement_has_ended() {
    for is_fenced in [false, true] {
        let mut fixture = BlockFixture::new(64);
        let disk = fixture.fixture.disks[0];
        fixture.commit(Spec::RenameDisk { disk, name: name("renamed") });
        let hung = fixture.fixture.world.state.grants.values().next().unwrap().clone();
        let hung_host = *HOSTS.iter().find(|host| worker_id(host) == hung.worker).unwrap();
        fixture.commit(snapshot(&fixture, 0));
        for host in HOSTS.repeat(3) {
            for assignment in fixture.fixture.world.assignments(host).into_iter().filter(|at| at.token != hung.id) {
                fixture.answer(host, &assignment);
            }
        }
        let state = &fixture.fixture.world.state;
        assert!(state.projections.is_empty() && state.grants.contains(&hung.id));

        if is_fenced {
            fixture.reboot(hung_host);
        } else {
            let release = fixture.fixture.world.assignments(hung_host).pop().unwrap();
            fixture.answer(hung_host, &release);
        }
        let state = &fixture.fixture.world.state;
        assert!(state.projections.contains(&state.disks.get(&disk).unwrap().placement), "{is_fenced}");
    }
}

#[test]
fn seal_frees_no_extent_that_an_attempt_was_told() {
    let mut fixture = extended();
    fixture.report("w1");
    let txn = fixture.fixture.world.begin(snapshot(&fixture, 0));
    fixture.fixture.world.end_attempt(txn, Some(failure(Reason::ProcessDied)));
    fixture.fixture.end("w1", 0, false);
    let (seal, _) = fixture.seal_of("w1").expect("a seal");
    fixture.answer("w1", &seal);
    assert_eq!(fixture.lengths(0), [4]);
}

#[test]
fn records_that_a_seal_has_cleared_are_no_evidence_of_a_restore() {
    let mut fixture = extended();
    fixture.report("w1");
    let before = fixture.fixture.world.state.clone();
    let placement = before.disks.get(&fixture.fixture.disks[0]).unwrap().placement;
    let sample = RecordSample { lacking: vec![(placement.uuid(), 2)], ..Default::default() };
    assert!(luns::evidence_of_restore(&before, &before, &sample).is_some());

    fixture.fixture.end("w1", 0, false);
    fixture.settle();
    // The next run gets the freed extent again.
    fixture.fixture.start("w1", 0, &[0], BeginKind::Start);
    fixture.extend("w1", 0, 1);
    fixture.report("w1");
    let after = &fixture.fixture.world.state;
    assert!(block::has_same_map(&before, after, placement));
    assert_eq!(luns::evidence_of_restore(&before, after, &sample), None);
    assert!(luns::evidence_of_restore(after, after, &sample).is_some());
}

#[test]
fn only_its_host_extends_a_thin_volume() {
    let mut fixture = extended();
    let txn = fixture.fixture.world.begin(Spec::ResizeDisk { disk: fixture.fixture.disks[0], size: 32 * EXTENT });
    let leaf = fixture.volumes("w1", 0)[0].allocation.id;
    fixture.fixture.world.end_attempt(txn, Some(wanted(leaf, 2 * EXTENT)));
    assert_eq!(fixture.lengths(0), [1]);
    let (_, assignment) = assignment_of(&fixture.fixture.world, txn).unwrap();
    assert!(format!("{assignment:?}").contains("Shortage"), "{assignment:?}");
}

#[test]
fn migration_target_extends_only_after_the_seal_of_the_source() {
    let mut fixture = extended();
    fixture.fixture.start("w2", 0, &[0], BeginKind::Incoming);
    assert_eq!((fixture.extend("w1", 0, 1), fixture.volumes("w2", 0)[0].mode), (1, MapMode::Incoming));
    fixture.fixture.end("w1", 0, false);
    assert_eq!(fixture.volumes("w2", 0)[0].mode, MapMode::Incoming);
    assert!(fixture.seal_of("w1").unwrap().1.is_in_use);
    assert_locked(&mut fixture, "w3", BeginKind::Incoming);
    fixture.settle();
    assert_eq!((fixture.lengths(0), fixture.extend("w2", 0, 1)), (vec![5], 1));
    assert!(fixture.assigned("w1").is_none());
}

#[test]
fn seal_for_a_migration_is_repeated_if_the_guest_has_stopped() {
    let mut fixture = extended();
    fixture.fixture.start("w2", 0, &[0], BeginKind::Incoming);
    fixture.fixture.end("w1", 0, false);
    let (seal, _) = fixture.seal_of("w1").unwrap();
    fixture.fixture.end("w2", 0, false);
    fixture.answer("w1", &seal);
    let (again, order) = fixture.seal_of("w1").expect("another seal");
    assert!(again.token != seal.token && !order.is_in_use && order.allocation.extent_count() == 4);
}

#[test]
fn another_worker_seals_for_a_fenced_host() {
    let mut fixture = extended();
    for host in HOSTS {
        fixture.fixture.world.lose(host);
    }
    fixture.fixture.confirm_down("w1");
    assert!(HOSTS.iter().all(|host| fixture.seal_of(host).is_none()));
    fixture.fixture.connect("w2", "boot");
    let (first, _) = fixture.seal_of("w2").expect("an inherited seal");
    fixture.fixture.world.lose("w2");
    fixture.fixture.connect("w3", "boot");
    assert!(fixture.seal_of("w3").is_none(), "w2 may still write");
    assert_locked(&mut fixture, "w3", BeginKind::Start);

    fixture.fixture.confirm_down("w2");
    assert_ne!(fixture.seal_of("w3").expect("an inherited seal").0.token, first.token);
    fixture.fixture.commit(Spec::Worker(WorkerChange::Remove { worker: worker_id("w1") }));
    let (seal, _) = fixture.seal_of("w3").unwrap();
    fixture.answer("w3", &seal);
    assert_eq!((fixture.lengths(0), fixture.free()), (vec![3], 59));
    fixture.fixture.start("w3", 0, &[0], BeginKind::Start);
}

/// Restores a backup of [`extended`], and releases the cluster.
fn restored() -> BlockFixture {
    let mut fixture = extended();
    let (domain, backup) = (fixture.fixture.domains[0], fixture.fixture.world.state.clone());
    let recorded = backup.placements.values().map(|row| RecordedPlacement {
        map: block::placement_map(&backup, row.id).unwrap(),
        token: row.token,
        cluster: backup.cluster_id().uuid(),
        is_published: true,
        broken: Vec::new(),
    });
    let world = &mut fixture.fixture.world;
    let (cluster_id, index) = (ClusterId::derive("restored", &[]), world.index);
    world.state = backup.clone().restored(RestoreAs { cluster_id, member: member("r"), member_id: index, index });
    let steps = [
        Reconcile::Maps { domain, placements: recorded.collect() },
        Reconcile::Mapped { domain },
        Reconcile::Adopted { domain, epoch: 2 },
        Reconcile::Release { without: vec![fixture.fixture.domains[1]] },
    ];
    for step in steps {
        assert_eq!(world.apply(Command::Reconcile(step)), Reply::Done);
    }
    fixture
}

#[test]
fn a_restored_cluster_registers_no_guest_of_a_host_that_it_has_confirmed_down() {
    let mut fixture = restored().fixture;
    fixture.connect("w2", "boot");
    fixture.confirm_down("w1");
    fixture.connect("w1", "boot");
    let refusal = fixture.refused("w1", fixture.definition(1, &[1], BeginKind::Found), "STALE_DEFINITION");
    assert!(refusal.message.to_string().contains("were taken from its host"), "{refusal}");
    fixture.start("w2", 1, &[1], BeginKind::Found);
}

#[test]
fn a_restored_cluster_seals_nothing_under_a_vm_that_has_moved_since_the_backup() {
    let mut fixture = restored();
    fixture.fixture.connect("w2", "boot");
    fixture.fixture.connect("w1", "next boot");
    assert!(HOSTS.iter().all(|host| fixture.seal_of(host).is_none()));
    fixture.fixture.start("w2", 0, &[0], BeginKind::Found);
    let growths = fixture.fixture.world.state.grants.values().filter_map(|grant| grant.growth());
    assert_eq!(growths.map(|growth| growth.host).collect::<Vec<_>>(), [worker_id("w2")]);
}

#[test]
fn rebooted_host_gets_its_reserve_only_after_the_seal() {
    let mut fixture = extended();
    fixture.reboot("w1");
    fixture.fixture.start("w1", 1, &[1], BeginKind::Start);
    assert_eq!(fixture.reserve("w1"), 0);
    fixture.settle();
    assert_eq!((fixture.lengths(0), fixture.extend("w1", 1, 1)), (vec![3], 1));
}

#[test]
fn disk_in_the_trash_gets_the_length_of_its_seal() {
    let mut fixture = extended();
    fixture.fixture.end("w1", 0, false);
    fixture.commit(Spec::ChangeSetting { key: "retention".into(), value: 3_600_000 });
    fixture.commit(Spec::DeleteDisk { disk: fixture.fixture.disks[0] });
    let state = &fixture.fixture.world.state;
    let trash = state.garbage.values().find(|row| row.trash.is_some()).unwrap();
    assert!(state.is_garbage_blocked(trash));
    let garbage = trash.id;
    fixture.settle();
    fixture.commit(Spec::Garbage(GarbageOrder::RestoreDisk { garbage, name: None }));
    assert_eq!(fixture.fixture.world.state.chain(fixture.fixture.disks[0]).last().unwrap().file_size, 3 * EXTENT);
}

#[test]
fn forgotten_domain_leaves_no_seal_and_no_reserve() {
    let mut fixture = extended();
    fixture.fixture.start("w2", 1, &[1], BeginKind::Start);
    fixture.fixture.end("w2", 1, false);
    let domain = fixture.fixture.domains[0];
    for host in ["w2", "w3"] {
        fixture.fixture.world.unreach(fixture.fixture.world.session_of(host), domain);
    }
    fixture.fixture.world.lose("w1");
    fixture.fixture.confirm_down("w1");
    fixture.fixture.world.begin(Spec::Domain(DomainChange::Maintenance { domain }));
    let txn = fixture.fixture.world.begin(Spec::Domain(DomainChange::Forget { domain }));
    fixture.fixture.world.pass(1_000);
    fixture.assert_committed(txn);
    fixture.settle();
    let state = &fixture.fixture.world.state;
    assert!(state.grants.is_empty() && state.reserves.is_empty(), "{:?}", state.grants);
}

#[test]
fn reserve_is_refilled_at_half_and_follows_its_setting() {
    let mut fixture = extended();
    fixture.report("w1");
    // It has also got the extent that the volume lacked of its minimum.
    assert_eq!(fixture.reserve("w1"), RESERVE + 1 - 3);
    for expected in [5, 4, RESERVE] {
        fixture.extend("w1", 0, 1);
        fixture.report("w1");
        assert_eq!(fixture.reserve("w1"), expected);
    }
    fixture.commit(Spec::ChangeSetting { key: "thin_reserve".into(), value: 20 });
    assert_eq!(fixture.reserve("w1"), 20);
}

#[test]
fn nearly_full_domain_moves_a_reserve_to_the_host_that_needs_it() {
    let mut fixture = BlockFixture::new(32);
    fixture.fixture.start("w1", 0, &[0], BeginKind::Start);
    fixture.extend("w1", 0, 1);
    fixture.report("w1");
    let (domain, size, description) = (fixture.fixture.domains[0], fixture.free() * EXTENT, String::new());
    let (format, preallocated) = (Format::Raw, false);
    fixture.commit(Spec::CreateDisk { name: name("large"), domain, size, format, preallocated, description });
    fixture.fixture.start("w2", 1, &[1], BeginKind::Start);
    assert_eq!((fixture.free(), fixture.reserve("w1"), fixture.reserve("w2")), (0, RESERVE, 0));

    let returned = fixture.next_report("w1");
    fixture.send("w1", returned.clone());
    assert_eq!((fixture.reserve("w1"), fixture.reserve("w2")), (2, 3));
    fixture.send("w1", returned);
    assert_eq!((fixture.reserve("w1"), fixture.reserve("w2")), (2, 3));

    // One guest can use all but the other host's share.
    while fixture.extend("w2", 1, 1) > 0 {
        fixture.report("w2");
        fixture.report("w1");
    }
    assert_eq!((fixture.free(), fixture.reserve("w1"), fixture.lengths(1)), (0, 2, vec![7]));
    fixture.fixture.end("w1", 0, false);
    fixture.settle();
    assert!(fixture.reserve("w2") > 0);
}
