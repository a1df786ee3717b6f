//! Tests the deletion of a stopped disk's snapshot by a commit: when it is chosen, and what each interruption leaves.

use crate::replicas::syncs;
use crate::world;
use crate::world::Fixture;
use crate::world::World;
use crate::world::name;
use crate::world::worker_id;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::order::CommitAction;
use sdm_proto::order::Order;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::command::OpenSession;
use sdm_state::command::SessionOwner;
use sdm_state::command::SessionRef;
use sdm_state::tables::catalog::Volume;
use sdm_state::tables::cluster::settings::Settings;
use sdm_state::tables::cluster::workers::WorkerChange;
use sdm_state::tables::cluster::workers::WorkerIdentity;
use sdm_state::tables::replicas::PolicyChange;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::gc_spec::GarbageOrder;
use sdm_state::tables::work::Report;

/// The data in the base of a fixture's disk.
const BASE_BYTES: u64 = 1 << 19;

fn size_min(value: u64) -> Spec {
    Spec::ChangeSetting { key: "commit_size_min".to_owned(), value }
}

/// A disk with these snapshots, whose base is just large enough for a commit.
fn with_snapshots(names: &[&str]) -> Fixture {
    let mut fixture = Fixture::new();
    fixture.commit(size_min(BASE_BYTES));
    for snapshot in names {
        fixture.commit(Spec::CreateSnapshot { disk: fixture.disk, name: name(snapshot), description: String::new() });
    }
    fixture
}

fn chain(fixture: &Fixture) -> Vec<Volume> {
    fixture.world.state.chain(fixture.disk).cloned().collect()
}

fn deletion(fixture: &Fixture, position: usize) -> Spec {
    Spec::DeleteSnapshot { disk: fixture.disk, volume: chain(fixture)[position].id, in_place: false }
}

/// Begins to delete the lowest snapshot, and finishes this many of its three steps.
fn delete_base(fixture: &mut Fixture, steps: u32) -> TxnId {
    let txn = fixture.world.begin(deletion(fixture, 0));
    for _ in 0..steps {
        fixture.succeed(txn);
    }
    txn
}

fn action(fixture: &Fixture, txn: TxnId) -> Option<CommitAction> {
    if let Order::CommitLayer(order) = fixture.step(txn).order { Some(order.action) } else { None }
}

/// Whether the deletion would commit. Its dry run must say the same.
fn commits(fixture: &Fixture, spec: Spec) -> bool {
    let mut world = fixture.world.fork();
    let plan = world.state.dry_run(&spec, None).expect("a plan");
    let txn = world::request(201);
    world.begin_as(txn, spec, 0);
    let commits = world.state.txns.get(&txn).unwrap().commits_down;
    assert_eq!(plan.steps.iter().any(|step| step.starts_with("commit volume")), commits, "{plan:?}");
    commits
}

fn refused(reason: Reason) -> Report {
    Report::Refused(Refusal::new(Class::Precondition, reason, "the worker's cause"))
}

fn answer(fixture: &mut Fixture, txn: TxnId, report: Report) {
    let token = fixture.step(txn).token;
    fixture.world.report(fixture.worker, token, report);
}

fn abort(txn: TxnId) -> Command {
    Command::Abort { txn, reason: "a test".into() }
}

fn clone_of(fixture: &Fixture, snapshot: VolumeId) -> Spec {
    Spec::CloneLinked { disk: fixture.disk, snapshot: Some(snapshot), name: name("clone"), description: String::new() }
}

fn delete_clone(fixture: &mut Fixture) {
    let disk = fixture.world.state.disk_named(&name("clone")).unwrap().id;
    fixture.commit(Spec::DeleteDisk { disk });
}

/// Commits a snapshot, and then the leaf.
pub fn golden_scenario(world: &mut World, session: SessionRef, domain: DomainId) {
    let disk = world.add_disk("w1", session, "committed", domain);
    syncs::commit(world, size_min(0));
    for snapshot in ["one", "two"] {
        syncs::commit(world, Spec::CreateSnapshot { disk, name: name(snapshot), description: String::new() });
    }
    let snapshots: Vec<VolumeId> = world.state.chain(disk).filter_map(Volume::snapshot_id).collect();
    for volume in snapshots {
        syncs::commit(world, Spec::DeleteSnapshot { disk, volume, in_place: false });
    }
    assert!(world.state.chain(disk).all(|row| row.overwritten));
    world.work("w1", session);
    syncs::commit(world, size_min(Settings::default().commit_bytes_min));
}

