//! Tests the deletion of snapshots under a running VM: the choice of method, snapshot ids, aborts and the end of the run.

use crate::live_scene::begin_run;
use crate::live_scene::end_run;
use crate::world;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::order::LiveOrder;
use sdm_proto::order::Order;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::catalog::Volume;
use sdm_state::tables::runs::BeginKind;
use sdm_state::tables::txn::Phase;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::gc_spec::GarbageOrder;
use sdm_state::tables::txn::live::LiveOutcome;
use sdm_state::tables::txn::live::LiveResult;
use sdm_state::tables::txn::live::Stage;
use sdm_state::tables::work::Report;
use sdm_state::tables::work::VolumeResult;
use world::Scene;
use world::name;

const MIB: u64 = 1 << 20;

/// A raw disk with these snapshots, which a VM writes.
fn running(snapshots: &[&str]) -> Scene {
    let mut scene = Scene::new();
    for snapshot in snapshots {
        scene.commit(create(&scene, snapshot));
    }
    start_vm(&mut scene);
    scene
}

fn start_vm(scene: &mut Scene) {
    assert!(matches!(begin_run(&mut scene.world, "w1", &[scene.disk], BeginKind::Start), Reply::Run(_)));
}

fn chain(scene: &Scene) -> Vec<Volume> {
    let ids = &scene.world.state.disks.get(&scene.disk).unwrap().volumes;
    ids.iter().map(|id| scene.world.state.volumes.get(id).unwrap().clone()).collect()
}

fn ids(scene: &Scene) -> Vec<VolumeId> {
    chain(scene).iter().map(|row| row.id).collect()
}

fn create(scene: &Scene, snapshot: &str) -> Spec {
    Spec::CreateSnapshot { disk: scene.disk, name: name(snapshot), description: String::new() }
}

fn delete(scene: &Scene, snapshot: VolumeId) -> Spec {
    Spec::DeleteSnapshot { disk: scene.disk, volume: snapshot, in_place: false }
}

fn export(scene: &Scene, snapshot: VolumeId) -> Spec {
    Spec::ExportChain { disk: scene.disk, snapshot: Some(snapshot), collapse: true, format: None, form: None }
}

fn clone_of(scene: &Scene, snapshot: VolumeId) -> Spec {
    Spec::CloneLinked { disk: scene.disk, snapshot: Some(snapshot), name: name("clone"), description: String::new() }
}

fn order(scene: &Scene, txn: TxnId) -> LiveOrder {
    match scene.step(txn).order {
        Order::Live(order) => order,
        other => panic!("not a live order: {other:?}"),
    }
}

fn answer(scene: &mut Scene, txn: TxnId, outcome: LiveOutcome, volumes: Vec<VolumeResult>) {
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
    scene.world.report(scene.worker, scene.step(txn).token, Report::Live(result.into()));
}

fn unchanged() -> LiveOutcome {
    LiveOutcome::Unchanged(Refusal::new(Class::Aborted, Reason::BlockJobFailed, "the job failed"))
}

/// Begins the operation and finishes its build.
fn begin(scene: &mut Scene, spec: Spec) -> TxnId {
    let txn = scene.world.begin(spec);
    scene.succeed(txn);
    txn
}

/// Lets every stage succeed, and returns them.
fn finish(scene: &mut Scene, txn: TxnId) -> Vec<Stage> {
    let mut stages = Vec::new();
    while !scene.world.phase(txn).is_final() {
        let order = order(scene, txn);
        let is_active = order.volume.is_some() && ids(scene).iter().rev().nth(1).map(|id| id.uuid()) == order.volume;
        let stage = scene.world.state.txns.get(&txn).unwrap().live().unwrap().stage;
        let outcome = if stage == Stage::Commit && is_active { LiveOutcome::Ready } else { LiveOutcome::Applied };
        answer(scene, txn, outcome, Vec::new());
        stages.push(stage);
    }
    assert!(matches!(scene.world.phase(txn), Phase::Committed(_)), "{:?}", scene.world.phase(txn));
    stages
}

fn run(scene: &mut Scene, spec: impl FnOnce(&Scene) -> Spec) -> Vec<Stage> {
    let txn = begin(scene, spec(scene));
    finish(scene, txn)
}

fn refusal(scene: &mut Scene, spec: impl FnOnce(&Scene) -> Spec) -> Refusal {
    let txn = scene.world.begin(spec(scene));
    scene.world.refusal_of(txn).clone()
}

