//! Tests what the cluster does about a QEMU whose mirror misses writes: pulls, the added leaf, and the warnings.

use crate::live::fixture::FAULTY_QEMU;
use crate::live::fixture::FIXED_QEMU;
use crate::live::fixture::LiveFixture;
use crate::live::fixture::VM;
use crate::live::fixture::assignment_of;
use crate::live::fixture::build;
use crate::live::fixture::end_run;
use crate::live::fixture::report_guest;
use crate::live::fixture::report_qemu;
use crate::live::fixture::too_slow;
use crate::world::World;
use crate::world::identity;
use crate::world::name;
use sdm_proto::feature_level::LEVEL_10;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::order::LiveAction;
use sdm_proto::reason::Reason;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::command::OpenSession;
use sdm_state::command::SessionOwner;
use sdm_state::pending_merges::due_merge;
use sdm_state::runs::Condition;
use sdm_state::runs::condition;
use sdm_state::runs::qemu::warnings;
use sdm_state::tables::catalog::Format;
use sdm_state::tables::catalog::Volume;
use sdm_state::tables::cluster::workers::WorkerIdentity;
use sdm_state::tables::runs::Halt;
use sdm_state::tables::txn::Phase;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::live::LiveOutcome;
use sdm_state::tables::txn::live::LiveOutcome::Applied;
use sdm_state::tables::txn::live::LiveOutcome::Ready;

fn chain(fixture: &LiveFixture) -> Vec<Volume> {
    fixture.world.state.chain(fixture.disks[0]).cloned().collect()
}

fn delete_base(fixture: &LiveFixture) -> Spec {
    Spec::DeleteSnapshot { disk: fixture.disks[0], volume: fixture.root().volumes[0], in_place: false }
}

/// Answers each stage, after the builds before it. Returns the actions.
fn run(fixture: &mut LiveFixture, txn: TxnId, outcomes: &[LiveOutcome]) -> Vec<LiveAction> {
    let mut actions = Vec::new();
    for outcome in outcomes {
        build(&mut fixture.world, txn);
        assert!(assignment_of(&fixture.world, txn).is_some(), "{}", fixture.history(txn));
        actions.push(fixture.order(txn).action);
        fixture.answer(txn, outcome.clone());
    }
    actions
}

fn begin_merge(fixture: &mut LiveFixture, volume: VolumeId) -> TxnId {
    let reply = fixture.world.apply(Command::BeginMerge { volume, unix_ms: 0, refusal: None });
    let Reply::Txn(txn) = reply else { panic!("the merge is not due: {reply:?}") };
    txn
}

#[track_caller]
fn assert_committed(fixture: &LiveFixture, txn: TxnId) {
    assert!(matches!(fixture.world.phase(txn), Phase::Committed(_)), "{}", fixture.history(txn));
}

#[test]
fn a_move_with_a_slow_scan_mirrors_an_empty_leaf_which_is_merged_afterwards() {
    for keeps_sharing in [false, true] {
        let mut fixture = LiveFixture::new();
        report_qemu(&mut fixture.world, FAULTY_QEMU);
        let (before, disk, to) = (fixture.root().volumes, fixture.disks[0], fixture.domains[1]);
        let txn = fixture.begin(if keeps_sharing { Spec::RelocateDisk { disk, to } } else { fixture.move_root() });
        let actions = run(&mut fixture, txn, &[too_slow(), Applied, Ready, Applied]);
        assert_eq!(actions, [LiveAction::Mirror, LiveAction::Snapshot, LiveAction::Mirror, LiveAction::Switch]);
        assert_committed(&fixture, txn);
        let moved = chain(&fixture);
        assert_eq!(fixture.world.state.domain_of(&fixture.root()).unwrap().id, to);
        assert_eq!((moved.len(), &fixture.root().volumes[..2], &moved[1].snapshot), (3, &before[..], &None));

        let merge = begin_merge(&mut fixture, moved[1].id);
        // The former leaf is small, so it is pulled.
        assert_eq!(run(&mut fixture, merge, &[Applied, Applied]), [LiveAction::Pull, LiveAction::Relink]);
        assert_eq!(fixture.root().volumes, [before[0], moved[2].id]);
        assert!(chain(&fixture).iter().all(|row| row.pending_merge.is_none()));
    }
}

