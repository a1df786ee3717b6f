//! Replicas and increments: the steps of a sync, the trust in anchors, the retention and the schedule.

use crate::histories;
use crate::live::fixture::assignment_of;
use crate::live::fixture::refusal;
use crate::world::World;
use crate::world::name;
use proptest::prelude::*;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::DomainId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::order::Changes;
use sdm_proto::order::Increment;
use sdm_proto::order::Order;
use sdm_proto::reason::Reason;
use sdm_proto::values::retention::DAY_S;
use sdm_proto::values::retention::Keep;
use sdm_state::Command;
use sdm_state::command::Begin;
use sdm_state::command::SessionRef;
use sdm_state::replicas::is_due;
use sdm_state::tables::replicas::CheckResult;
use sdm_state::tables::replicas::Comparison;
use sdm_state::tables::replicas::Exclusion;
use sdm_state::tables::replicas::Method;
use sdm_state::tables::replicas::PolicyChange;
use sdm_state::tables::replicas::Replica;
use sdm_state::tables::replicas::ReplicaChange;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::work::Report;

pub fn request(change: ReplicaChange) -> Spec {
    Spec::Replica { name: name("r"), change }
}

pub fn sync_at(local_s: u64, is_scheduled: bool) -> Spec {
    request(ReplicaChange::Sync { compare: false, is_scheduled, local_s, lock_wait_ms: None })
}

pub fn replica(world: &World) -> &Replica {
    world.state.replicas.get(&name("r")).expect("the replica")
}

/// A request that starts a replica's task is left open.
pub fn commit(world: &mut World, spec: Spec) {
    let txn = world.begin(spec);
    if world.awaits_replica(txn) {
        return;
    }
    while !world.phase(txn).is_final() {
        world.step_of(txn);
    }
    assert_eq!(world.phase(txn).as_str(), "committed", "{:?}", world.phase(txn));
}

/// Runs the replica's task to its end, and returns what it has copied. `answer` may replace a worker's success.
pub fn run_task(world: &mut World, mut answer: impl FnMut(&Spec, u32) -> Option<Report>) -> Vec<Changes> {
    let mut copied = Vec::new();
    while let Some(task) = world.state.replicas.get(&name("r")).and_then(|replica| replica.task.as_ref()) {
        let Some(step) = task.step else {
            world.apply(Command::AdvanceReplica { name: name("r"), unix_ms: 0, refusal: None });
            continue;
        };
        let (worker, at) = assignment_of(world, step).expect("an attempt");
        if let Order::BuildChain(order) = &at.order {
            copied.extend(order.changes().cloned());
        }
        let txn = world.state.txns.get(&step).unwrap();
        let report = answer(&txn.spec, txn.stage()).or_else(|| world.answer(&at)).unwrap();
        world.report(world.session_of(&worker), at.token, report);
    }
    copied
}

fn create(world: &mut World, session: SessionRef, from: DomainId, keep: &str) -> [DiskId; 2] {
    let domain = world.add_domain("w1", session, "backup");
    let disks = ["source-a", "source-b"].map(|disk| world.add_disk("w1", session, disk, from));
    let policy = PolicyChange { keep: Some(keep.parse().unwrap()), every_s: Some(DAY_S), ..Default::default() };
    commit(world, request(ReplicaChange::Create { vm: None, disks: disks.to_vec(), domain, policy, local_s: 0 }));
    disks
}

fn increment(base_id: VolumeId, snapshot: &str) -> Box<Increment> {
    Box::new(Increment {
        base_id,
        base_name: name("base"),
        base_digests: Vec::new(),
        snapshot_id: VolumeId::derive("increment", &[snapshot.as_bytes()]),
        snapshot_name: name(snapshot),
        virtual_size: 1 << 20,
    })
}

fn import(disk: DiskId, increment: Box<Increment>) -> Spec {
    Spec::ImportIncrement { disk, increment, file_size: 1 << 16, allocated_bytes: 1 << 16 }
}

fn snapshot(world: &mut World, disk: DiskId, snapshot: &str) -> VolumeId {
    commit(world, Spec::CreateSnapshot { disk, name: name(snapshot), description: String::new() });
    *world.state.disks.get(&disk).unwrap().volumes.iter().rev().nth(1).unwrap()
}

