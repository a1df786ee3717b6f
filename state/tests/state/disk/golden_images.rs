//! Tests of disks with many linked clones: when a clone needs no new layer, and the merge of a snapshot that was deleted
//! beneath clones.

use crate::histories;
use crate::histories::Rng;
use crate::live::fixture::begin_run;
use crate::live::fixture::end_run;
use crate::live::fixture::refusal;
use crate::vm::fixture::Fixture as VmFixture;
use crate::world;
use sdm_proto::feature_level::LEVEL_9;
use sdm_proto::ids::ClusterId;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::order::Order;
use sdm_proto::reason::Reason;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::RestoreAs;
use sdm_state::State;
use sdm_state::command::AcquireLocks;
use sdm_state::command::OpenSession;
use sdm_state::command::SessionOwner;
use sdm_state::dry_run::merge_failure;
use sdm_state::invariants;
use sdm_state::pending_merges;
use sdm_state::tables::attachments::Access;
use sdm_state::tables::attachments::AttachmentChange;
use sdm_state::tables::catalog::Volume;
use sdm_state::tables::cluster::settings::Settings;
use sdm_state::tables::cluster::workers::WorkerIdentity;
use sdm_state::tables::locks::Mode;
use sdm_state::tables::locks::Resource;
use sdm_state::tables::runs::BeginKind;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::DomainChange;
use sdm_state::tables::work::Report;
use world::Fixture;
use world::World;
use world::name;
use world::worker_id;

const DAY_MS: u64 = 24 * 3_600_000;

fn clone(disk: DiskId, clone: &str) -> Spec {
    Spec::CloneLinked { disk, snapshot: None, name: name(clone), description: String::new() }
}

fn snapshot(disk: DiskId, snapshot: &str) -> Spec {
    Spec::CreateSnapshot { disk, name: name(snapshot), description: String::new() }
}

fn delete(disk: DiskId, volume: VolumeId) -> Spec {
    Spec::DeleteSnapshot { disk, volume, in_place: false }
}

fn chain(state: &State, disk: DiskId) -> Vec<VolumeId> {
    state.chain(disk).map(|row| row.id).collect()
}

fn disk_id(state: &State, disk: &str) -> DiskId {
    state.disk_named(&name(disk)).expect("the disk").id
}

fn attach_and_detach(fixture: &mut Fixture, disk: DiskId) {
    let attach = AttachmentChange::Attach { disk, worker: worker_id("w1"), access: Access::Write, session: None };
    fixture.commit(Spec::Attachment(attach));
    fixture.commit(Spec::Attachment(AttachmentChange::Detach { disk, worker: None, stopped: false }));
}

fn work(fixture: &mut Fixture) {
    while !fixture.world.assignments("w1").is_empty() {
        fixture.world.work("w1", fixture.worker);
    }
}

fn restored(state: &State) -> State {
    let index = state.applied_index() + 1;
    let cluster_id = ClusterId::derive("restored", &[]);
    state.clone().restored(RestoreAs { cluster_id, member: world::member("r1"), member_id: index + 1, index })
}

/// A disk with the snapshots `older` and `newer`, and an unwritten leaf.
fn with_snapshots(mut fixture: Fixture) -> Fixture {
    for name in ["older", "newer"] {
        fixture.commit(snapshot(fixture.disk, name));
    }
    fixture
}

/// Clones the disk, and returns whether the clone shares what was the disk's leaf.
fn clone_has_leaf(fixture: &mut Fixture) -> bool {
    let leaf = chain(&fixture.world.state, fixture.disk).pop().unwrap();
    fixture.commit(clone(fixture.disk, "probe"));
    let state = &fixture.world.state;
    chain(state, disk_id(state, "probe")).contains(&leaf)
}

