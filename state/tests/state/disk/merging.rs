//! Tests for in-place merges: the first stage can be aborted at any time, the second never. Also covers which workers
//! may resume each stage.

use crate::world;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::order::Assignment;
use sdm_proto::order::BuildChain;
use sdm_proto::order::LayerSource;
use sdm_proto::order::MergeInPlace;
use sdm_proto::order::Order;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_state::Command;
use sdm_state::Reply;
use sdm_state::command::BreakLock;
use sdm_state::command::SessionRef;
use sdm_state::tables::cluster::workers::WorkerChange;
use sdm_state::tables::gc::garbage::Kind;
use sdm_state::tables::txn::Phase;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::txn::domain_spec::DomainChange;
use sdm_state::tables::work::Report;
use world::World;
use world::name;
use world::worker_id;

/// Workers w1 and w2 reach d1, where disk a has two snapshots; w1 merges the second one's volume into the leaf.
struct Merging {
    world: World,
    s1: SessionRef,
    s2: SessionRef,
    domain: DomainId,
    disk: DiskId,
    chain: Vec<VolumeId>,
    id: TxnId,
}

fn merging() -> Merging {
    merging_in(World::founded())
}

fn merging_in(mut world: World) -> Merging {
    let (s1, domain) = world.with_domain("w1", "d1");
    let disk = world.add_disk("w1", s1, "a", domain);
    for of in ["one", "two"] {
        world.begin(Spec::CreateSnapshot { disk, name: name(of), description: String::new() });
        while !world.assignments("w1").is_empty() {
            world.work("w1", s1);
        }
    }
    let chain = world.state.disks.get(&disk).unwrap().volumes.clone();
    let id = world.begin(Spec::DeleteSnapshot { disk, volume: chain[1], in_place: true });
    let s2 = world.open_worker("w2", "p1");
    world.reach(s2, domain, 1 << 40);
    Merging { world, s1, s2, domain, disk, chain, id }
}

fn only(world: &World, worker: &str) -> Assignment {
    let [assignment] = &world.assignments(worker)[..] else { panic!("{:?}", world.assignments(worker)) };
    assignment.clone()
}

fn word(at: &Merging) -> &'static str {
    at.world.state.txns.get(&at.id).unwrap().phase_name()
}

fn forget(at: &mut Merging) -> TxnId {
    let domain = at.domain;
    at.world.begin(Spec::Domain(DomainChange::Forget { domain }))
}

fn not_rebased() -> Report {
    Report::Refused(Refusal::new(Class::Precondition, Reason::NotRebased, "the volume is in use [VOLUME_IN_USE]"))
}

fn died() -> Report {
    Report::Failed { reason: "PROCESS_DIED".into(), message: "signal: 9".into(), hint: String::new() }
}

fn is_as_before(at: &Merging) {
    let disk = at.world.state.disks.get(&at.disk).unwrap();
    assert_eq!(disk.volumes, at.chain);
    assert!(at.world.state.locks.is_empty());
}

#[test]
fn merge_copies_data_up_then_relinks_chain() {
    let mut at = merging();
    let Order::MergeInPlace(MergeInPlace { volumes, settle_only: false, .. }) = only(&at.world, "w1").order else {
        panic!("a merge")
    };
    assert_eq!(volumes.iter().map(|row| sdm_proto::ids::Id::from_uuid(row.volume)).collect::<Vec<_>>(), at.chain);
    let old = at.world.state.disks.get(&at.disk).unwrap().placement;
    at.world.work("w1", at.s1);
    assert_eq!(word(&at), "running");
    let assignment = at.world.assignments("w1").into_iter().chain(at.world.assignments("w2")).next().unwrap();
    let Order::BuildChain(BuildChain { placement, layers, rebase, source, .. }) = assignment.order else {
        panic!("a chain of links")
    };
    assert!(layers.iter().all(|layer| *layer == LayerSource::Link));
    assert_eq!(rebase, Some(at.chain[2].uuid()));
    assert_eq!(source.unwrap().volumes.len(), 3);
    assert_eq!(placement.volumes[1].parent, Some(at.chain[0].uuid()));
    at.world.work("w1", at.s1);
    at.world.work("w2", at.s2);
    assert!(matches!(at.world.phase(at.id), Phase::Committed(_)), "{:?}", at.world.phase(at.id));
    let disk = at.world.state.disks.get(&at.disk).unwrap();
    assert_eq!(disk.volumes, [at.chain[0], at.chain[2]]);
    assert_ne!(disk.placement, old);
    let row = at.world.state.volumes.get(&at.chain[2]).unwrap();
    assert_eq!((row.parent, row.blake3), (Some(at.chain[0]), None));
    assert!(!at.world.state.volumes.contains(&at.chain[1]));
    assert!(at.world.state.garbage.values().any(|row| row.kind == Kind::Superseded && row.placement == Some(old)));
}

