//! Tests the deletion of snapshots under a running VM: the choice of method, snapshot ids, aborts and the end of the run.

use crate::live::fixture::begin_run;
use crate::live::fixture::end_run;
use crate::world;
use crate::world::member;
use sdm_proto::ids::ClusterId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::order::LiveOrder;
use sdm_proto::order::Order;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::RestoreAs;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::catalog::Volume;
use sdm_state::tables::cluster::restore::GrownVolume;
use sdm_state::tables::cluster::restore::Reconcile;
use sdm_state::tables::runs::BeginKind;
use sdm_state::tables::txn::Phase;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::gc_spec::GarbageOrder;
use sdm_state::tables::txn::live::LiveOutcome;
use sdm_state::tables::txn::live::LiveResult;
use sdm_state::tables::txn::live::Stage;
use sdm_state::tables::work::Report;
use sdm_state::tables::work::VolumeResult;
use world::Fixture;
use world::name;

const MIB: u64 = 1 << 20;

/// A raw disk with these snapshots, which a VM writes.
fn running(snapshots: &[&str]) -> Fixture {
    let mut fixture = Fixture::new();
    for snapshot in snapshots {
        fixture.commit(create(&fixture, snapshot));
    }
    start_vm(&mut fixture);
    fixture
}

fn start_vm(fixture: &mut Fixture) {
    assert!(matches!(begin_run(&mut fixture.world, "w1", &[fixture.disk], BeginKind::Start), Reply::Run(_)));
}

fn chain(fixture: &Fixture) -> Vec<Volume> {
    let ids = &fixture.world.state.disks.get(&fixture.disk).unwrap().volumes;
    ids.iter().map(|id| fixture.world.state.volumes.get(id).unwrap().clone()).collect()
}

fn ids(fixture: &Fixture) -> Vec<VolumeId> {
    chain(fixture).iter().map(|row| row.id).collect()
}

fn create(fixture: &Fixture, snapshot: &str) -> Spec {
    Spec::CreateSnapshot { disk: fixture.disk, name: name(snapshot), description: String::new() }
}

fn delete(fixture: &Fixture, snapshot: VolumeId) -> Spec {
    Spec::DeleteSnapshot { disk: fixture.disk, volume: snapshot, in_place: false }
}

fn export(fixture: &Fixture, snapshot: VolumeId) -> Spec {
    Spec::ExportChain { disk: fixture.disk, snapshot: Some(snapshot), collapse: true, format: None, form: None }
}

fn clone_of(fixture: &Fixture, snapshot: VolumeId) -> Spec {
    Spec::CloneLinked { disk: fixture.disk, snapshot: Some(snapshot), name: name("clone"), description: String::new() }
}

fn order(fixture: &Fixture, txn: TxnId) -> LiveOrder {
    match fixture.step(txn).order {
        Order::Live(order) => order,
        other => panic!("not a live order: {other:?}"),
    }
}

fn answer(fixture: &mut Fixture, txn: TxnId, outcome: LiveOutcome, volumes: Vec<VolumeResult>) {
    let result = LiveResult {
        outcome,
        device: None,
        switched: None,
        untouched: false,
        volumes,
        bytes: 0,
        frozen: false,
        note: "".into(),
    };
    fixture.world.report(fixture.worker, fixture.step(txn).token, Report::Live(result.into()));
}

fn unchanged() -> LiveOutcome {
    LiveOutcome::Unchanged(Refusal::new(Class::Aborted, Reason::BlockJobFailed, "the job failed"))
}

/// Begins the operation and finishes its build.
fn begin(fixture: &mut Fixture, spec: Spec) -> TxnId {
    let txn = fixture.world.begin(spec);
    fixture.succeed(txn);
    txn
}

/// Lets every stage succeed, and returns them.
fn finish(fixture: &mut Fixture, txn: TxnId) -> Vec<Stage> {
    let mut stages = Vec::new();
    while !fixture.world.phase(txn).is_final() {
        let order = order(fixture, txn);
        let is_active = order.volume.is_some() && ids(fixture).iter().rev().nth(1).map(|id| id.uuid()) == order.volume;
        let stage = fixture.world.state.txns.get(&txn).unwrap().live().unwrap().stage;
        let outcome = if stage == Stage::Commit && is_active { LiveOutcome::Ready } else { LiveOutcome::Applied };
        answer(fixture, txn, outcome, Vec::new());
        stages.push(stage);
    }
    assert!(matches!(fixture.world.phase(txn), Phase::Committed(_)), "{:?}", fixture.world.phase(txn));
    stages
}