#[test]
fn a_thousand_clones_of_an_unwritten_disk_add_one_layer() {
    let mut fixture = Fixture::new();
    fixture.world.checks_each_entry = false;
    let base = chain(&fixture.world.state, fixture.disk)[0];
    // The requests of each batch wait for each other.
    for batch in 0..50 {
        for number in 0..20 {
            let name = format!("clone-{batch}-{number}");
            fixture.world.begin_as(TxnId::derive("clone", &[name.as_bytes()]), clone(fixture.disk, &name), 60_000);
        }
        work(&mut fixture);
    }
    let state = &fixture.world.state;
    assert_eq!((state.disks.len(), state.volumes.len()), (1001, 1002));
    assert!(state.disks.values().all(|disk| disk.volumes.len() == 2 && disk.volumes[0] == base));
    invariants::check(state).unwrap();
}

#[test]
fn an_unwritten_disk_at_the_chain_limit_can_be_cloned() {
    let world = World::founded_with(Settings { chain_max: 3, ..Settings::default() });
    let mut fixture = with_snapshots(Fixture::in_world(world, "gold"));
    assert!(!clone_has_leaf(&mut fixture));
    let disk = fixture.disk;
    attach_and_detach(&mut fixture, disk);
    let txn = fixture.world.begin(clone(disk, "late"));
    assert_eq!(fixture.world.refusal_of(txn).reason, Reason::ChainTooLong);
}

#[test]
fn a_clone_that_must_freeze_after_all_keeps_the_chain_limit() {
    let world = World::founded_with(Settings { chain_max: 3, ..Settings::default() });
    let mut fixture = with_snapshots(Fixture::in_world(world, "gold"));
    let txn = fixture.world.begin(clone(fixture.disk, "probe"));
    fixture.world.report(fixture.worker, fixture.step(txn).token, Report::Refused(refusal(Reason::WrittenSinceBase)));
    work(&mut fixture);
    assert_eq!(fixture.world.refusal_of(txn).reason, Reason::ChainTooLong);
    assert_eq!(chain(&fixture.world.state, fixture.disk).len(), 3);
}

#[test]
fn a_clone_has_the_leaf_after_anything_that_could_write_it() {
    type Change = fn(&mut Fixture, DiskId, &[VolumeId]);
    let changes: [(&str, Change); 7] = [
        ("an attachment", |fixture, disk, _| attach_and_detach(fixture, disk)),
        ("a VM", |fixture, disk, _| {
            assert!(matches!(begin_run(&mut fixture.world, "w1", &[disk], BeginKind::Start), Reply::Run(_)));
            end_run(&mut fixture.world, false);
        }),
        ("a resize", |fixture, disk, _| fixture.commit(Spec::ResizeDisk { disk, size: 2 << 20 })),
        ("a merge", |fixture, disk, chain| fixture.commit(delete(disk, chain[1]))),
        ("a merge in place", |fixture, disk, chain| {
            fixture.commit(Spec::DeleteSnapshot { disk, volume: chain[1], in_place: true });
        }),
        ("an accepted change", |fixture, disk, chain| fixture.commit(Spec::AcceptVolume { disk, volume: chain[2] })),
        ("a worker that cannot check the leaf", |fixture, _, _| {
            let identity = WorkerIdentity { version: "0.3.0".into(), ..world::identity("w1", "old") };
            let open = OpenSession { owner: SessionOwner::Worker(identity), ttl_ms: 10_000, nonce: "old".into() };
            fixture.world.apply(Command::OpenSession(open));
            fixture.worker = fixture.world.session_of("w1");
            fixture.world.reach(fixture.worker, fixture.domain, 1 << 39);
        }),
    ];
    assert!(!clone_has_leaf(&mut with_snapshots(Fixture::new())));
    for (what, change) in changes {
        let mut fixture = with_snapshots(Fixture::new());
        let (disk, before) = (fixture.disk, chain(&fixture.world.state, fixture.disk));
        change(&mut fixture, disk, &before);
        assert!(clone_has_leaf(&mut fixture), "after {what}");
    }
}