#[test]
fn abort_of_first_stage_waits_until_writes_are_durable() {
    let mut at = merging();
    assert!(!only(&at.world, "w1").stop);
    at.world.apply(Command::Abort { txn: at.id, reason: "no more".into() });
    let first = only(&at.world, "w1");
    assert!(first.stop, "its worker is asked to stop");
    at.world.report(at.s1, first.token, Report::Stopped);
    assert_eq!(word(&at), "running");
    at.world.pass(2_000);
    assert!(at.world.assignments("w2").is_empty());
    let settling = only(&at.world, "w1");
    assert!(
        matches!(settling.order, Order::MergeInPlace(MergeInPlace { settle_only: true, .. })) && !settling.stop,
        "{settling:?}"
    );
    let mut report = at.world.answer(&settling).unwrap();
    let Report::Done { volumes, .. } = &mut report else { panic!("{report:?}") };
    (volumes[0].file_size, volumes[0].allocated_bytes) = (7 << 20, 5 << 20);
    at.world.report(at.s1, settling.token, report);
    assert_eq!(at.world.refusal_of(at.id).reason, "ABORTED");
    is_as_before(&at);
    let child = at.world.state.volumes.get(&at.chain[2]).unwrap();
    assert_eq!((child.file_size, child.allocated_bytes, child.blake3), (7 << 20, 5 << 20, None));
}

#[test]
fn stage_finished_during_abort_leaves_chain_unchanged() {
    let mut at = merging();
    at.world.apply(Command::Abort { txn: at.id, reason: "no more".into() });
    at.world.work("w1", at.s1);
    assert_eq!(at.world.refusal_of(at.id).reason, "ABORTED");
    is_as_before(&at);
}

#[test]
fn second_stage_is_retried_until_done() {
    let mut at = merging();
    at.world.apply(Command::ExpireSessions { sessions: vec![at.s2] });
    at.world.work("w1", at.s1);
    let Reply::Refused(refusal) = at.world.apply(Command::Abort { txn: at.id, reason: "no more".into() }) else {
        panic!("there is no way back")
    };
    assert_eq!(refusal.reason, "TXN_GOES_FORWARD");
    let refused = Refusal::new(Class::Invalid, Reason::Qcow2Invalid, "of no kind");
    for round in 0..20 {
        let token = only(&at.world, "w1").token;
        at.world.report(at.s1, token, if round % 2 == 0 { Report::Refused(refused.clone()) } else { died() });
        assert_eq!(at.world.state.txns.get(&at.id).unwrap().phase, Phase::Running);
        for _ in 0..20 {
            at.world.pass(60_000);
            at.world.reach(at.s1, at.domain, 1 << 40);
        }
    }
    at.world.work("w1", at.s1);
    assert!(matches!(at.world.phase(at.id), Phase::Committed(_)), "{:?}", at.world.phase(at.id));
    let closed = at.world.state.garbage.values().filter(|row| row.kind == Kind::ClosedAttempt).count();
    assert_eq!(closed, 20, "each of them may have built a directory");
}