#[test]
fn the_newer_snapshot_moves_to_the_lower_volume() {
    let mut fixture = with_snapshots(&["one", "two"]);
    let before = chain(&fixture);
    let txn = delete_base(&mut fixture, 0);
    assert_eq!(action(&fixture, txn), Some(CommitAction::Check));
    assert_eq!(chain(&fixture), before);
    fixture.succeed(txn);
    assert_eq!(action(&fixture, txn), Some(CommitAction::Write));
    let written = &chain(&fixture)[0];
    assert!(written.snapshot.is_none() && written.overwritten && !written.has_checksum(), "{written:?}");
    fixture.succeed(txn);
    let Order::BuildChain(order) = fixture.step(txn).order else { panic!("no chain") };
    assert_eq!(order.rebase, Some(before[2].id.uuid()));
    assert_eq!(fixture.world.refused(abort(txn)).reason, Reason::TxnGoesForward);
    fixture.succeed(txn);
    let [base, leaf] = &chain(&fixture)[..] else { panic!("{:?}", fixture.world.phase(txn)) };
    assert_eq!((base.id, base.snapshot_id()), (before[0].id, Some(before[1].id)));
    assert_eq!((leaf.id, leaf.parent), (before[2].id, Some(base.id)));
}

#[test]
fn a_base_under_an_empty_leaf_keeps_its_checksum() {
    let mut fixture = with_snapshots(&["one"]);
    let recorded = chain(&fixture)[0].blake3;
    assert!(recorded.is_some());
    let txn = delete_base(&mut fixture, 0);
    let Some(Report::Done { mut volumes, bytes }) = world::done(&fixture.step(txn).order) else { panic!("no result") };
    volumes[0].blake3 = recorded;
    answer(&mut fixture, txn, Report::Done { volumes, bytes });
    fixture.succeed(txn);
    assert!(
        matches!(fixture.step(txn).order, Order::BuildChain(order) if order.drops_leaf() && order.rebase.is_none())
    );
    fixture.succeed(txn);
    let [leaf] = &chain(&fixture)[..] else { panic!("{:?}", fixture.world.phase(txn)) };
    assert_eq!(leaf.blake3, recorded);
}

#[test]
fn a_copy_stays_where_it_is_cheap_and_fits() {
    let mut fixture = with_snapshots(&["one", "two"]);
    assert!(commits(&fixture, deletion(&fixture, 0)));
    let volume = chain(&fixture)[0].id;
    assert!(!commits(&fixture, Spec::DeleteSnapshot { disk: fixture.disk, volume, in_place: true }));
    fixture.commit(size_min(BASE_BYTES + 1));
    assert!(!commits(&fixture, deletion(&fixture, 0)));
    fixture.commit(size_min(1));
    assert!(!commits(&fixture, deletion(&fixture, 1)), "both layers have the same size");
    fixture.commit(Spec::ChangeSetting { key: "space_floor".to_owned(), value: 0 });
    let copy = fixture.world.state.dry_run(&deletion(&fixture, 1), None).unwrap();
    fixture.world.reach(fixture.worker, fixture.domain, copy.placements[0].reserved_bytes - 1);
    assert!(commits(&fixture, deletion(&fixture, 1)), "the copy does not fit");
}

#[test]
fn a_volume_that_a_clone_or_the_trash_uses_is_not_written() {
    let mut fixture = with_snapshots(&["one"]);
    fixture.commit(Spec::ChangeSetting { key: "retention".to_owned(), value: 60_000 });
    fixture.commit(clone_of(&fixture, chain(&fixture)[0].id));
    assert!(!commits(&fixture, deletion(&fixture, 0)));
    delete_clone(&mut fixture);
    assert!(!commits(&fixture, deletion(&fixture, 0)));
}

#[test]
fn a_volume_in_held_garbage_is_not_written() {
    let mut fixture = with_snapshots(&["one"]);
    let garbage = fixture.world.state.garbage.values().next().unwrap().id;
    fixture.commit(Spec::Garbage(GarbageOrder::Hold { garbage, reason: "evidence".to_owned() }));
    assert!(!commits(&fixture, deletion(&fixture, 0)));
}

#[test]
fn a_disk_that_has_grown_since_the_snapshot_is_copied() {
    let mut fixture = with_snapshots(&["one"]);
    fixture.commit(size_min(0));
    fixture.commit(Spec::ResizeDisk { disk: fixture.disk, size: 2 << 20 });
    assert!(!commits(&fixture, deletion(&fixture, 0)));
}