/// Covers each request. It leaves a replica with a point.
pub fn golden_scenario(world: &mut World, session: SessionRef, domain: DomainId) {
    let disks = create(world, session, domain, "1");
    let domain = replica(world).domain;
    for end in [Some(ReplicaChange::Delete), Some(ReplicaChange::Promote), None] {
        commit(world, sync_at(0, false));
        let mut steps = Vec::new();
        run_task(world, |spec, stage| {
            steps.extend((stage == 0).then(|| spec.clone()));
            None
        });
        // The recording has the encoding of a step only if an entry names it. A repetition is refused.
        for spec in steps {
            _ = world.begin(spec);
        }
        let Some(end) = end else { break };
        // The promoted disk keeps its name, so the last replica has another source.
        let disks = vec![disks[usize::from(end == ReplicaChange::Promote)]];
        commit(world, request(end));
        run_task(world, |_, _| None);
        commit(
            world,
            request(ReplicaChange::Create { vm: None, disks, domain, policy: Default::default(), local_s: 0 }),
        );
    }
    commit(
        world,
        request(ReplicaChange::Set {
            policy: PolicyChange { at_s: Some(7_200), ..Default::default() },
            local_s: 9,
            prune: false,
        }),
    );
    let base = snapshot(world, disks[0], "base");
    commit(world, import(disks[0], increment(base, "next")));
    let disk = replica(world).targets().next().unwrap();
    let (placement, volume) = world.state.disks.get(&disk).map(|row| (row.placement, row.volumes[0])).unwrap();
    commit(world, Spec::VerifyVolume { disk, volume });
    let files = vec![(volume, CheckResult::Damaged("a byte differs".into()))];
    world.apply(Command::RecordChecks { placement, unix_ms: 7, files });
    let hold = vec![replica(world).points[0].name.clone()];
    let exclude = vec![Exclusion::Device("vdb".to_owned())];
    let policy =
        PolicyChange { hold, exclude, verify_every_s: Some(1), keep_replaced_s: Some(2), ..Default::default() };
    commit(world, request(ReplicaChange::Set { policy, local_s: 9, prune: false }));
}

pub struct Fixture {
    pub world: World,
    pub disks: [DiskId; 2],
    days: u64,
}

impl Fixture {
    pub fn new(keep: &str) -> Self {
        Self::in_world(World::founded(), keep)
    }

    pub fn in_world(mut world: World, keep: &str) -> Self {
        let (session, domain) = world.with_domain("w1", "d1");
        Self { disks: create(&mut world, session, domain, keep), world, days: 0 }
    }

    pub fn sync_with(&mut self, answer: impl FnMut(&Spec, u32) -> Option<Report>) -> Vec<Changes> {
        self.days += 1;
        commit(&mut self.world, sync_at(self.days * DAY_S, true));
        run_task(&mut self.world, answer)
    }

    /// Returns how many layers the copy of each disk has trusted, and whether it has compared.
    pub fn sync(&mut self) -> Vec<(usize, bool)> {
        self.sync_with(|_, _| None).iter().map(|changes| (changes.base_layers, changes.compares)).collect()
    }

    pub fn method(&self) -> Method {
        replica(&self.world).points.last().unwrap().method
    }

    pub fn snapshots(&self, disk: DiskId) -> Vec<String> {
        self.world.state.chain(disk).filter_map(|row| Some(row.snapshot.as_ref()?.name.to_string())).collect()
    }

    /// The numbers of the syncs that made the points.
    pub fn points(&self) -> Vec<u64> {
        replica(&self.world).points.iter().map(|point| point.local_s / DAY_S).collect()
    }

    pub fn set(&mut self, policy: PolicyChange, prune: bool) {
        commit(&mut self.world, request(ReplicaChange::Set { policy, local_s: 0, prune }));
    }

    pub fn target(&self, number: usize) -> DiskId {
        replica(&self.world).disks[number].target.unwrap()
    }

    pub fn refused(&mut self, spec: Spec) -> TxnId {
        let txn = self.world.begin(spec);
        assert_eq!(self.world.phase(txn).as_str(), "refused");
        txn
    }
}

#[test]
fn a_sync_copies_the_layers_above_the_anchor_and_then_drops_anchors_and_expired_points() {
    for level in [9, 10] {
        sync_five_times(Fixture::in_world(World::founded_at(level), "2"), level);
    }
}