fn run(fixture: &mut Fixture, spec: impl FnOnce(&Fixture) -> Spec) -> Vec<Stage> {
    let txn = begin(fixture, spec(fixture));
    finish(fixture, txn)
}

fn refusal(fixture: &mut Fixture, spec: impl FnOnce(&Fixture) -> Spec) -> Refusal {
    let txn = fixture.world.begin(spec(fixture));
    fixture.world.refusal_of(txn).clone()
}

#[test]
fn the_backup_cycle_keeps_the_raw_volume_and_never_reuses_a_snapshot_id() {
    let mut fixture = running(&[]);
    let (base, mut seen) = (ids(&fixture), Vec::new());
    for _ in 0..3 {
        run(&mut fixture, |fixture| create(fixture, "nightly"));
        let id = chain(&fixture)[0].snapshot_id().unwrap();
        assert_eq!(id == base[0], seen.is_empty());
        for old in &seen {
            assert_eq!(refusal(&mut fixture, |fixture| delete(fixture, *old)).class, Class::NotFound);
        }
        fixture.commit(export(&fixture, id));
        assert_eq!(run(&mut fixture, |fixture| delete(fixture, id)), [Stage::Commit, Stage::Switch, Stage::Relink]);
        let [leaf] = &chain(&fixture)[..] else { panic!("{:?}", chain(&fixture)) };
        assert_eq!((leaf.id, leaf.format, leaf.has_checksum(), &leaf.snapshot), (base[0], Format::Raw, false, &None));
        seen.push(id);
    }
}

#[test]
fn a_commit_moves_the_newer_snapshot_and_waiting_requests_follow_it() {
    let mut fixture = running(&["a", "b"]);
    let [a, b, leaf] = &chain(&fixture)[..] else { panic!() };
    let txn = begin(&mut fixture, Spec::DeleteSnapshot { disk: a.disk, volume: a.id, in_place: true });
    assert_eq!((&chain(&fixture)[0].snapshot, chain(&fixture)[0].has_checksum()), (&None, false));
    let [of_a, again, of_b] =
        [export(&fixture, a.id), delete(&fixture, a.id), export(&fixture, b.id)].map(|spec| fixture.world.begin(spec));
    assert_eq!(finish(&mut fixture, txn), [Stage::Commit, Stage::Relink]);

    assert_eq!(ids(&fixture), [a.id, leaf.id]);
    let (moved, was) = (chain(&fixture)[0].snapshot.clone().unwrap(), b.snapshot.clone().unwrap());
    assert_eq!((moved.id, moved.name, moved.created_ms, moved.txn), (Some(b.id), was.name, was.created_ms, was.txn));
    for txn in [of_a, again] {
        assert_eq!(fixture.world.refusal_of(txn).reason, Reason::SnapshotNotFound);
    }
    assert!(matches!(fixture.step(of_b).order, Order::SendPlacement(order) if order.volumes[0].volume == a.id.uuid()));
}

#[test]
fn a_deletion_waits_for_a_running_export() {
    let mut fixture = running(&["a"]);
    let before = chain(&fixture);
    let reader = fixture.world.begin(export(&fixture, before[0].id));
    let txn = fixture.world.begin(delete(&fixture, before[0].id));
    assert!(matches!(fixture.world.phase(txn), Phase::Waiting { .. }));
    assert_eq!(chain(&fixture), before);
    fixture.succeed(reader);
    assert_eq!(fixture.world.phase(txn), &Phase::Running);
}

#[test]
fn a_small_snapshot_is_pulled_and_a_large_one_receives_the_leaf() {
    for (allocated_bytes, first) in [(MIB, Stage::Pull), (100 * MIB, Stage::Commit)] {
        let mut fixture = running(&["base"]);
        let (volume, spec) = (ids(&fixture)[1], create(&fixture, "top"));
        let txn = begin(&mut fixture, spec);
        let measured =
            VolumeResult { volume, virtual_size: MIB, file_size: MIB, allocated_bytes, blake3: None, digest: None };
        answer(&mut fixture, txn, LiveOutcome::Applied, vec![measured]);
        let before = ids(&fixture);
        assert_eq!(run(&mut fixture, |fixture| delete(fixture, volume))[0], first);
        assert_eq!(ids(&fixture), [before[0], if first == Stage::Pull { before[2] } else { volume }]);
    }
}