#[test]
fn unassigned_second_stage_can_be_aborted() {
    let mut at = merging();
    at.world.apply(Command::ExpireSessions { sessions: vec![at.s2] });
    at.world.begin(Spec::Worker(WorkerChange::Drain { worker: worker_id("w1") }));
    at.world.work("w1", at.s1);
    assert_eq!((word(&at), at.world.assignments("w1").len()), ("running", 0));
    at.world.apply(Command::Abort { txn: at.id, reason: "no more".into() });
    assert_eq!(at.world.refusal_of(at.id).reason, "ABORTED");
    is_as_before(&at);
}

#[test]
fn lock_is_not_broken_past_point_of_no_return() {
    let mut at = merging();
    at.world.apply(Command::ExpireSessions { sessions: vec![at.s2] });
    at.world.work("w1", at.s1);
    let token = only(&at.world, "w1").token;
    let refused = Refusal::new(Class::Precondition, Reason::NoSpace, "it is full");
    at.world.report(at.s1, token, Report::Refused(refused));
    let lock = at.world.state.txns.get(&at.id).unwrap().lock.expect("its locks");
    let order = BreakLock { lock, reason: "stuck".into(), by: "op".into() };
    assert_eq!(at.world.refused(Command::BreakLock(order)).reason, "TXN_GOES_FORWARD");
    at.world.pass(10_000);
    at.world.work("w1", at.s1);
    assert!(matches!(at.world.phase(at.id), Phase::Committed(_)), "{:?}", at.world.phase(at.id));
}

#[test]
fn illegal_shared_base_does_not_block_second_stage() {
    let mut world = World::founded();
    let (s1, domain) = world.with_domain("w1", "d1");
    let disk = world.add_disk("w1", s1, "a", domain);
    let done = |world: &mut World, spec: Spec| {
        let id = world.begin(spec);
        while !world.assignments("w1").is_empty() {
            world.work("w1", s1);
        }
        assert!(matches!(world.phase(id), Phase::Committed(_)), "{:?}", world.phase(id));
    };
    let snapshot = |disk, of: &str| Spec::CreateSnapshot { disk, name: name(of), description: String::new() };
    done(&mut world, snapshot(disk, "one"));
    let base = world.state.disks.get(&disk).unwrap().volumes[0];
    done(&mut world, Spec::CloneLinked { disk, snapshot: Some(base), name: name("b"), description: String::new() });
    let clone = world.state.disk_named(&name("b")).unwrap().id;
    done(&mut world, snapshot(clone, "s"));
    let volume = world.state.disks.get(&clone).unwrap().volumes[0];
    let id = world.begin(Spec::DeleteSnapshot { disk: clone, volume, in_place: true });
    world.work("w1", s1);
    done(&mut world, Spec::SetVolumeLegality { disk, volume: base, legal: false });
    assert!(matches!(world.phase(id), Phase::Committed(_)), "{:?}", world.phase(id));
}

#[test]
fn lost_worker_is_fenced_before_either_stage_continues() {
    for second in [false, true] {
        let mut at = merging();
        at.world.apply(Command::ExpireSessions { sessions: vec![at.s2] });
        if second {
            at.world.work("w1", at.s1);
        }
        at.world.apply(Command::ExpireSessions { sessions: vec![at.s1] });
        at.s2 = at.world.open_worker("w2", "p2");
        at.world.reach(at.s2, at.domain, 1 << 40);
        at.world.pass(3_600_000);
        assert_eq!(word(&at), "fencing");
        assert!(at.world.assignments("w2").is_empty());
        let session = at.s1.id;
        at.world.begin(Spec::Worker(WorkerChange::ConfirmDown { worker: worker_id("w1"), session }));
        at.world.pass(2_000);
        assert!(!at.world.assignments("w2").is_empty(), "second stage: {second}");
        while !at.world.assignments("w2").is_empty() {
            at.world.work("w2", at.s2);
        }
        assert!(matches!(at.world.phase(at.id), Phase::Committed(_)), "{:?}", at.world.phase(at.id));
        assert_eq!(at.world.state.disks.get(&at.disk).unwrap().volumes, [at.chain[0], at.chain[2]]);
    }
}