#[test]
fn a_deletion_with_a_slow_scan_commits_beneath_an_empty_leaf_and_ends_as_the_raw_volume() {
    let mut fixture = LiveFixture::new();
    report_qemu(&mut fixture.world, FAULTY_QEMU);
    let base = fixture.root().volumes[0];
    let txn = fixture.begin(delete_base(&fixture));
    let actions = run(&mut fixture, txn, &[too_slow(), Applied, Applied, Applied]);
    assert_eq!(actions, [LiveAction::Commit, LiveAction::Snapshot, LiveAction::Commit, LiveAction::Relink]);
    assert_committed(&fixture, txn);
    assert_eq!((chain(&fixture).len(), &chain(&fixture)[0].snapshot), (2, &None));

    let merge = begin_merge(&mut fixture, base);
    run(&mut fixture, merge, &[Ready, Applied, Applied]);
    assert_eq!((fixture.root().volumes, chain(&fixture)[0].format), (vec![base], Format::Raw));
}

#[test]
fn only_one_leaf_is_added_and_a_slow_merge_waits_until_the_vm_stops() {
    let mut fixture = LiveFixture::new();
    let txn = fixture.begin(fixture.move_root());
    run(&mut fixture, txn, &[too_slow(), Applied, too_slow()]);
    assert_eq!(fixture.world.refusal_of(txn).reason, Reason::QemuScanTooSlow);

    let frozen = chain(&fixture)[1].id;
    let merge = begin_merge(&mut fixture, frozen);
    run(&mut fixture, merge, &[too_slow()]);
    assert_eq!((fixture.world.refusal_of(merge).reason.as_str(), chain(&fixture).len()), ("QEMU_SCAN_TOO_SLOW", 3));
    let mut later = fixture.world.fork();
    later.pass(60_000);
    assert_eq!(due_merge(&later.state, &chain(&fixture)[1]), None);
    end_run(&mut later, false);
    assert!(due_merge(&later.state, &chain(&fixture)[1]).is_some());
}

#[test]
fn the_catalog_keeps_the_added_leaf_if_the_move_ends_there() {
    for ends_run in [false, true] {
        let mut fixture = LiveFixture::new();
        let txn = fixture.begin(fixture.move_root());
        run(&mut fixture, txn, &[too_slow()]);
        build(&mut fixture.world, txn);
        let new_leaf = fixture.order(txn).disks[0].new.as_ref().unwrap().leaf().volume;
        if ends_run {
            end_run(&mut fixture.world, false);
        } else {
            fixture.abort(txn);
        }
        fixture.answer(txn, Applied);
        assert!(matches!(fixture.world.phase(txn), Phase::Aborted(_)), "{}", fixture.history(txn));
        assert_eq!(fixture.root_leaf().id.uuid(), new_leaf);
    }
}

#[test]
fn level_10_accepts_no_report_and_adds_no_leaf() {
    let mut fixture = LiveFixture::stopped_in(World::founded_at(LEVEL_10));
    fixture.start("w1");
    assert!(matches!(report_qemu(&mut fixture.world, FAULTY_QEMU), Reply::Refused(_)));
    assert!(matches!(report_guest(&mut fixture.world, Some(Halt::NeedsRestart)), Reply::Refused(_)));
    let txn = fixture.begin(fixture.move_root());
    run(&mut fixture, txn, &[too_slow()]);
    assert_eq!((fixture.world.refusal_of(txn).reason.as_str(), chain(&fixture).len()), ("QEMU_SCAN_TOO_SLOW", 2));
}