#[test]
fn the_backup_cycle_keeps_the_raw_volume_and_never_reuses_a_snapshot_id() {
    let mut scene = running(&[]);
    let (base, mut seen) = (ids(&scene), Vec::new());
    for _ in 0..3 {
        run(&mut scene, |scene| create(scene, "nightly"));
        let id = chain(&scene)[0].snapshot_id().unwrap();
        assert_eq!(id == base[0], seen.is_empty());
        for old in &seen {
            assert_eq!(refusal(&mut scene, |scene| delete(scene, *old)).class, Class::NotFound);
        }
        scene.commit(export(&scene, id));
        assert_eq!(run(&mut scene, |scene| delete(scene, id)), [Stage::Commit, Stage::Switch, Stage::Relink]);
        let [leaf] = &chain(&scene)[..] else { panic!("{:?}", chain(&scene)) };
        assert_eq!((leaf.id, leaf.format, leaf.has_checksum(), &leaf.snapshot), (base[0], Format::Raw, false, &None));
        seen.push(id);
    }
}

#[test]
fn a_commit_moves_the_newer_snapshot_and_waiting_requests_follow_it() {
    let mut scene = running(&["a", "b"]);
    let [a, b, leaf] = &chain(&scene)[..] else { panic!() };
    let txn = begin(&mut scene, Spec::DeleteSnapshot { disk: a.disk, volume: a.id, in_place: true });
    assert_eq!((&chain(&scene)[0].snapshot, chain(&scene)[0].has_checksum()), (&None, false));
    let [of_a, again, of_b] =
        [export(&scene, a.id), delete(&scene, a.id), export(&scene, b.id)].map(|spec| scene.world.begin(spec));
    assert_eq!(finish(&mut scene, txn), [Stage::Commit, Stage::Relink]);

    assert_eq!(ids(&scene), [a.id, leaf.id]);
    let (moved, was) = (chain(&scene)[0].snapshot.clone().unwrap(), b.snapshot.clone().unwrap());
    assert_eq!((moved.id, moved.name, moved.created_ms, moved.txn), (Some(b.id), was.name, was.created_ms, was.txn));
    for txn in [of_a, again] {
        assert_eq!(scene.world.refusal_of(txn).reason, Reason::SnapshotNotFound);
    }
    assert!(matches!(scene.step(of_b).order, Order::SendPlacement(order) if order.volumes[0].volume == a.id.uuid()));
}

#[test]
fn a_deletion_waits_for_a_running_export() {
    let mut scene = running(&["a"]);
    let before = chain(&scene);
    let reader = scene.world.begin(export(&scene, before[0].id));
    let txn = scene.world.begin(delete(&scene, before[0].id));
    assert!(matches!(scene.world.phase(txn), Phase::Waiting { .. }));
    assert_eq!(chain(&scene), before);
    scene.succeed(reader);
    assert_eq!(scene.world.phase(txn), &Phase::Running);
}

#[test]
fn a_small_snapshot_is_pulled_and_a_large_one_receives_the_leaf() {
    for (allocated_bytes, first) in [(MIB, Stage::Pull), (100 * MIB, Stage::Commit)] {
        let mut scene = running(&["base"]);
        let (volume, spec) = (ids(&scene)[1], create(&scene, "top"));
        let txn = begin(&mut scene, spec);
        let measured =
            VolumeResult { volume, virtual_size: MIB, file_size: MIB, allocated_bytes, blake3: None, digest: None };
        answer(&mut scene, txn, LiveOutcome::Applied, vec![measured]);
        let before = ids(&scene);
        assert_eq!(run(&mut scene, |scene| delete(scene, volume))[0], first);
        assert_eq!(ids(&scene), [before[0], if first == Stage::Pull { before[2] } else { volume }]);
    }
}

#[test]
fn a_shared_volume_is_never_written() {
    let mut scene = running(&["a", "b"]);
    let before = chain(&scene);
    scene.commit(clone_of(&scene, before[0].id));
    let is_refused =
        |scene: &mut Scene| refusal(scene, |scene| delete(scene, before[0].id)).reason == Reason::SharedVolume;
    assert!(is_refused(&mut scene));
    let clone = scene.world.state.disk_named(&name("clone")).unwrap().id;
    scene.commit(Spec::Garbage(GarbageOrder::SetRetention { domain: scene.domain, retention_ms: Some(60_000) }));
    scene.commit(Spec::DeleteDisk { disk: clone });
    assert!(is_refused(&mut scene), "the trash shares it");

    run(&mut scene, |scene| delete(scene, before[1].id));
    assert_eq!(run(&mut scene, |scene| delete(scene, before[0].id)), [Stage::Pull, Stage::Relink]);
    assert_eq!(scene.world.state.volumes.get(&before[0].id).unwrap().blake3, before[0].blake3);
}