#[test]
fn the_leaf_of_a_live_snapshot_counts_as_written() {
    let mut fixture = VmFixture::new();
    let disk = fixture.disks[0];
    fixture.start("w1", 1, &[0], BeginKind::Start);
    fixture.commit(snapshot(disk, "live"));
    fixture.end("w1", 1, false);
    fixture.commit(clone(disk, "probe"));
    assert_eq!(chain(&fixture.world.state, disk).len(), 3);
}

#[test]
fn no_leaf_is_unwritten_after_a_restore_or_in_a_detached_domain() {
    let mut fixture = with_snapshots(Fixture::new());
    assert!(fixture.world.state.volumes.values().any(|row| row.unwritten));
    assert!(restored(&fixture.world.state).volumes.values().all(|row| !row.unwritten));
    collect(&mut fixture);
    fixture.commit(Spec::Domain(DomainChange::Maintenance { domain: fixture.domain }));
    let txn = fixture.world.begin(Spec::Domain(DomainChange::Detach { domain: fixture.domain }));
    let Order::DetachDomain(order) = fixture.step(txn).order else { panic!("no detach") };
    assert!(world::catalog_in(&order.catalog).contents.volumes.iter().all(|row| !row.unwritten));
}

#[test]
fn a_clone_freezes_the_leaf_if_its_worker_finds_data() {
    for reason in [Reason::WrittenSinceBase, Reason::Qcow2Dirty] {
        let mut fixture = with_snapshots(Fixture::new());
        let before = chain(&fixture.world.state, fixture.disk);
        let txn = fixture.world.begin(clone(fixture.disk, "probe"));
        let step = fixture.step(txn);
        assert!(matches!(&step.order, Order::BuildChain(order) if order.skips_empty_leaf));
        fixture.world.report(fixture.worker, step.token, Report::Refused(refusal(reason)));
        work(&mut fixture);
        let state = &fixture.world.state;
        for disk in [fixture.disk, disk_id(state, "probe")] {
            assert_eq!(chain(state, disk).split_last().unwrap().1, before);
        }
    }
}

#[test]
fn level_9_freezes_for_each_clone_and_refuses_a_shared_merge() {
    let mut fixture = with_snapshots(Fixture::at_level(LEVEL_9));
    assert!(clone_has_leaf(&mut fixture));
    let txn = fixture.world.begin(delete(fixture.disk, chain(&fixture.world.state, fixture.disk)[0]));
    assert_eq!(fixture.world.refusal_of(txn).reason, Reason::SharedVolume);
}

/// A disk whose oldest snapshot was deleted beneath a clone that is gone, and the volume of that snapshot.
fn with_due_merge() -> (Fixture, VolumeId) {
    let mut fixture = with_snapshots(Fixture::new());
    let volume = chain(&fixture.world.state, fixture.disk)[0];
    fixture.commit(clone(fixture.disk, "clone"));
    fixture.commit(delete(fixture.disk, volume));
    assert_eq!(begin_merge(&mut fixture.world, volume), None);
    fixture.commit(Spec::DeleteDisk { disk: disk_id(&fixture.world.state, "clone") });
    (fixture, volume)
}

fn begin_merge(world: &mut World, volume: VolumeId) -> Option<TxnId> {
    match world.apply(Command::BeginMerge { volume, unix_ms: 0, refusal: None }) {
        Reply::Txn(txn) => Some(txn),
        Reply::Done => None,
        other => panic!("{other}"),
    }
}

fn warning(state: &State, volume: VolumeId) -> Option<(String, String)> {
    merge_failure(state, state.volumes.get(&volume)?)
}

/// Lets the delay after a failure pass.
fn await_retry(world: &mut World, volume: VolumeId) {
    let merge = world.state.volumes.get(&volume).unwrap().pending_merge.clone().unwrap();
    assert!(merge.retry_at_ms < world.now_ms + 2 * DAY_MS);
    world.checks_each_entry = false;
    world.pass(merge.retry_at_ms - world.now_ms);
    world.checks_each_entry = true;
}