#[test]
fn a_merge_in_the_background_copies() {
    let mut fixture = with_snapshots(&["one", "two"]);
    fixture.commit(clone_of(&fixture, chain(&fixture)[1].id));
    fixture.commit(deletion(&fixture, 0));
    delete_clone(&mut fixture);
    assert!(commits(&fixture, deletion(&fixture, 0)));
    let volume = chain(&fixture)[0].id;
    let reply = fixture.world.apply(Command::BeginMerge { volume, unix_ms: 0, refusal: None });
    let Reply::Txn(txn) = reply else { panic!("{reply}") };
    assert_eq!(action(&fixture, txn), None);
}

#[test]
fn a_domain_with_a_worker_of_0_3_copies() {
    let mut fixture = with_snapshots(&["one"]);
    let identity = WorkerIdentity { version: "0.3.0".to_owned(), ..world::identity("old", "p1") };
    let open = OpenSession { owner: SessionOwner::Worker(identity), ttl_ms: 10_000, nonce: "old".to_owned() };
    let Reply::Session { session, .. } = fixture.world.apply(Command::OpenSession(open)) else { panic!("no session") };
    fixture.world.reach(session, fixture.domain, 1 << 40);
    assert!(!commits(&fixture, deletion(&fixture, 0)));
}

#[test]
fn level_9_copies() {
    let mut fixture = Fixture::at_level(9);
    fixture.commit(Spec::CreateSnapshot { disk: fixture.disk, name: name("one"), description: String::new() });
    let reply = fixture.world.begin_as(world::request(200), size_min(0), 0);
    assert!(matches!(&reply, Reply::Refused(refusal) if refusal.reason == Reason::FeatureLevel), "{reply}");
    fixture.world.state.meta.settings.commit_bytes_min = 0;
    assert!(!commits(&fixture, deletion(&fixture, 0)));
}

#[test]
fn a_refused_check_leads_to_a_copy_unless_a_volume_is_damaged() {
    for reason in [Reason::Qcow2Unsupported, Reason::VolumeShared, Reason::HashMismatch] {
        let mut fixture = with_snapshots(&["one"]);
        let before = chain(&fixture);
        let txn = delete_base(&mut fixture, 0);
        while !fixture.world.phase(txn).is_final() && action(&fixture, txn).is_some() {
            answer(&mut fixture, txn, refused(reason));
            fixture.world.pass(20_000);
        }
        let after = chain(&fixture);
        assert_eq!(after[0].fault().is_some(), reason == Reason::HashMismatch);
        assert_eq!(Vec::from_iter(after.into_iter().map(|row| Volume { check: None, ..row })), before);
        if reason == Reason::HashMismatch {
            assert_eq!(fixture.world.refusal_of(txn).reason, reason);
        } else {
            fixture.succeed(txn);
            assert_eq!(chain(&fixture)[0].id, before[1].id);
        }
    }
}

#[test]
fn an_abort_of_the_check_changes_nothing() {
    let mut fixture = with_snapshots(&["one"]);
    let before = chain(&fixture);
    let txn = delete_base(&mut fixture, 0);
    fixture.world.apply(abort(txn));
    assert_eq!(fixture.world.refusal_of(txn).reason, Reason::Aborted);
    assert_eq!(chain(&fixture), before);
}

#[test]
fn an_abort_waits_for_a_sync_and_leaves_a_volume_that_can_only_be_deleted() {
    let mut fixture = with_snapshots(&["one"]);
    let volume = chain(&fixture)[0].id;
    let txn = delete_base(&mut fixture, 1);
    fixture.world.apply(abort(txn));
    assert!(fixture.step(txn).stop);
    answer(&mut fixture, txn, Report::Stopped);
    fixture.world.pass(2_000);
    assert_eq!(action(&fixture, txn), Some(CommitAction::Settle));
    fixture.succeed(txn);
    assert!(fixture.world.refusal_of(txn).hint.to_string().ends_with(&format!("sdm snapshot delete vm {volume}")));
    for spec in [Spec::RevertSnapshot { disk: fixture.disk, volume, discard_newer: true }, clone_of(&fixture, volume)] {
        let txn = fixture.world.begin(spec);
        assert_eq!(fixture.world.refusal_of(txn).reason, Reason::SnapshotNotFound);
    }
    assert!(fixture.world.state.events_after(0).any(|event| format!("{event:?}").contains("snapshot one deleted")));
    // The aborted commit has taken the last space.
    fixture.world.reach(fixture.worker, fixture.domain, 0);
    fixture.commit(deletion(&fixture, 0));
    assert_eq!(chain(&fixture).len(), 1);
}