fn sync_five_times(mut fixture: Fixture, level: u32) {
    assert_eq!((fixture.sync(), fixture.method()), (vec![(0, false); 2], Method::Full));
    assert_eq!((fixture.sync(), fixture.method()), (vec![(1, false); 2], Method::Increment));
    assert_eq!(fixture.sync(), [(2, false); 2]);
    assert_eq!(fixture.snapshots(fixture.target(1)).len(), 3, "the large base stays");
    assert_eq!(fixture.points(), if level == 9 { &[2, 3][..] } else { &[1, 2, 3] });
    for _ in 0..2 {
        _ = fixture.sync();
    }
    let points: Vec<String> = replica(&fixture.world).points.iter().map(|point| point.name.to_string()).collect();
    // From level 10 on, the base that the fourth sync has merged is large again, and keeps its name.
    let all = ["1970-01-04-000000", "1970-01-05-000000", "1970-01-06-000000"];
    assert_eq!(points, all[usize::from(level == 9)..]);
    assert_eq!(fixture.snapshots(fixture.target(1)), points);
    // The lowest anchor of a stopped disk stays.
    assert_eq!(fixture.snapshots(fixture.disks[1]), ["r.1970-01-02-000000", "r.1970-01-06-000000"]);
    assert_eq!(fixture.world.state.chain(fixture.target(1)).count(), points.len() + 1);
}

#[test]
fn a_sync_that_fails_at_its_second_disk_changes_no_point_and_keeps_the_anchors() {
    let mut fixture = Fixture::new("1");
    fixture.sync();
    let rows = |fixture: &Fixture| {
        let disks = [0, 1].map(|number| fixture.world.state.disks.get(&fixture.target(number)).cloned());
        (replica(&fixture.world).points.clone(), disks)
    };
    let before = rows(&fixture);
    fixture.sync_with(|spec, stage| {
        (matches!(spec, Spec::AddPoint { .. }) && stage == 1).then(|| Report::Refused(refusal(Reason::NoSpace)))
    });
    assert_eq!(rows(&fixture), before);
    assert_eq!(replica(&fixture.world).last_task.as_ref().unwrap().error.as_ref().unwrap().reason, Reason::NoSpace);
    assert_eq!(fixture.snapshots(fixture.disks[0]), ["r.1970-01-02-000000"]);

    assert!(!is_due(&fixture.world.state, replica(&fixture.world), 2 * DAY_S + 1));
    fixture.world.pass(600_000);
    assert!(is_due(&fixture.world.state, replica(&fixture.world), 2 * DAY_S + 600), "the failed sync is repeated");
    assert_eq!(fixture.sync(), [(1, false); 2]);
}

#[test]
fn another_snapshot_with_the_name_of_the_anchor_is_not_trusted() {
    let mut fixture = Fixture::new("3");
    fixture.sync();
    let disk = fixture.disks[0];
    let volume = fixture.world.state.disks.get(&disk).unwrap().volumes[0];
    commit(&mut fixture.world, Spec::DeleteSnapshot { disk, volume, in_place: false });
    snapshot(&mut fixture.world, disk, "r.1970-01-02-000000");
    assert_eq!((fixture.sync()[0], fixture.method()), ((0, true), Method::Comparison(Comparison::AnchorGone)));
    assert_eq!(fixture.snapshots(disk).len(), 2, "the user's snapshot stays");
}

#[test]
fn a_sync_compares_after_an_accepted_volume_and_repairs_a_divergence() {
    let mut fixture = Fixture::new("3");
    fixture.sync();
    let disk = fixture.disks[0];
    let volume = fixture.world.state.disks.get(&disk).unwrap().volumes[0];
    commit(&mut fixture.world, Spec::AcceptVolume { disk, volume });
    assert_eq!(
        (fixture.sync(), fixture.method()),
        (vec![(0, true); 2], Method::Comparison(Comparison::ChangedOutside))
    );

    let mut diverged = Some(Report::Refused(refusal(Reason::ReplicaDiverged)));
    fixture.sync_with(|spec, _| diverged.take_if(|_| matches!(spec, Spec::AddPoint { .. })));
    assert_eq!((fixture.method(), replica(&fixture.world).diverged), (Method::Comparison(Comparison::Diverged), true));
}

#[test]
fn stopped_disks_are_frozen_one_by_one_if_one_is_dirty() {
    let mut fixture = Fixture::new("3");
    let dirty = |spec: &Spec, _| {
        matches!(spec, Spec::SnapshotDisks { .. }).then(|| Report::Refused(refusal(Reason::Qcow2Dirty)))
    };
    assert_eq!(fixture.sync_with(dirty).len(), 2);
    assert_eq!(fixture.method(), Method::Full);
}