#[test]
fn a_shared_volume_is_never_written() {
    let mut fixture = running(&["a", "b"]);
    let before = chain(&fixture);
    fixture.commit(clone_of(&fixture, before[0].id));
    fixture.commit(delete(&fixture, before[0].id));
    assert_eq!((chain(&fixture).len(), &chain(&fixture)[0].snapshot), (3, &None), "only the name is gone");
    let is_refused = |fixture: &mut Fixture| {
        refusal(fixture, |fixture| delete(fixture, before[0].id)).reason == Reason::SharedVolume
    };
    assert!(is_refused(&mut fixture));
    let clone = fixture.world.state.disk_named(&name("clone")).unwrap().id;
    fixture.commit(Spec::Garbage(GarbageOrder::SetRetention { domain: fixture.domain, retention_ms: Some(60_000) }));
    fixture.commit(Spec::DeleteDisk { disk: clone });
    assert!(is_refused(&mut fixture), "the trash shares it");

    run(&mut fixture, |fixture| delete(fixture, before[1].id));
    assert_eq!(run(&mut fixture, |fixture| delete(fixture, before[0].id)), [Stage::Pull, Stage::Relink]);
    assert_eq!(fixture.world.state.volumes.get(&before[0].id).unwrap().blake3, before[0].blake3);
}

#[test]
fn garbage_on_hold_is_never_written() {
    let mut fixture = running(&["a"]);
    let (base, garbage) = (ids(&fixture)[0], fixture.world.state.garbage.values().next().unwrap().id);
    fixture.commit(Spec::Garbage(GarbageOrder::Hold { garbage, reason: "evidence".into() }));
    assert_eq!(refusal(&mut fixture, |fixture| delete(fixture, base)).reason, Reason::SharedVolume);
    fixture.commit(Spec::Garbage(GarbageOrder::Unhold { garbage }));
    run(&mut fixture, |fixture| delete(fixture, base));
}

#[test]
fn an_aborted_commit_leaves_a_layer_that_can_only_be_deleted() {
    let mut fixture = running(&["a"]);
    let before = ids(&fixture);
    let spec = delete(&fixture, before[0]);
    let txn = begin(&mut fixture, spec.clone());
    answer(&mut fixture, txn, unchanged(), Vec::new());
    assert!(fixture.world.refusal_of(txn).hint.to_string().ends_with(&format!("sdm snapshot delete vm {}", before[0])));
    assert_eq!((ids(&fixture), &chain(&fixture)[0].snapshot), (before.clone(), &None));

    end_run(&mut fixture.world, false);
    let revert = Spec::RevertSnapshot { disk: fixture.disk, volume: before[0], discard_newer: true };
    for reader in [export(&fixture, before[0]), clone_of(&fixture, before[0]), revert] {
        assert_eq!(refusal(&mut fixture, |_| reader).reason, Reason::SnapshotNotFound);
    }
    fixture.commit(spec);
    assert_eq!(chain(&fixture).iter().map(|row| row.format).collect::<Vec<_>>(), [Format::Raw]);
}

#[test]
fn a_commit_grows_the_base_and_needs_the_space() {
    let mut fixture = Fixture::new();
    fixture.commit(create(&fixture, "a"));
    fixture.commit(Spec::ResizeDisk { disk: fixture.disk, size: 8 * MIB });
    start_vm(&mut fixture);
    let base = ids(&fixture)[0];
    let plan = fixture.world.state.dry_run(&delete(&fixture, base), None).unwrap();
    assert_eq!(plan.placements[0].reserved_bytes, chain(&fixture)[1].allocated_bytes);
    assert!(plan.warnings.iter().any(|warning| warning.contains("destroyed")), "{plan:?}");

    fixture.world.reach(fixture.worker, fixture.domain, 0);
    assert_eq!(refusal(&mut fixture, |fixture| delete(fixture, base)).reason, Reason::NoSpace);
    assert!(chain(&fixture)[0].snapshot.is_some());
    fixture.world.reach(fixture.worker, fixture.domain, 1 << 39);
    run(&mut fixture, |fixture| delete(fixture, base));
    assert_eq!(chain(&fixture).iter().map(|row| (row.id, row.virtual_size)).collect::<Vec<_>>(), [(base, 8 * MIB)]);
}

