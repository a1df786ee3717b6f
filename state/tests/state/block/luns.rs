//! Draining, missing, restored and accepted LUNs.

use crate::block::fixture::BlockFixture;
use crate::block::fixture::RESERVE;
use crate::block::fixture::add_thin_disk;
use crate::block::guests::snapshot;
use crate::vm::fixture::HOSTS;
use crate::world::block::lun;
use crate::world::name;
use sdm_proto::block::LunExtents;
use sdm_proto::ids::DomainId;
use sdm_proto::order::Order;
use sdm_proto::order::RecordSample;
use sdm_proto::token::Token;
use sdm_state::Command;
use sdm_state::shared_storage::block;
use sdm_state::shared_storage::luns;
use sdm_state::tables::cluster::restore::Reconcile;
use sdm_state::tables::runs::BeginKind;
use sdm_state::tables::shared_storage::extents::AcceptanceStage;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::DomainChange;
use sdm_state::tables::txn::gc_spec::GarbageOrder;

fn add_lun(fixture: &mut BlockFixture, name: &str) -> LunExtents {
    let domain = fixture.fixture.domains[0];
    fixture.commit(Spec::Domain(DomainChange::Extend { domain, devices: vec![lun(name, 64)] }));
    fixture.fixture.world.last_lun(domain)
}

/// The fixture's disks fill the first LUN.
fn with_second_lun() -> (BlockFixture, DomainId, LunExtents) {
    let mut fixture = BlockFixture::new(3);
    let lun = add_lun(&mut fixture, "second");
    let domain = fixture.fixture.domains[0];
    (fixture, domain, lun)
}

#[test]
fn lun_leaves_only_after_a_host_has_returned_its_reserve() {
    let (mut fixture, domain, lun) = with_second_lun();
    fixture.fixture.start("w1", 0, &[0], BeginKind::Start);
    add_lun(&mut fixture, "third");
    fixture.commit(Spec::Domain(DomainChange::Drain { domain, lun: lun.clone(), is_on: true }));
    assert_eq!(fixture.free(), 64);
    let reduce = Spec::Domain(DomainChange::Reduce { domain, lun: lun.clone(), is_lost: false });
    fixture.fixture.fails(reduce.clone(), "DOMAIN_IN_USE");
    fixture.report("w1");
    fixture.commit(reduce);
    assert!(fixture.reserve("w1") >= RESERVE);
    assert_eq!(fixture.free() + u64::from(fixture.reserve("w1")), 64);
}

#[test]
fn one_hosts_missing_lun_takes_nothing_from_the_others() {
    let (mut fixture, domain, lun) = with_second_lun();
    let reaching = |fixture: &BlockFixture| fixture.fixture.world.state.workers_reaching(domain).count();
    fixture.fixture.world.miss_lun("w1", domain, &lun);
    assert_eq!((reaching(&fixture), fixture.free()), (HOSTS.len() - 1, 64));
    for host in HOSTS {
        fixture.fixture.world.miss_lun(host, domain, &lun);
    }
    assert_eq!((reaching(&fixture), fixture.free()), (HOSTS.len(), 0));
    fixture.fixture.world.reach(fixture.fixture.world.session_of("w2"), domain, 0);
    assert_eq!((reaching(&fixture), fixture.free()), (1, 64));
}

#[test]
fn release_waits_for_a_missing_lun_only_if_its_grant_has_extents_there() {
    for is_on_missing_lun in [false, true] {
        let (mut fixture, domain, lun) = with_second_lun();
        let world = &mut fixture.fixture.world;
        let disk = if is_on_missing_lun { add_thin_disk(world, "new", domain) } else { fixture.fixture.disks[0] };
        let txn = world.begin(Spec::ExportDisk { disk });
        world.apply(Command::Abort { txn, reason: String::new() });
        for host in HOSTS {
            world.miss_lun(host, domain, &lun);
        }
        let mut orders = HOSTS.iter().flat_map(|host| world.assignments(host)).map(|assignment| assignment.order);
        let release = orders.find(|order| matches!(order, Order::ReleaseExtents(_))).expect("a release");
        assert_eq!(release.domain().luns.as_ref().unwrap().missing.is_empty(), is_on_missing_lun);
    }
}

