//! Guests that are paused or frozen, and what a snapshot records about its freeze.

use crate::live::fixture::LiveFixture;
use crate::live::fixture::VM;
use crate::live::fixture::report_guest;
use crate::live::fixture::result;
use crate::live::fixture::snapshot_vm;
use crate::live::fixture::snapshot_vm_with;
use sdm_state::runs;
use sdm_state::runs::Condition;
use sdm_state::tables::events::Kind;
use sdm_state::tables::runs::Halt;
use sdm_state::tables::txn::live::FreezeOptions;
use sdm_state::tables::txn::live::LiveOutcome::Applied;
use sdm_state::tables::txn::live::LiveOutcome::Ready;
use sdm_state::tables::work::Report;

fn shown(fixture: &LiveFixture) -> (&'static str, Option<Condition>) {
    let (state, run) = (&fixture.world.state, fixture.world.state.runs.get(&VM).unwrap());
    (runs::shown_state(state, run).0, runs::condition(state, run))
}

fn events(fixture: &LiveFixture, kind: Kind) -> usize {
    fixture.world.state.events.values().filter(|event| event.kind == kind).count()
}

#[test]
fn each_change_of_a_guest_is_one_event() {
    let mut fixture = LiveFixture::new();
    for _ in 0..2 {
        report_guest(&mut fixture.world, Some(Halt::NoSpace));
    }
    assert_eq!(shown(&fixture), ("paused", Some(Condition::Reported(Halt::NoSpace))));
    report_guest(&mut fixture.world, Some(Halt::Frozen));
    assert_eq!(shown(&fixture).0, "frozen");
    report_guest(&mut fixture.world, None);
    assert_eq!(shown(&fixture), ("running", None));
    assert_eq!([Kind::VmPaused, Kind::VmFrozen, Kind::VmResumed].map(|kind| events(&fixture, kind)), [1; 3]);
}

#[test]
fn a_lost_worker_may_have_left_its_guest_frozen_or_paused() {
    let mut fixture = LiveFixture::new();
    fixture.begin(snapshot_vm("s"));
    assert_eq!(shown(&fixture), ("running", None));
    fixture.world.lose("w1");
    assert_eq!((shown(&fixture), events(&fixture, Kind::VmFrozen)), (("unknown", Some(Condition::LostInSnapshot)), 1));

    let mut fixture = LiveFixture::new();
    let txn = fixture.begin(fixture.move_root());
    fixture.answer(txn, Ready);
    fixture.world.lose("w1");
    assert_eq!((shown(&fixture), events(&fixture, Kind::VmPaused)), (("unknown", Some(Condition::LostInSwitch)), 1));

    let mut fixture = LiveFixture::new();
    fixture.begin(fixture.move_root());
    fixture.world.lose("w1");
    assert_eq!(shown(&fixture), ("unknown", None));
}

#[test]
fn a_snapshot_records_whether_the_guest_was_frozen() {
    let mut fixture = LiveFixture::new();
    let options = FreezeOptions { required: true, timeout_ms: 2_000 };
    let txn = fixture.begin(snapshot_vm_with("frozen", options));
    assert_eq!((fixture.order(txn).require_freeze, fixture.order(txn).freeze_timeout_ms), (true, 2_000));
    fixture.answer(txn, Applied);
    assert!(fixture.txn(txn).live().unwrap().warning.is_none());

    let txn = fixture.begin(snapshot_vm("busy"));
    let Report::Live(mut failed) = result(&fixture.world.state, &fixture.order(txn), Applied) else {
        panic!("not a live result")
    };
    (failed.frozen, failed.note) = (false, "the freeze failed".into());
    fixture.report(txn, Report::Live(failed));
    assert!(fixture.txn(txn).live().unwrap().warning.is_some());

    let volumes = fixture.root().volumes;
    let snapshots = volumes.iter().filter_map(|id| fixture.world.state.volumes.get(id)?.snapshot.as_ref());
    assert_eq!(Vec::from_iter(snapshots.map(|snapshot| snapshot.frozen)), [None, Some(true), Some(false)]);
}