#[test]
fn after_the_run_a_worker_restores_the_backing_name_under_the_lease_even_if_an_abort_comes_first() {
    let mut fixture = Fixture::new();
    fixture.world.with_sanlock(fixture.domain, &["w1"]);
    fixture.commit(create(&fixture, "a"));
    start_vm(&mut fixture);
    let before = chain(&fixture);
    let txn = begin(&mut fixture, Spec::DeleteSnapshot { disk: before[0].disk, volume: before[0].id, in_place: true });
    assert_eq!(
        (order(&fixture, txn).action, order(&fixture, txn).run_ended),
        (sdm_proto::order::LiveAction::Pull, false)
    );
    end_run(&mut fixture.world, false);
    let gone = Refusal::new(Class::Precondition, Reason::VmNotRunning, "the VM does not run");
    fixture.world.report(fixture.worker, fixture.step(txn).token, Report::Refused(gone));
    assert!(order(&fixture, txn).run_ended);
    let resource = fixture.step(txn).lease.unwrap().resource;
    assert!(matches!(resource, sdm_proto::order::Resource::Volume { volume, .. } if volume == before[1].id.uuid()));
    fixture.world.apply(Command::Abort { txn, reason: "impatience".into() });
    assert_eq!(fixture.world.phase(txn), &Phase::Running);
    answer(&mut fixture, txn, unchanged(), Vec::new());
    assert!(matches!(fixture.world.phase(txn), Phase::Aborted(_)));
    assert_eq!(chain(&fixture), before);
}

#[test]
fn a_commit_that_is_refused_before_its_job_keeps_the_snapshot() {
    let mut fixture = running(&["a", "b"]);
    let (before, spec) = (chain(&fixture), delete(&fixture, ids(&fixture)[0]));
    let txn = begin(&mut fixture, spec);
    assert_eq!(chain(&fixture)[0].snapshot, None);
    let Report::Live(mut result) =
        crate::live::fixture::result(&fixture.world.state, &order(&fixture, txn), unchanged())
    else {
        panic!()
    };
    (result.untouched, result.volumes) = (true, Vec::new());
    fixture.world.report(fixture.worker, fixture.step(txn).token, Report::Live(result));
    assert!(!fixture.world.refusal_of(txn).hint.to_string().contains("no longer exists"));
    assert_eq!(chain(&fixture), before);
}

#[test]
fn the_metadata_is_rewritten_after_an_aborted_commit() {
    let mut fixture = running(&["a", "b"]);
    let spec = delete(&fixture, ids(&fixture)[0]);
    let txn = begin(&mut fixture, spec);
    assert!(fixture.world.state.projections.is_empty());
    answer(&mut fixture, txn, unchanged(), Vec::new());
    let placement = fixture.world.state.disks.get(&fixture.disk).unwrap().placement;
    assert!(fixture.world.phase(txn).is_final() && fixture.world.state.projections.contains(&placement));
}

#[test]
fn a_restored_cluster_takes_the_length_of_a_base_that_a_commit_has_overwritten() {
    let mut fixture = running(&["a", "b"]);
    let spec = delete(&fixture, ids(&fixture)[0]);
    begin(&mut fixture, spec);
    let (before, world) = (chain(&fixture), &mut fixture.world);
    let (cluster_id, index) = (ClusterId::derive("restored", &[]), world.index);
    world.state = world.state.clone().restored(RestoreAs { cluster_id, member: member("r"), member_id: index, index });
    let longer = |row: &Volume| GrownVolume {
        volume: row.id,
        virtual_size: row.virtual_size,
        file_size: row.file_size + MIB,
        allocated_bytes: row.allocated_bytes,
    };
    world.apply(Command::Reconcile(Reconcile::GrownVolumes { volumes: before.iter().map(longer).collect() }));
    let added: Vec<_> = chain(&fixture).iter().zip(&before).map(|(new, old)| new.file_size - old.file_size).collect();
    assert_eq!(added, [MIB, 0, MIB], "the base, the snapshot b and the leaf");
}