#[test]
fn outdated_domain_allocates_collects_and_repairs_nothing() {
    let (mut fixture, domain, _) = with_second_lun();
    fixture.commit(snapshot(&fixture, 0));
    fixture.settle();
    fixture.fixture.world.apply(Command::ReportOutdated {
        domain,
        acceptance: None,
        evidence: String::new().into(),
        suspicion: Default::default(),
    });
    fixture.fixture.fails(snapshot(&fixture, 1), "LUN_RESTORED");
    fixture.fixture.refused("w1", fixture.fixture.definition(0, &[0], BeginKind::Start), "LUN_RESTORED");
    let world = &mut fixture.fixture.world;
    world.begin(Spec::DeleteDisk { disk: fixture.fixture.disks[2] });
    world.pass(3_600_000);
    world.begin(Spec::RenameDisk { disk: fixture.fixture.disks[1], name: name("renamed") });
    assert!(!world.state.projections.is_empty());
    world.apply(Command::Collect { garbage: world.state.garbage_in(domain).map(|row| row.id).collect() });
    assert_eq!(world.state.garbage_in(domain).count(), 2);
    assert!(HOSTS.iter().all(|host| world.assignments(host).is_empty()));
}

#[test]
fn concurrent_work_and_one_lost_record_are_no_evidence_of_a_restore() {
    let (mut fixture, ..) = with_second_lun();
    let before = fixture.fixture.world.state.clone();
    let placement = before.disks.get(&fixture.fixture.disks[0]).unwrap().placement.uuid();
    fixture.commit(snapshot(&fixture, 0));
    let after = &fixture.fixture.world.state;
    let lacking = |count| RecordSample { lacking: vec![(placement, count)], ..Default::default() };
    assert!(luns::evidence_of_restore(&before, &before, &lacking(2)).is_some());
    assert!(luns::evidence_of_restore(&before, &before, &lacking(1)).is_none());
    assert!(luns::evidence_of_restore(&before, after, &lacking(2)).is_none());
    let marked =
        |index| RecordSample { marks: vec![Token { epoch: before.meta.epoch, index, ordinal: 0 }], ..lacking(0) };
    assert!(luns::evidence_of_restore(&before, after, &marked(before.applied_index())).is_some());
    assert!(luns::evidence_of_restore(&before, after, &marked(before.applied_index() + 1)).is_none());
}

#[test]
fn acceptance_waits_until_no_host_has_an_old_map() {
    let (mut fixture, domain, _) = with_second_lun();
    fixture.fixture.start("w1", 0, &[0], BeginKind::Start);
    fixture.fixture.start("w2", 1, &[1], BeginKind::Start);
    fixture.commit(Spec::Domain(DomainChange::Maintenance { domain }));
    let accept = fixture.fixture.world.acceptance(domain);
    fixture.fixture.fails(accept.clone(), "DOMAIN_IN_USE");
    fixture.fixture.end("w1", 0, false);
    fixture.fixture.end("w2", 1, false);
    fixture.fixture.world.lose("w2");
    fixture.fixture.fails(accept.clone(), "DOMAIN_IN_USE");
    fixture.fixture.confirm_down("w2");
    let txn = fixture.fixture.world.begin(accept);
    let orders: Vec<_> =
        HOSTS.iter().flat_map(|host| fixture.fixture.world.assignments(host)).map(|at| at.order).collect();
    let is_release = |order: &Order| matches!(order, Order::ReleaseExtents(release) if !release.probe);
    assert!(!orders.is_empty() && orders.iter().all(is_release), "{orders:?}");
    fixture.settle();
    fixture.fixture.world.pass(2_000);
    fixture.settle();
    fixture.assert_committed(txn);
    assert!(fixture.fixture.world.state.reserves.is_empty());
}