#[test]
fn only_a_sync_changes_the_disks_of_a_replica_until_it_is_promoted() {
    let mut fixture = Fixture::new("1");
    for _ in 0..2 {
        _ = fixture.sync();
    }
    let disk = fixture.target(0);
    let [base, point, _] = fixture.world.state.disks.get(&disk).unwrap().volumes[..] else { panic!("three volumes") };
    for spec in [
        Spec::ResizeDisk { disk, size: 2 << 20 },
        Spec::DeleteDisk { disk },
        Spec::CreateSnapshot { disk, name: name("s"), description: String::new() },
        Spec::RevertSnapshot { disk, volume: base, discard_newer: true },
        Spec::DeleteSnapshot { disk, volume: point, in_place: false },
        Spec::DeleteSnapshot { disk, volume: base, in_place: true },
        import(disk, increment(point, "next")),
    ] {
        let txn = fixture.refused(spec.clone());
        assert_eq!(fixture.world.refusal_of(txn).reason, Reason::ReplicaReadOnly, "{spec:?}");
    }
    commit(&mut fixture.world, request(ReplicaChange::Promote));
    commit(&mut fixture.world, Spec::ResizeDisk { disk, size: 2 << 20 });
    run_task(&mut fixture.world, |_, _| None);
    assert!(fixture.world.state.replicas.is_empty() && fixture.snapshots(fixture.disks[0]).is_empty());
}

#[test]
fn missed_slots_make_one_sync_however_many_leaders_propose_it() {
    let mut fixture = Fixture::new("3");
    fixture.refused(sync_at(DAY_S - 1, true));
    commit(&mut fixture.world, sync_at(5 * DAY_S + 7, true));
    fixture.refused(sync_at(5 * DAY_S + 7, true));
    run_task(&mut fixture.world, |_, _| None);
    fixture.refused(sync_at(6 * DAY_S - 1, true));
    commit(&mut fixture.world, sync_at(6 * DAY_S, true));
}

#[test]
fn an_increment_applies_only_to_its_base() {
    let mut fixture = Fixture::new("1");
    let disk = fixture.disks[0];
    let (base, other) =
        (snapshot(&mut fixture.world, disk, "base"), snapshot(&mut fixture.world, fixture.disks[1], "base"));
    let first = increment(base, "first");
    let second = increment(first.snapshot_id, "second");
    for wrong in [increment(other, "first"), second.clone()] {
        let txn = fixture.refused(import(disk, wrong));
        assert_eq!(fixture.world.refusal_of(txn).reason, Reason::WrongBase);
    }
    for increment in [first, second] {
        commit(&mut fixture.world, import(disk, increment));
    }
    assert_eq!(fixture.snapshots(disk), ["base", "first", "second"]);
}

#[test]
fn a_retention_is_read_as_people_type_it() {
    for text in ["7d,4w,6m", "7 days, 4 Weeks 6months", "6m,4w,7d,", " 7d4w6m\n"] {
        assert_eq!(text.parse::<Keep>().unwrap().to_string(), "7d,4w,6m");
    }
    for text in ["", "0", "d", "7d,7d", "-1", "7x", "99999d", "1.5d", "７d"] {
        assert_eq!(text.parse::<Keep>().unwrap_err().reason, Reason::BadReplica, "{text}");
    }
}

proptest! {
    #![proptest_config(histories::config(64))]

    /// Retention runs after each point, so it must not drop one that a later run would keep.
    #[test]
    fn a_retention_keeps_the_newest_point_of_each_period(
        counts in [1..4_usize, 0..8, 0..5, 0..4],
        pauses in proptest::collection::vec(1..6 * DAY_S, 1..80),
    ) {
        let [newest, days, weeks, months] = counts;
        let keep: Keep = format!("{newest},{days}d,{weeks}w,{months}m").parse().unwrap();
        let selected = |times: &[u64]| -> Vec<u64> {
            times.iter().zip(keep.select(times)).filter_map(|(time, is_kept)| is_kept.then_some(*time)).collect()
        };
        let (mut all, mut kept) = (Vec::new(), Vec::new());
        for pause in pauses {
            all.push(all.last().unwrap_or(&1_800_000_000) + pause);
            kept.extend(all.last());
            kept = selected(&kept);
        }
        prop_assert_eq!(&kept, &selected(&all));
        prop_assert!(kept.len() as u64 <= keep.total() && kept.ends_with(&all[all.len().saturating_sub(newest)..]));
        for day in all.chunk_by(|a, b| a / DAY_S == b / DAY_S).rev().take(days) {
            prop_assert!(kept.contains(day.last().unwrap()));
        }
    }
}