#[test]
fn garbage_on_hold_is_never_written() {
    let mut scene = running(&["a"]);
    let (base, garbage) = (ids(&scene)[0], scene.world.state.garbage.values().next().unwrap().id);
    scene.commit(Spec::Garbage(GarbageOrder::Hold { garbage, reason: "evidence".into() }));
    assert_eq!(refusal(&mut scene, |scene| delete(scene, base)).reason, Reason::SharedVolume);
    scene.commit(Spec::Garbage(GarbageOrder::Unhold { garbage }));
    run(&mut scene, |scene| delete(scene, base));
}

#[test]
fn an_aborted_commit_leaves_a_layer_that_can_only_be_deleted() {
    let mut scene = running(&["a"]);
    let before = ids(&scene);
    let spec = delete(&scene, before[0]);
    let txn = begin(&mut scene, spec.clone());
    answer(&mut scene, txn, unchanged(), Vec::new());
    assert!(scene.world.refusal_of(txn).hint.to_string().ends_with(&format!("sdm snapshot delete vm {}", before[0])));
    assert_eq!((ids(&scene), &chain(&scene)[0].snapshot), (before.clone(), &None));

    end_run(&mut scene.world, false);
    let revert = Spec::RevertSnapshot { disk: scene.disk, volume: before[0], discard_newer: true };
    for reader in [export(&scene, before[0]), clone_of(&scene, before[0]), revert] {
        assert_eq!(refusal(&mut scene, |_| reader).reason, Reason::SnapshotNotFound);
    }
    scene.commit(spec);
    assert_eq!(chain(&scene).iter().map(|row| row.format).collect::<Vec<_>>(), [Format::Raw]);
}

#[test]
fn a_commit_grows_the_base_and_needs_the_space() {
    let mut scene = Scene::new();
    scene.commit(create(&scene, "a"));
    scene.commit(Spec::ResizeDisk { disk: scene.disk, size: 8 * MIB });
    start_vm(&mut scene);
    let base = ids(&scene)[0];
    let plan = scene.world.state.dry_run(&delete(&scene, base), None).unwrap();
    assert_eq!(plan.placements[0].reserved_bytes, chain(&scene)[1].allocated_bytes);
    assert!(plan.warnings.iter().any(|warning| warning.contains("destroyed")), "{plan:?}");

    scene.world.reach(scene.worker, scene.domain, 0);
    assert_eq!(refusal(&mut scene, |scene| delete(scene, base)).reason, Reason::NoSpace);
    assert!(chain(&scene)[0].snapshot.is_some());
    scene.world.reach(scene.worker, scene.domain, 1 << 39);
    run(&mut scene, |scene| delete(scene, base));
    assert_eq!(chain(&scene).iter().map(|row| (row.id, row.virtual_size)).collect::<Vec<_>>(), [(base, 8 * MIB)]);
}

#[test]
fn after_the_run_a_worker_restores_the_backing_name_under_the_lease_even_if_an_abort_comes_first() {
    let mut scene = Scene::new();
    scene.world.with_sanlock(scene.domain, &["w1"]);
    scene.commit(create(&scene, "a"));
    start_vm(&mut scene);
    let before = chain(&scene);
    let txn = begin(&mut scene, Spec::DeleteSnapshot { disk: before[0].disk, volume: before[0].id, in_place: true });
    assert_eq!((order(&scene, txn).action, order(&scene, txn).run_ended), (sdm_proto::order::LiveAction::Pull, false));
    end_run(&mut scene.world, false);
    let gone = Refusal::new(Class::Precondition, Reason::VmNotRunning, "the VM does not run");
    scene.world.report(scene.worker, scene.step(txn).token, Report::Refused(gone));
    assert!(order(&scene, txn).run_ended);
    let resource = scene.step(txn).lease.unwrap().resource;
    assert!(matches!(resource, sdm_proto::order::Resource::Volume { volume, .. } if volume == before[1].id.uuid()));
    scene.world.apply(Command::Abort { txn, reason: "impatience".into() });
    assert_eq!(scene.world.phase(txn), &Phase::Running);
    answer(&mut scene, txn, unchanged(), Vec::new());
    assert!(matches!(scene.world.phase(txn), Phase::Aborted(_)));
    assert_eq!(chain(&scene), before);
}

#[test]
fn a_commit_that_is_refused_before_its_job_keeps_the_snapshot() {
    let mut scene = running(&["a", "b"]);
    let (before, spec) = (chain(&scene), delete(&scene, ids(&scene)[0]));
    let txn = begin(&mut scene, spec);
    assert_eq!(chain(&scene)[0].snapshot, None);
    let Report::Live(mut result) = crate::live_scene::result(&scene.world.state, &order(&scene, txn), unchanged())
    else {
        panic!()
    };
    (result.untouched, result.volumes) = (true, Vec::new());
    scene.world.report(scene.worker, scene.step(txn).token, Report::Live(result));
    assert!(!scene.world.refusal_of(txn).hint.to_string().contains("no longer exists"));
    assert_eq!(chain(&scene), before);
}