#[test]
fn a_request_that_waited_cannot_use_a_deleted_snapshot() {
    let mut fixture = with_snapshots(Fixture::new());
    let (disk, volume) = (fixture.disk, chain(&fixture.world.state, fixture.disk)[0]);
    fixture.world.begin(clone(disk, "clone"));
    fixture.world.begin(delete(disk, volume));
    let revert = fixture.world.begin(Spec::RevertSnapshot { disk, volume, discard_newer: true });
    work(&mut fixture);
    assert_eq!(fixture.world.refusal_of(revert).reason, Reason::SnapshotNotFound);
}

#[test]
fn a_merge_gives_way_to_a_request_and_is_repeated_later() {
    let (mut fixture, volume) = with_due_merge();
    let merge = begin_merge(&mut fixture.world, volume).unwrap();
    let resize = world::request(250);
    fixture.world.begin_as(resize, Spec::ResizeDisk { disk: fixture.disk, size: 2 << 20 }, 0);
    assert_eq!(fixture.world.refusal_of(merge).reason, Reason::MergePostponed);
    // The merge's worker still has the files open.
    fixture.world.report(fixture.worker, fixture.step(resize).token, Report::Refused(refusal(Reason::VolumeInUse)));
    fixture.world.pass(2_000);
    work(&mut fixture);
    assert_eq!(fixture.world.phase(resize).as_str(), "committed");
    assert_eq!((begin_merge(&mut fixture.world, volume), warning(&fixture.world.state, volume)), (None, None));
    await_retry(&mut fixture.world, volume);
    begin_merge(&mut fixture.world, volume).unwrap();
    work(&mut fixture);
    assert!(!fixture.world.state.volumes.contains(&volume));
}

#[test]
fn a_merge_gives_way_to_a_vm_and_waits_for_its_saved_memory() {
    let (mut fixture, volume) = with_due_merge();
    let (world, disks) = (&mut fixture.world, [fixture.disk]);
    let merge = begin_merge(world, volume).unwrap();
    let first = begin_run(world, "w1", &disks, BeginKind::Start);
    assert!(matches!(first, Reply::Refused(refusal) if refusal.reason == Reason::Locked));
    assert_eq!(world.refusal_of(merge).reason, Reason::MergePostponed);
    let second = begin_run(world, "w1", &disks, BeginKind::Start);
    assert!(matches!(second, Reply::Refused(refusal) if refusal.reason == Reason::Locked), "the files may be open");
    world.pass(3_000);
    assert!(matches!(begin_run(world, "w1", &disks, BeginKind::Start), Reply::Run(_)));
    await_retry(world, volume);
    assert_eq!(begin_merge(world, volume), None, "the VM runs");
    end_run(world, true);
    assert_eq!(begin_merge(world, volume), None, "the VM is saved");
    assert!(matches!(begin_run(world, "w1", &disks, BeginKind::Restore), Reply::Run(_)));
    end_run(world, false);
    assert!(begin_merge(world, volume).is_some());
}

#[test]
fn a_foreign_writer_is_reported_at_once_long_after_a_merge_gave_way() {
    let (mut fixture, volume) = with_due_merge();
    for size in [2, 3, 4] {
        begin_merge(&mut fixture.world, volume).unwrap();
        fixture.commit(Spec::ResizeDisk { disk: fixture.disk, size: size << 20 });
        fixture.world.pass(61_000);
    }
    let txn = fixture.world.begin(snapshot(fixture.disk, "late"));
    fixture.world.report(fixture.worker, fixture.step(txn).token, Report::Refused(refusal(Reason::VolumeInUse)));
    assert_eq!(fixture.world.refusal_of(txn).reason, Reason::VolumeInUse);
}