fn abort(at: &mut Merging) {
    at.world.apply(Command::Abort { txn: at.id, reason: "no more".into() });
}

fn fence_w1(at: &mut Merging) {
    at.world.apply(Command::ExpireSessions { sessions: vec![at.s1] });
    at.world.begin(Spec::Worker(WorkerChange::ConfirmDown { worker: worker_id("w1"), session: at.s1.id }));
}

fn kill_attempt(at: &mut Merging) {
    at.world.report(at.s1, only(&at.world, "w1").token, died());
}

#[test]
fn abort_of_a_fenced_merge_records_the_volumes_size() {
    let histories: [&[fn(&mut Merging)]; 3] =
        [&[abort, fence_w1], &[fence_w1, abort], &[kill_attempt, abort, fence_w1]];
    for steps in histories {
        let mut at = merging();
        for step in steps {
            step(&mut at);
        }
        at.world.pass(2_000);
        let settling = only(&at.world, "w2");
        assert!(matches!(settling.order, Order::MergeInPlace(MergeInPlace { settle_only: true, .. })));
        let mut report = at.world.answer(&settling).unwrap();
        let Report::Done { volumes, .. } = &mut report else { panic!("{report:?}") };
        volumes[0].file_size = 7 << 20;
        at.world.report(at.s2, settling.token, report);
        assert_eq!(at.world.refusal_of(at.id).reason, "ABORTED");
        is_as_before(&at);
        assert_eq!(at.world.state.volumes.get(&at.chain[2]).unwrap().file_size, 7 << 20);
    }
}

#[test]
fn abort_of_a_fenced_merge_ends_if_the_size_cannot_be_read() {
    fn lose_w2(at: &mut Merging) {
        at.world.apply(Command::ExpireSessions { sessions: vec![at.s2] });
    }
    fn time_out(at: &mut Merging) {
        for _ in 0..60 {
            at.world.pass(60_000);
        }
    }
    fn assign(at: &mut Merging) {
        at.world.pass(2_000);
        only(&at.world, "w2");
    }
    fn fail(at: &mut Merging) {
        at.world.report(at.s2, only(&at.world, "w2").token, died());
    }
    fn refuse(at: &mut Merging) {
        let refusal = Refusal::new(Class::Invalid, Reason::Qcow2Invalid, "the header is damaged");
        at.world.report(at.s2, only(&at.world, "w2").token, Report::Refused(refusal));
    }
    let histories: [&[fn(&mut Merging)]; 5] = [
        &[lose_w2, fence_w1],
        &[fence_w1, lose_w2, time_out],
        &[fence_w1, assign, refuse],
        &[fence_w1, assign, fail],
        &[fence_w1, assign, lose_w2],
    ];
    for steps in histories {
        let mut at = merging();
        abort(&mut at);
        for step in steps {
            step(&mut at);
        }
        assert_eq!(at.world.refusal_of(at.id).reason, "ABORTED");
        is_as_before(&at);
    }
}

#[test]
fn abort_of_a_fenced_merge_is_immediate_at_level_9() {
    let mut at = merging_in(World::founded_at(9));
    abort(&mut at);
    fence_w1(&mut at);
    assert_eq!(at.world.refusal_of(at.id).reason, "ABORTED");
}