#[test]
fn maps_of_an_earlier_acceptance_are_refused_and_garbage_is_dropped() {
    let (mut fixture, domain, _) = with_second_lun();
    fixture.commit(snapshot(&fixture, 0));
    fixture.fixture.start("w1", 1, &[1], BeginKind::Start);
    fixture.fixture.end("w1", 1, true);
    fixture.settle();
    assert!(!fixture.fixture.world.state.saved_disks.is_empty());
    fixture.commit(Spec::Domain(DomainChange::Maintenance { domain }));
    let [earlier, current] = [(); 2].map(|()| {
        fixture.commit(fixture.fixture.world.acceptance(domain));
        block::acceptance(&fixture.fixture.world.state, domain).unwrap().token
    });
    let world = &mut fixture.fixture.world;
    let mapped = |acceptance| Command::ReconcileAccepted { domain, acceptance, step: Reconcile::Mapped { domain } };
    while block::acceptance(&world.state, domain).unwrap().stage == AcceptanceStage::Forgetting {
        assert_eq!(world.refused(mapped(current)).reason, "DOMAIN_UNMAPPED");
        world.apply(Command::ReconcileAccepted { domain, acceptance: current, step: Reconcile::Forget { domain } });
    }
    assert!(world.state.extent_maps.is_empty() && world.state.saved_disks.is_empty());
    assert!(world.state.garbage.values().all(|row| row.former_map.is_some()));
    assert!(world.state.volumes.values().all(|row| !row.unwritten));
    assert_eq!(world.refused(mapped(earlier)).reason, "DOMAIN_UNMAPPED");
    assert_eq!(world.refused(Command::Reconcile(Reconcile::Mapped { domain })).reason, "DOMAIN_UNMAPPED");
}

#[test]
fn lost_lun_is_no_evidence_of_a_restore_even_if_its_disk_is_legal() {
    let (mut fixture, domain, lun) = with_second_lun();
    let disk = add_thin_disk(&mut fixture.fixture.world, "lost", domain);
    for host in HOSTS {
        fixture.fixture.world.miss_lun(host, domain, &lun);
    }
    fixture.commit(Spec::Domain(DomainChange::Reduce { domain, lun, is_lost: true }));
    let row = fixture.fixture.world.state.disks.get(&disk).unwrap().clone();
    fixture.commit(Spec::SetVolumeLegality { disk, volume: row.volumes[0], legal: true });
    let state = &fixture.fixture.world.state;
    let sample = RecordSample { lacking: vec![(row.placement.uuid(), 4)], ..Default::default() };
    assert_eq!(luns::evidence_of_restore(state, state, &sample), None);
}

#[test]
fn superseded_placement_needs_its_successor_also_if_the_disk_is_in_the_trash_or_illegal() {
    for is_trashed in [true, false] {
        let (mut fixture, domain, _) = with_second_lun();
        fixture.commit(Spec::Garbage(GarbageOrder::SetRetention { domain, retention_ms: Some(86_400_000) }));
        fixture.commit(snapshot(&fixture, 0));
        fixture.settle();
        let state = &fixture.fixture.world.state;
        let garbage = state.garbage_in(domain).map(|row| row.id).collect();
        let disk = state.disks.get(&fixture.fixture.disks[0]).unwrap().clone();
        if is_trashed {
            fixture.commit(Spec::DeleteDisk { disk: disk.id });
        } else {
            fixture.commit(Spec::SetVolumeLegality { disk: disk.id, volume: disk.volumes[1], legal: false });
        }
        fixture.settle();
        let world = &mut fixture.fixture.world;
        world.apply(Command::Collect { garbage });
        let mut orders = HOSTS.iter().flat_map(|host| world.assignments(host)).map(|assignment| assignment.order);
        let deletion = orders.find(|order| matches!(order, Order::DeletePlacement(_))).expect("a deletion");
        let successor = deletion.domain().extents.as_ref().and_then(|extents| extents.successor.as_ref());
        assert_eq!(successor.map(|map| map.placement), Some(disk.placement.uuid()));
    }
}

#[test]
fn header_from_before_an_extension_proves_a_restore_unless_it_was_read_during_it() {
    let (mut fixture, domain, _) = with_second_lun();
    let before = fixture.fixture.world.state.clone();
    add_lun(&mut fixture, "third");
    let after = &fixture.fixture.world.state;
    let found = RecordSample { extents: Some(block::layout(&before, domain).unwrap().extents), ..Default::default() };
    assert!(luns::evidence_of_older_layout(after, after, domain, &found).is_some());
    assert_eq!(luns::evidence_of_older_layout(&before, after, domain, &found), None);
    assert_eq!(luns::evidence_of_older_layout(after, after, domain, &RecordSample::default()), None);
}