#[test]
fn another_host_continues_only_after_the_writer_is_fenced() {
    for steps in [1, 2] {
        let mut fixture = with_snapshots(&["one"]);
        let txn = delete_base(&mut fixture, steps);
        let Fixture { mut world, worker, domain, .. } = fixture;
        let other = world.open_worker("w2", "p1");
        world.reach(other, domain, 1 << 40);
        world.apply(Command::ExpireSessions { sessions: vec![worker] });
        let has_moved = |world: &World| world.assignments("w2").iter().any(|assignment| assignment.txn == txn);
        world.pass(5_000);
        assert!(!has_moved(&world));
        world.begin(Spec::Worker(WorkerChange::ConfirmDown { worker: worker_id("w1"), session: worker.id }));
        world.pass(5_000);
        assert!(has_moved(&world));
    }
}

#[test]
fn the_old_chain_stays_only_if_no_attempt_can_have_marked_the_new_one() {
    for has_earlier_attempt in [false, true] {
        let mut fixture = with_snapshots(&["one"]);
        let txn = delete_base(&mut fixture, 2);
        if has_earlier_attempt {
            answer(&mut fixture, txn, Report::Stopped);
            fixture.world.pass(2_000);
        }
        answer(&mut fixture, txn, refused(Reason::VolumeInUse));
        assert_eq!(fixture.world.phase(txn).as_str(), if has_earlier_attempt { "running" } else { "aborted" });
    }
}

#[test]
fn a_sync_commits_into_the_first_anchor_but_never_into_a_point() {
    let mut fixture = syncs::Fixture::new("1");
    syncs::commit(&mut fixture.world, size_min(0));
    fixture.set(PolicyChange { keep_replaced_s: Some(0), ..Default::default() }, false);
    fixture.world.increment_bytes = Some(1 << 20);
    fixture.sync();
    for _ in 0..5 {
        assert_eq!(fixture.sync(), [(1, false); 2]);
        assert_eq!(fixture.snapshots(fixture.disks[0]).len(), 1);
        assert!(fixture.world.state.chain(fixture.target(0)).all(|row| !row.overwritten));
    }
    assert!(!fixture.points().contains(&1));
}

#[test]
fn a_sync_keeps_the_first_anchor_instead_of_copying_it() {
    let mut fixture = syncs::Fixture::new("5");
    syncs::commit(&mut fixture.world, size_min(0));
    fixture.sync();
    let mut deletions = 0;
    fixture.sync_with(|spec, _| {
        let is_deletion = matches!(spec, Spec::DeleteSnapshot { .. });
        deletions += usize::from(is_deletion);
        is_deletion.then(|| refused(Reason::Qcow2Unsupported))
    });
    assert_eq!(deletions, fixture.disks.len(), "only the checks have run");
    assert_eq!(fixture.snapshots(fixture.disks[0]).len(), 2);
    assert_eq!(syncs::replica(&fixture.world).last_task.as_ref().unwrap().cleanup_error, None);
    fixture.sync();
    assert_eq!(fixture.snapshots(fixture.disks[0]).len(), 1);
}

#[test]
fn a_full_domain_names_the_space_that_the_commit_needs() {
    let mut fixture = with_snapshots(&["one"]);
    fixture.world.reach(fixture.worker, fixture.domain, 0);
    let before = chain(&fixture);
    let txn = delete_base(&mut fixture, 0);
    let refusal = fixture.world.refusal_of(txn);
    assert!(refusal.to_string().contains(&format!("lacks {} bytes", before[1].allocated_bytes)), "{refusal}");
    assert_eq!(chain(&fixture), before);
}

#[test]
fn a_point_can_be_held_while_a_sync_commits_into_an_anchor() {
    let mut fixture = syncs::Fixture::new("5");
    syncs::commit(&mut fixture.world, size_min(0));
    fixture.sync();
    syncs::commit(&mut fixture.world, syncs::sync_at(1 << 20, false));
    loop {
        match syncs::replica(&fixture.world).task.as_ref().expect("a task").step {
            None => _ = fixture.world.apply(Command::AdvanceReplica { name: name("r"), unix_ms: 0, refusal: None }),
            Some(step) if fixture.world.state.txns.get(&step).unwrap().commits_down => break,
            Some(step) => fixture.world.step_of(step),
        }
    }
    let hold = vec![syncs::replica(&fixture.world).points[0].name.clone()];
    fixture.set(PolicyChange { hold, ..Default::default() }, false);
}