#[test]
fn low_space_suggests_in_place_merge_only_if_that_fits() {
    let mut at = merging();
    at.world.work("w1", at.s1);
    at.world.work("w1", at.s1);
    at.world.work("w2", at.s2);
    let domain = at.domain;
    for session in [at.s1, at.s2] {
        at.world.reach(session, domain, (1 << 40) / 100);
    }
    let plain = at.world.begin(Spec::DeleteSnapshot { disk: at.disk, volume: at.chain[0], in_place: false });
    let refusal = at.world.refusal_of(plain);
    assert_eq!(refusal.reason, "NO_SPACE");
    assert!(!refusal.hint.as_str().contains("--in-place"), "{refusal}");
    let in_place = at.world.begin(Spec::DeleteSnapshot { disk: at.disk, volume: at.chain[0], in_place: true });
    assert_eq!(at.world.refusal_of(in_place).reason, "NO_SPACE");

    let mut at = merging();
    at.world.apply(Command::Abort { txn: at.id, reason: "no more".into() });
    at.world.work("w1", at.s1);
    at.world.begin(Spec::ChangeSetting { key: "space_floor".to_owned(), value: 0 });
    let deletion = |in_place| Spec::DeleteSnapshot { disk: at.disk, volume: at.chain[1], in_place };
    let copy = at.world.state.dry_run(&deletion(false), None).unwrap();
    for session in [at.s1, at.s2] {
        at.world.reach(session, at.domain, copy.placements[0].reserved_bytes - 1);
    }
    let refusal = at.world.state.dry_run(&deletion(false), None).unwrap_err();
    assert!(refusal.hint.as_str().contains("sdm snapshot delete a two --in-place"), "{refusal}");
    assert!(at.world.state.dry_run(&deletion(true), None).is_ok());
}

#[test]
fn abort_stops_later_attempt_too() {
    let mut at = merging();
    let first = only(&at.world, "w1").token;
    at.world.report(at.s1, first, died());
    at.world.pass(2_000);
    let second = only(&at.world, "w1");
    assert!(!second.stop && second.attempt == 2);
    at.world.apply(Command::Abort { txn: at.id, reason: "no more".into() });
    let assignment = only(&at.world, "w1");
    assert!(assignment.stop, "its worker is asked to stop");
    assert!(
        matches!(assignment.order, Order::MergeInPlace(MergeInPlace { settle_only: false, .. })),
        "what it does is what it was given"
    );
    at.world.report(at.s1, second.token, Report::Stopped);
    at.world.pass(10_000);
    let settling = only(&at.world, "w1");
    assert!(
        matches!(settling.order, Order::MergeInPlace(MergeInPlace { settle_only: true, .. })) && !settling.stop,
        "{settling:?}"
    );
    at.world.work("w1", at.s1);
    assert_eq!(at.world.refusal_of(at.id).reason, "ABORTED");
    is_as_before(&at);
}

#[test]
fn second_stage_ends_when_worker_reports_no_change() {
    for died_before in [false, true] {
        let mut at = merging();
        at.world.apply(Command::ExpireSessions { sessions: vec![at.s2] });
        at.world.work("w1", at.s1);
        if died_before {
            let token = only(&at.world, "w1").token;
            at.world.report(at.s1, token, died());
            at.world.pass(2_000);
        }
        let token = only(&at.world, "w1").token;
        at.world.report(at.s1, token, not_rebased());
        assert_eq!(at.world.refusal_of(at.id).reason, "NOT_REBASED");
        is_as_before(&at);
        let closed = at.world.state.garbage.values().filter(|row| row.kind == Kind::ClosedAttempt).count();
        assert_eq!(closed, 1 + usize::from(died_before), "what it built is garbage");
    }
}

#[test]
fn second_stage_can_be_aborted_when_volumes_are_missing() {
    for (level, raises) in [(8, false), (7, false), (7, true)] {
        let mut at = merging_in(World::founded_at(level));
        at.world.apply(Command::ExpireSessions { sessions: vec![at.s2] });
        at.world.work("w1", at.s1);
        let token = only(&at.world, "w1").token;
        let abort = Command::Abort { txn: at.id, reason: "no more".into() };
        assert_eq!(at.world.refused(abort.clone()).reason, "TXN_GOES_FORWARD");
        let missing = Refusal::new(Class::NotFound, Reason::VolumeMissing, "the volume is not in its placement");
        at.world.report(at.s1, token, Report::Refused(missing));
        assert_eq!(at.world.state.txns.get(&at.id).unwrap().phase, Phase::Running, "no abort was requested");
        if raises {
            crate::cluster::levels::raise(&mut at.world);
        }
        at.world.apply(abort);
        assert_eq!(at.world.refusal_of(at.id).reason, "ABORTED");
        is_as_before(&at);
    }
}