#[test]
fn a_merge_waits_for_the_lock_of_its_domain() {
    let (mut fixture, volume) = with_due_merge();
    let open = OpenSession { owner: SessionOwner::Client("ann".into()), ttl_ms: 10_000, nonce: "ann".into() };
    fixture.world.apply(Command::OpenSession(open));
    let session = fixture.world.state.sessions.values().last().unwrap().reference();
    let resources = vec![(Resource::Domain(fixture.domain), Mode::Shared)];
    let acquire = AcquireLocks { session, sequence: 1, resources, wait_ms: 0, why: String::new() };
    fixture.world.apply(Command::AcquireLocks(acquire));
    assert_eq!((begin_merge(&mut fixture.world, volume), warning(&fixture.world.state, volume)), (None, None));
    fixture.world.apply(Command::CloseSession(session));
    assert!(begin_merge(&mut fixture.world, volume).is_some());
}

#[test]
fn a_clone_that_skips_the_leaf_is_not_passed_to_a_worker_that_cannot_check_it() {
    let mut fixture = with_snapshots(Fixture::new());
    fixture.world.begin(clone(fixture.disk, "probe"));
    fixture.world.lose("w1");
    let identity = WorkerIdentity { version: "0.3.0".into(), ..world::identity("old", "p1") };
    let open = OpenSession { owner: SessionOwner::Worker(identity), ttl_ms: 10_000, nonce: "old".into() };
    fixture.world.apply(Command::OpenSession(open));
    fixture.world.reach(fixture.world.session_of("old"), fixture.domain, 1 << 39);
    fixture.world.pass(60_000);
    assert_eq!(fixture.world.assignments("old"), []);
}

#[test]
fn a_failing_merge_is_reported_and_left_to_an_operator() {
    let (mut fixture, volume) = with_due_merge();
    let mut failures = 0;
    while let Some(txn) = begin_merge(&mut fixture.world, volume) {
        fixture.world.report(fixture.worker, fixture.step(txn).token, Report::Refused(refusal(Reason::NoSpace)));
        assert_eq!(begin_merge(&mut fixture.world, volume), None);
        assert!(warning(&fixture.world.state, volume).is_some());
        await_retry(&mut fixture.world, volume);
        failures += 1;
    }
    assert_eq!(failures, 8);
    let (_, hint) = warning(&fixture.world.state, volume).unwrap();
    assert!(hint.ends_with(&format!("sdm snapshot delete vm {volume} --in-place")), "{hint}");
    let mut other = fixture.world.fork();
    other.begin_as(world::request(201), Spec::ChangeSetting { key: "commit_size_min".to_owned(), value: 0 }, 0);
    assert_eq!(warning(&other.state, volume).unwrap().1, format!("to merge it now: sdm snapshot delete vm {volume}"));
    other.reach(fixture.worker, fixture.domain, 0);
    assert!(warning(&other.state, volume).unwrap().1.starts_with("add space"));
    fixture.commit(Spec::DeleteSnapshot { disk: fixture.disk, volume, in_place: true });
    assert_eq!(warning(&fixture.world.state, volume), None);
}

#[test]
fn an_abort_or_a_restore_stops_the_merge() {
    let (mut fixture, volume) = with_due_merge();
    let txn = begin_merge(&mut fixture.world, volume).unwrap();
    let copy = restored(&fixture.world.state);
    invariants::check(&copy).unwrap();
    fixture.world.apply(Command::Abort { txn, reason: "not now".into() });
    await_retry(&mut fixture.world, volume);
    assert_eq!(begin_merge(&mut fixture.world, volume), None);
    for state in [&fixture.world.state, &copy] {
        assert!(warning(state, volume).unwrap().0.contains("is stopped"));
    }
}