#[test]
fn the_transaction_of_a_sync_has_its_outcome() {
    let mut world = World::founded();
    let (session, domain) = world.with_domain("w1", "d1");
    create(&mut world, session, domain, "3");
    let sync = world.begin(sync_at(0, false));
    assert_eq!(world.phase(sync).as_str(), "running");
    run_task(&mut world, |_, _| None);
    assert_eq!(world.phase(sync).as_str(), "committed");

    let sync = world.begin(sync_at(1, false));
    let damage = || Report::Refused(refusal(Reason::Qcow2Corrupt));
    run_task(&mut world, |spec, _| matches!(spec, Spec::AddPoint { .. }).then(damage));
    assert_eq!((world.phase(sync).as_str(), world.refusal_of(sync).reason.as_str()), ("aborted", "QCOW2_CORRUPT"));
    let source = replica(&world).disks[0].source;
    assert!(world.state.chain(source).any(|volume| volume.fault().is_some()), "the replica's own files were sound");

    let sync = world.begin(sync_at(2, false));
    let deletion = world.begin(request(ReplicaChange::Delete));
    assert_eq!([sync, deletion].map(|id| world.phase(id).as_str()), ["aborted", "running"]);
    assert_eq!(world.refused(Command::Abort { txn: deletion, reason: String::new() }).reason, Reason::TxnGoesForward);
    run_task(&mut world, |_, _| None);
    assert_eq!(world.phase(deletion).as_str(), "committed");
}

#[test]
fn a_sync_that_is_aborted_at_any_moment_commits_only_with_its_point() {
    let mut outcomes = std::collections::BTreeSet::new();
    for moment in 0..10 {
        let mut world = World::founded();
        let (session, domain) = world.with_domain("w1", "d1");
        create(&mut world, session, domain, "3");
        commit(&mut world, sync_at(0, false));
        run_task(&mut world, |_, _| None);
        let sync = world.begin(sync_at(1, false));
        for _ in 0..moment {
            advance(&mut world);
        }
        let has_point = |world: &World| replica(world).points.iter().any(|point| point.sync == sync);
        let had_point = has_point(&world);
        world.apply(Command::Abort { txn: sync, reason: "test".into() });
        run_task(&mut world, |_, _| None);
        let outcome = world.phase(sync).as_str();
        assert_eq!((outcome, has_point(&world)), (if had_point { "committed" } else { "aborted" }, had_point));
        let anchors = Vec::from_iter(replica(&world).disks.iter().map(|disk| disk.snapshots.len()));
        assert!(had_point || anchors == [1, 1], "moment {moment} has left the snapshots {anchors:?}");
        outcomes.insert(outcome);
    }
    assert_eq!(outcomes.len(), 2);
}

#[test]
fn a_deletion_at_any_moment_of_a_sync_with_merges_removes_the_replica() {
    for moment in 0..30 {
        let mut fixture = Fixture::new("1");
        fixture.sync();
        let world = &mut fixture.world;
        world.begin(sync_at(9 * DAY_S, false));
        for _ in 0..moment {
            advance(world);
        }
        let step = replica(world).task.as_ref().and_then(|task| task.step);
        let deletion = world.begin(request(ReplicaChange::Delete));
        if let Some(txn) = step.filter(|step| !world.phase(*step).is_final()) {
            world.apply(Command::Abort { txn, reason: "test".into() });
        }
        while !world.phase(deletion).is_final() {
            match step.filter(|step| !world.phase(*step).is_final()) {
                Some(step) => world.step_of(step),
                None => advance(world),
            }
        }
        assert_eq!((world.phase(deletion).as_str(), world.state.replicas.len()), ("committed", 0), "moment {moment}");
    }
}

#[test]
fn the_last_point_before_the_damage_of_a_source_does_not_expire() {
    let mut fixture = Fixture::new("1");
    for day in 1..=4 {
        let (world, unix_ms) = (&mut fixture.world, day * DAY_S * 1000);
        let begin = world.request_for(TxnId::derive("sync", &[&unix_ms.to_le_bytes()]), sync_at(day * DAY_S, true));
        world.apply(Command::Begin(Begin { unix_ms, ..begin }));
        run_task(world, |_, _| None);
        if day == 2 {
            let source = world.state.disks.get(&fixture.disks[0]).unwrap();
            let files = vec![(source.volumes[0], CheckResult::Damaged("a bit has flipped".into()))];
            let placement = source.placement;
            world.apply(Command::RecordChecks { placement, unix_ms: unix_ms + 1, files });
        }
    }
    fixture.set(PolicyChange::default(), true);
    run_task(&mut fixture.world, |_, _| None);
    assert_eq!(fixture.points(), [2, 4]);
}

/// One step of the replica's task.
fn advance(world: &mut World) {
    match replica(world).task.as_ref().map(|task| task.step) {
        Some(Some(step)) => world.step_of(step),
        Some(None) => _ = world.apply(Command::AdvanceReplica { name: name("r"), unix_ms: 0, refusal: None }),
        None => {}
    }
}
