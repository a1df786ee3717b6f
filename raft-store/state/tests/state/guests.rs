//! Guests that are paused or frozen, and what a snapshot records about its freeze.

use crate::live_scene::LiveScene;
use crate::live_scene::VM;
use crate::live_scene::report_guest;
use crate::live_scene::result;
use crate::live_scene::snapshot_vm;
use crate::live_scene::snapshot_vm_with;
use sdm_state::runs;
use sdm_state::runs::Condition;
use sdm_state::tables::events::Kind;
use sdm_state::tables::runs::Halt;
use sdm_state::tables::txn::live::FreezeOptions;
use sdm_state::tables::txn::live::LiveOutcome::Applied;
use sdm_state::tables::txn::live::LiveOutcome::Ready;
use sdm_state::tables::work::Report;

fn shown(scene: &LiveScene) -> (&'static str, Option<Condition>) {
    let (state, run) = (&scene.world.state, scene.world.state.runs.get(&VM).unwrap());
    (runs::shown_state(state, run).0, runs::condition(state, run))
}

fn events(scene: &LiveScene, kind: Kind) -> usize {
    scene.world.state.events.values().filter(|event| event.kind == kind).count()
}

#[test]
fn each_change_of_a_guest_is_one_event() {
    let mut scene = LiveScene::new();
    for _ in 0..2 {
        report_guest(&mut scene.world, Some(Halt::NoSpace));
    }
    assert_eq!(shown(&scene), ("paused", Some(Condition::Reported(Halt::NoSpace))));
    report_guest(&mut scene.world, Some(Halt::Frozen));
    assert_eq!(shown(&scene).0, "frozen");
    report_guest(&mut scene.world, None);
    assert_eq!(shown(&scene), ("running", None));
    assert_eq!([Kind::VmPaused, Kind::VmFrozen, Kind::VmResumed].map(|kind| events(&scene, kind)), [1; 3]);
}

#[test]
fn a_lost_worker_may_have_left_its_guest_frozen_or_paused() {
    let mut scene = LiveScene::new();
    scene.begin(snapshot_vm("s"));
    assert_eq!(shown(&scene), ("running", None));
    scene.world.lose("w1");
    assert_eq!((shown(&scene), events(&scene, Kind::VmFrozen)), (("unknown", Some(Condition::LostInSnapshot)), 1));

    let mut scene = LiveScene::new();
    let txn = scene.begin(scene.move_root());
    scene.answer(txn, Ready);
    scene.world.lose("w1");
    assert_eq!((shown(&scene), events(&scene, Kind::VmPaused)), (("unknown", Some(Condition::LostInSwitch)), 1));

    let mut scene = LiveScene::new();
    scene.begin(scene.move_root());
    scene.world.lose("w1");
    assert_eq!(shown(&scene), ("unknown", None));
}

#[test]
fn a_snapshot_records_whether_the_guest_was_frozen() {
    let mut scene = LiveScene::new();
    let options = FreezeOptions { required: true, timeout_ms: 2_000 };
    let txn = scene.begin(snapshot_vm_with("frozen", options));
    assert_eq!((scene.order(txn).require_freeze, scene.order(txn).freeze_timeout_ms), (true, 2_000));
    scene.answer(txn, Applied);
    assert!(scene.txn(txn).live().unwrap().warning.is_none());

    let txn = scene.begin(snapshot_vm("busy"));
    let Report::Live(mut failed) = result(&scene.world.state, &scene.order(txn), Applied) else {
        panic!("not a live result")
    };
    (failed.frozen, failed.note) = (false, "the freeze failed".into());
    scene.report(txn, Report::Live(failed));
    assert!(scene.txn(txn).live().unwrap().warning.is_some());

    let volumes = scene.root().volumes;
    let snapshots = volumes.iter().filter_map(|id| scene.world.state.volumes.get(id)?.snapshot.as_ref());
    assert_eq!(Vec::from_iter(snapshots.map(|snapshot| snapshot.frozen)), [None, Some(true), Some(false)]);
}