#[test]
fn a_live_commit_does_not_leave_a_snapshot_marked_as_deleted() {
    let mut fixture = VmFixture::new();
    let disk = fixture.disks[0];
    for name in ["oldest", "older", "newer"] {
        fixture.commit(snapshot(disk, name));
    }
    fixture.commit(clone(disk, "clone"));
    fixture.start("w1", 1, &[0], BeginKind::Start);
    let before = chain(&fixture.world.state, disk);
    for volume in &before[..2] {
        fixture.commit(delete(disk, *volume));
    }
    fixture.commit(Spec::DeleteDisk { disk: disk_id(&fixture.world.state, "clone") });
    for is_deleted in [true, false] {
        fixture.commit(delete(disk, before[0]));
        let base = fixture.world.state.chain(disk).next().unwrap();
        assert_eq!(
            (base.id, base.pending_merge.is_some(), base.snapshot.is_none()),
            (before[0], is_deleted, is_deleted)
        );
    }
}

#[test]
fn a_running_clone_does_not_commit_into_the_volume_of_another_disk() {
    let mut fixture = with_snapshots(Fixture::new());
    let volume = chain(&fixture.world.state, fixture.disk)[0];
    fixture.commit(clone(fixture.disk, "clone"));
    fixture.commit(delete(fixture.disk, volume));
    fixture.commit(Spec::DeleteDisk { disk: fixture.disk });
    let disk = disk_id(&fixture.world.state, "clone");
    begin_run(&mut fixture.world, "w1", &[disk], BeginKind::Start);
    let txn = fixture.world.begin(delete(disk, volume));
    assert_eq!(fixture.world.refusal_of(txn).reason, Reason::Attached);
}

fn collect(fixture: &mut Fixture) {
    while !fixture.world.state.garbage.is_empty() {
        let garbage = fixture.world.state.garbage.values().map(|row| row.id).collect();
        fixture.world.apply(Command::Collect { garbage });
        assert!(!fixture.world.assignments("w1").is_empty(), "{:?}", fixture.world.state.garbage);
        work(fixture);
    }
}

/// Runs all merges that are due. A deleted snapshot may then remain only in several disks.
fn merge_all(fixture: &mut Fixture) {
    let pending =
        |state: &State| -> Vec<Volume> { pending_merges::volumes_from(state, VolumeId::default()).cloned().collect() };
    for _ in pending(&fixture.world.state) {
        for row in pending(&fixture.world.state) {
            begin_merge(&mut fixture.world, row.id);
            work(fixture);
        }
    }
    let state = &fixture.world.state;
    assert!(pending(state).iter().all(|row| state.users_count(row.id) > 1), "{:?}", pending(state));
}

/// The deletions of all disks and snapshots.
fn deletions(state: &State) -> Vec<Spec> {
    let mut specs = Vec::new();
    for disk in state.disks.values() {
        specs.push(Spec::DeleteDisk { disk: disk.id });
        specs.extend(state.snapshots_of(disk).map(|row| delete(disk.id, row.id)));
    }
    specs
}

#[test]
fn disks_snapshots_and_clones_can_be_deleted_in_any_order() {
    for seed in 0..histories::count(20, 1000) {
        let (mut fixture, mut rng) = (Fixture::new(), Rng(seed.into()));
        for number in 0..14 {
            let state = &fixture.world.state;
            let disk = rng.one_of(&state.disks.values().map(|disk| disk.id).collect::<Vec<_>>());
            let snapshots: Vec<_> = state.snapshots_of(state.disks.get(&disk).unwrap()).map(|row| row.id).collect();
            let new = format!("n{number}");
            if rng.chance(40) {
                attach_and_detach(&mut fixture, disk);
            }
            if rng.chance(60) {
                fixture.commit(snapshot(disk, &new));
            } else {
                let snapshot = if rng.chance(50) { rng.pick(&snapshots) } else { None };
                fixture.commit(Spec::CloneLinked { disk, snapshot, name: name(&new), description: String::new() });
            }
        }
        while let Some(spec) = rng.pick(&deletions(&fixture.world.state)) {
            fixture.commit(spec);
            if rng.chance(60) {
                merge_all(&mut fixture);
            }
        }
        collect(&mut fixture);
        let state = &fixture.world.state;
        assert!(state.volumes.is_empty() && state.placements.is_empty(), "seed {seed}");
    }
}