#[test]
fn forgetting_domain_ends_either_stage() {
    for (second, hung, pinned) in [(true, true, false), (true, false, false), (true, false, true), (false, true, false)]
    {
        let mut at = merging();
        at.world.apply(Command::ExpireSessions { sessions: vec![at.s2] });
        if second {
            at.world.work("w1", at.s1);
        }
        let token = only(&at.world, "w1").token;
        if pinned {
            at.world.report(at.s1, token, died());
        }
        if !second {
            at.world.apply(Command::Abort { txn: at.id, reason: "no more".into() });
        }
        // The worker reaches the domain, so its report is expected soon.
        at.world.begin(Spec::Domain(DomainChange::Maintenance { domain: at.domain }));
        if !pinned {
            let refused = forget(&mut at);
            assert_eq!(at.world.refusal_of(refused).reason, "DOMAIN_IN_USE");
        }
        at.world.unreach(at.s1, at.domain);
        if !hung && !pinned {
            at.world.report(
                at.s1,
                token,
                Report::Refused(Refusal::new(Class::Precondition, Reason::DomainMissing, "gone")),
            );
        }
        let spec = Spec::Domain(DomainChange::Forget { domain: at.domain });
        let shown = at.world.state.dry_run(&spec, None).expect("allowed");
        assert!(shown.steps.iter().any(|step| step.contains(&format!("abort transaction {}", at.id))), "{shown:?}");
        assert!(shown.waits_for.is_empty());
        let forgotten = forget(&mut at);
        assert!(matches!(at.world.phase(forgotten), Phase::Committed(_)), "{:?}", at.world.phase(forgotten));
        assert_eq!(at.world.refusal_of(at.id).reason, "DOMAIN_FORGOTTEN");
        let state = &at.world.state;
        assert!(state.disks.is_empty() && state.locks.is_empty() && state.garbage.is_empty());
        assert!(at.world.assignments("w1").is_empty());
        let late = at.world.report(at.s1, token, Report::Stopped);
        assert!(matches!(late, Reply::Refused(_)), "{late}");
    }
}

#[test]
fn abortable_merge_blocks_domain_forget() {
    let mut at = merging();
    at.world.unreach(at.s1, at.domain);
    at.world.unreach(at.s2, at.domain);
    let refused = forget(&mut at);
    let refusal = at.world.refusal_of(refused);
    assert_eq!(refusal.reason, "DOMAIN_IN_USE");
    let way_out = format!("sdm txn abort {}", at.id);
    assert!(refusal.blockers.iter().any(|blocker| blocker.description.as_str().contains(&way_out)), "{refusal:?}");
}

#[test]
fn space_estimate_covers_every_cluster_size() {
    let at = merging();
    let spec = Spec::DeleteSnapshot { disk: at.disk, volume: at.chain[0], in_place: true };
    let shown = at.world.state.dry_run(&spec, None).expect("allowed");
    let row = at.world.state.volumes.get(&at.chain[0]).unwrap();
    let numbers: Vec<u64> =
        shown.steps[0].split(|c: char| !c.is_ascii_digit()).filter_map(|n| n.parse().ok()).collect();
    let most = numbers.iter().copied().filter(|number| *number < 1 << 40).max().unwrap();
    for bits in 9..=21 {
        let cluster = 1_u64 << bits;
        let data = row.virtual_size.div_ceil(cluster);
        let tables = (data * 8).div_ceil(cluster);
        let counts = ((data + tables) * 2).div_ceil(cluster) + 1;
        assert!((data + tables + counts) * cluster <= most, "clusters of {cluster} bytes");
    }
}