#[test]
fn a_faulty_qemu_pulls_a_thin_qcow2_snapshot_that_a_fixed_one_commits() {
    for (release, action) in [(FAULTY_QEMU, LiveAction::Pull), (FIXED_QEMU, LiveAction::Commit)] {
        let mut fixture = LiveFixture::stopped();
        let (domain, size) = (fixture.domains[0], 1 << 30);
        let (format, description) = (Format::Qcow2, String::new());
        let create = Spec::CreateDisk { name: name("thin"), domain, size, format, preallocated: false, description };
        let txn = fixture.world.begin(create);
        fixture.world.step_of(txn);
        let disk = fixture.world.state.disk_named(&name("thin")).unwrap().id;
        fixture.disks[0] = disk;
        fixture.start("w1");
        report_qemu(&mut fixture.world, release);
        // Both volumes are then measured with the same size, so the snapshot is not the smaller one.
        let txn = fixture.begin(Spec::CreateSnapshot { disk, name: name("top"), description: String::new() });
        fixture.answer(txn, Applied);
        let txn = fixture.begin(delete_base(&fixture));
        assert_eq!(fixture.order(txn).action, action, "{release}");
    }
}

#[test]
fn a_warning_names_the_needed_release_and_ends_with_the_run() {
    let mut fixture = LiveFixture::new();
    assert_eq!(warnings(&fixture.world.state), []);
    report_qemu(&mut fixture.world, FAULTY_QEMU);
    let found = warnings(&fixture.world.state);
    assert!(found[0].0.ends_with("it runs VM web on host w1") && found[0].1.contains("to 10.0.11"), "{found:?}");
    assert!(found.len() == 2 && found[1].1.contains("to 10.0.11"), "{found:?}");
    end_run(&mut fixture.world, false);
    fixture.start("w1");
    report_qemu(&mut fixture.world, FIXED_QEMU);
    assert_eq!(warnings(&fixture.world.state), []);
}

#[test]
fn the_added_leaf_is_not_merged_under_a_paused_guest_or_by_a_worker_without_the_guard() {
    let mut fixture = LiveFixture::new();
    let txn = fixture.begin(fixture.move_root());
    run(&mut fixture, txn, &[too_slow(), Applied, Ready, Applied]);
    let frozen = chain(&fixture)[1].clone();
    report_guest(&mut fixture.world, Some(Halt::NoSpace));
    assert_eq!(due_merge(&fixture.world.state, &frozen), None);
    report_guest(&mut fixture.world, None);

    let mut older = fixture.world.fork();
    older.lose("w1");
    let owner = SessionOwner::Worker(WorkerIdentity { version: "0.4.0".into(), ..identity("w1", "old") });
    let reply = older.apply(Command::OpenSession(OpenSession { owner, ttl_ms: 10_000, nonce: "old".into() }));
    let Reply::Session { session, .. } = reply else { panic!("{reply:?}") };
    older.reach(session, fixture.domains[1], 1 << 39);
    assert_eq!(due_merge(&older.state, &frozen), None);
    assert!(warnings(&older.state)[0].0.contains("older than 0.5"));

    let merge = begin_merge(&mut fixture, frozen.id);
    build(&mut fixture.world, merge);
    assert!(fixture.order(merge).refuses_paused);
}

#[test]
fn a_guest_may_be_paused_if_its_worker_is_lost_in_a_mirror_on_a_faulty_qemu() {
    for (release, expected) in [(FAULTY_QEMU, Some(Condition::LostInScan)), (FIXED_QEMU, None)] {
        let mut fixture = LiveFixture::new();
        report_qemu(&mut fixture.world, release);
        fixture.begin(fixture.move_root());
        fixture.world.lose("w1");
        let state = &fixture.world.state;
        assert_eq!(condition(state, state.runs.get(&VM).unwrap()), expected);
    }
}
