//! Replicas that meet damage, a full domain, readers and changes of their disks.

use crate::live::fixture::refusal;
use crate::replicas::syncs::Fixture;
use crate::replicas::syncs::commit;
use crate::replicas::syncs::replica;
use crate::replicas::syncs::request;
use crate::replicas::syncs::run_task;
use crate::replicas::syncs::sync_at;
use crate::tasks::leader;
use crate::world::name;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::names::Name;
use sdm_proto::reason::Reason;
use sdm_proto::values::retention::DAY_S;
use sdm_state::Command;
use sdm_state::replicas::coverage;
use sdm_state::replicas::health;
use sdm_state::replicas::locations;
use sdm_state::replicas::next_step;
use sdm_state::tables::gc::garbage::Garbage;
use sdm_state::tables::replicas::CheckResult;
use sdm_state::tables::replicas::Exclusion;
use sdm_state::tables::replicas::Method;
use sdm_state::tables::replicas::PolicyChange;
use sdm_state::tables::replicas::RETIRED_MAX;
use sdm_state::tables::replicas::ReplicaChange;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::work::Report;

fn refuse(reason: Reason) -> Option<Report> {
    Some(Report::Refused(refusal(reason)))
}

impl Fixture {
    /// A replica that keeps all of its points so far.
    fn with_points(count: u64) -> Self {
        let mut fixture = Self::new("9");
        for _ in 0..count {
            fixture.sync();
        }
        fixture
    }

    fn file(&self, disk: usize, layer: usize) -> VolumeId {
        self.world.state.disks.get(&self.target(disk)).unwrap().volumes[layer]
    }

    /// The later syncs copy so much that their merges do not wait.
    fn keep(&mut self, keep: &str, prune: bool) {
        self.world.increment_bytes = Some(1 << 20);
        self.set(PolicyChange { keep: Some(keep.parse().unwrap()), ..Default::default() }, prune);
    }

    fn record_damage(&mut self, disk: usize, layer: usize) -> VolumeId {
        let (placement, file) =
            (self.world.state.disks.get(&self.target(disk)).unwrap().placement, self.file(disk, layer));
        self.world.apply(Command::RecordChecks {
            placement,
            unix_ms: 1,
            files: vec![(file, CheckResult::Damaged("rot".into()))],
        });
        file
    }

    fn newest_sound(&self) -> Option<u64> {
        health::newest_sound_point(&self.world.state, replica(&self.world)).map(|point| point.local_s / DAY_S)
    }

    fn old_placements(&self) -> Vec<&Garbage> {
        let ids = replica(&self.world).disks.iter().flat_map(|disk| &disk.replaced);
        ids.filter_map(|id| self.world.state.garbage.get(id)).collect()
    }

    /// Begins to copy a snapshot, and leaves that transaction open.
    fn begin_reading(&mut self, disk: DiskId, layer: usize) -> TxnId {
        let snapshot = Some(self.world.state.disks.get(&disk).unwrap().volumes[layer]);
        let to = self.world.state.domain_named(&name("d1")).unwrap().id;
        let (name, description) = (name(&format!("copy-of-{disk}")), String::new());
        let (format, preallocated, collapse, template) = (None, false, true, false);
        let txn = self.world.begin(Spec::CopyDisk {
            disk,
            snapshot,
            name,
            description,
            to,
            format,
            preallocated,
            collapse,
            template,
        });
        assert_eq!(self.world.phase(txn).as_str(), "running", "{:?}", self.world.phase(txn));
        txn
    }
}

/// Answers as a worker that finds this file damaged when it verifies it.
fn with_damage(file: VolumeId) -> impl FnMut(&Spec, u32) -> Option<Report> {
    move |spec, _| match spec {
        Spec::VerifyVolume { volume, .. } if *volume == file => refuse(Reason::HashMismatch),
        _ => None,
    }
}

#[test]
fn a_sync_verifies_the_files_that_are_due() {
    let mut fixture = Fixture::with_points(2);
    let verified = |fixture: &mut Fixture| {
        let mut count = 0;
        fixture.sync_with(|spec, _| {
            count += usize::from(matches!(spec, Spec::VerifyVolume { .. }));
            None
        });
        count
    };
    assert_eq!(verified(&mut fixture), 0);
    fixture.set(PolicyChange { verify_every_s: Some(10), ..Default::default() }, false);
    fixture.world.pass(10_000);
    assert_eq!([verified(&mut fixture), verified(&mut fixture)], [6, 0]);
    assert_eq!(
        fixture.world.state.volumes.get(&fixture.file(0, 0)).unwrap().check.as_ref().unwrap().result,
        CheckResult::Sound
    );
}

#[test]
fn a_sync_starts_a_new_chain_and_keeps_the_damaged_points_until_they_are_dropped() {
    let mut fixture = Fixture::with_points(3);
    let (old, file) = (fixture.target(0), fixture.record_damage(0, 1));
    assert_eq!(fixture.newest_sound(), Some(1));
    let promotion = fixture.refused(request(ReplicaChange::Promote));
    assert_eq!(fixture.world.refusal_of(promotion).reason, Reason::ReplicaDamaged);

    let copied = fixture.sync_with(with_damage(file));
    assert_eq!((copied[0].base_layers, copied[0].compares), (0, false));
    assert_eq!((fixture.points(), fixture.newest_sound()), (vec![1, 2, 3, 4], Some(4)));
    let named = |text: &str| fixture.world.state.disk_named(&name(text)).map(|disk| disk.id);
    assert_eq!([named("r.source-a"), named("r.source-a.old-1")], [Some(fixture.target(0)), Some(old)]);

    let names: Vec<_> = replica(&fixture.world).points.iter().map(|point| point.name.clone()).collect();
    let drop = |points: &[Name]| PolicyChange { drop: points.to_vec(), ..Default::default() };
    fixture.set(PolicyChange { hold: vec![names[0].clone(), names[2].clone()], ..Default::default() }, false);
    for (point, reason) in [(3, Reason::BadReplica), (2, Reason::PointHeld)] {
        let refused = fixture.refused(request(ReplicaChange::Set {
            policy: drop(&names[point..=point]),
            local_s: 0,
            prune: true,
        }));
        assert_eq!(fixture.world.refusal_of(refused).reason, reason);
    }
    fixture.set(PolicyChange { unhold: vec![names[2].clone()], ..Default::default() }, false);

    fixture.keep("1", false);
    fixture.sync_with(with_damage(file));
    assert_eq!((fixture.points(), fixture.method()), (vec![1, 2, 3, 5], Method::Increment), "no damaged point expires");

    fixture.set(drop(&names[1..3]), true);
    run_task(&mut fixture.world, with_damage(file));
    assert_eq!((fixture.points(), fixture.snapshots(old).len()), (vec![1, 5], 1));
    assert!(!health::is_damaged(&fixture.world.state, replica(&fixture.world)));
    fixture.set(PolicyChange { unhold: vec![names[0].clone()], ..Default::default() }, true);
    run_task(&mut fixture.world, |_, _| None);
    assert_eq!((fixture.points(), replica(&fixture.world).disks.len()), (vec![5], 2));
}

#[test]
fn a_promotion_makes_a_damaged_retired_chain_illegal() {
    let mut fixture = Fixture::with_points(3);
    let (old, file) = (fixture.target(0), fixture.record_damage(0, 1));
    fixture.sync_with(with_damage(file));
    let new = fixture.target(0);
    commit(&mut fixture.world, request(ReplicaChange::Promote));
    let state = &fixture.world.state;
    assert_eq!([old, new].map(|disk| state.is_legal(state.disks.get(&disk).unwrap())), [false, true]);
}

/// Answers as a worker that does not find the disk's directory.
fn without_directory(absent: DiskId) -> impl FnMut(&Spec, u32) -> Option<Report> {
    move |spec, stage| match spec {
        Spec::VerifyVolume { disk, .. } if *disk == absent => refuse(Reason::PlacementMissing),
        Spec::AddPoint { copies, .. } if copies[stage as usize].target == Some(absent) => {
            refuse(Reason::PlacementMissing)
        }
        _ => None,
    }
}

#[test]
fn points_whose_files_were_absent_are_sound_again_after_the_next_sync() {
    let mut fixture = Fixture::with_points(2);
    let absent = fixture.target(1);
    for _ in 0..2 {
        fixture.sync_with(without_directory(absent));
    }
    assert_eq!(
        (fixture.points(), health::unsound_files(&fixture.world.state, replica(&fixture.world)).count()),
        (vec![1, 2, 3, 4], 2)
    );
    fixture.sync();
    assert_eq!(fixture.points(), [1, 2, 3, 4, 5]);
    assert!(!health::is_damaged(&fixture.world.state, replica(&fixture.world)));
}

#[test]
fn the_absent_backup_of_a_deleted_source_does_not_expire() {
    let mut fixture = Fixture::with_points(2);
    commit(&mut fixture.world, Spec::DeleteDisk { disk: fixture.disks[1] });
    let file = fixture.record_damage(1, 0);
    fixture.keep("1", false);
    for _ in 0..2 {
        fixture.sync_with(with_damage(file));
    }
    assert_eq!(fixture.points(), [1, 2, 4]);
}

#[test]
fn storage_that_keeps_failing_gets_a_limited_number_of_chains() {
    let mut fixture = Fixture::with_points(1);
    for _ in 0..=RETIRED_MAX {
        let file = fixture.record_damage(0, 0);
        fixture.sync_with(with_damage(file));
    }
    assert_eq!(fixture.points().len(), RETIRED_MAX + 1);
    assert_eq!(replica(&fixture.world).sync_error.as_ref().unwrap().reason, Reason::ReplicaDamaged);
}

#[test]
fn a_sync_continues_the_sound_files_after_the_damaged_points_are_dropped() {
    let mut fixture = Fixture::with_points(3);
    let (target, file) = (fixture.target(0), fixture.record_damage(0, 2));
    let drop = vec![replica(&fixture.world).points[2].name.clone()];
    fixture.set(PolicyChange { drop, ..Default::default() }, true);
    run_task(&mut fixture.world, with_damage(file));
    assert_eq!(fixture.sync()[0], (0, true));
    assert_eq!((fixture.points(), fixture.target(0)), (vec![1, 2, 4], target));
}

#[test]
fn a_copy_whose_estimate_does_not_fit_is_repeated_without_one() {
    let mut fixture = Fixture::new("9");
    fixture.sync_with(|spec, _| match spec {
        Spec::AddPoint { copies, .. } if !copies[0].has_no_estimate => refuse(Reason::NoSpace),
        _ => None,
    });
    assert_eq!(fixture.points(), [1]);
}

#[test]
fn a_probe_from_before_a_prune_does_not_refuse_a_sync() {
    let mut fixture = Fixture::with_points(1);
    let (session, domain) = (fixture.world.session_of("w1"), replica(&fixture.world).domain);
    fixture.world.reach(session, domain, 0);
    assert!(!fixture.sync()[0].1);
    // A comparison never has an estimate.
    let disk = fixture.disks[0];
    let volume = fixture.world.state.chain(disk).last().unwrap().id;
    for legal in [false, true] {
        commit(&mut fixture.world, Spec::SetVolumeLegality { disk, volume, legal });
    }
    assert!(fixture.sync()[0].1);
    assert_eq!(fixture.points(), [1, 2, 3]);
}

#[test]
fn a_sync_takes_its_anchor_on_a_disk_that_has_the_most_snapshots() {
    let mut fixture = Fixture::new("9");
    let snapshot = |number| Spec::CreateSnapshot {
        disk: fixture.disks[0],
        name: name(&format!("s{number}")),
        description: String::new(),
    };
    let snapshots: Vec<Spec> = (1..=32).map(snapshot).collect();
    for spec in &snapshots[..31] {
        commit(&mut fixture.world, spec.clone());
    }
    fixture.refused(snapshots[31].clone());
    fixture.sync();
    fixture.sync();
    assert_eq!(fixture.points(), [1, 2]);
}

#[test]
fn a_damaged_base_is_replaced_by_a_full_copy() {
    let mut fixture = Fixture::with_points(2);
    let file = fixture.record_damage(1, 0);
    let copied = fixture.sync_with(with_damage(file));
    assert_eq!((copied[1].base_layers, copied[1].compares, fixture.snapshots(fixture.target(1)).len()), (0, false, 1));
}

#[test]
fn a_file_that_was_put_back_costs_no_point() {
    let mut fixture = Fixture::with_points(2);
    fixture.record_damage(0, 0);
    fixture.sync();
    assert_eq!((fixture.method(), fixture.snapshots(fixture.target(0)).len()), (Method::Increment, 3));
}

#[test]
fn a_point_expires_only_after_its_successor_is_verified_on_all_disks() {
    let mut fixture = Fixture::with_points(3);
    fixture.keep("2", false);
    let successor = fixture.file(1, 2);
    fixture.sync_with(with_damage(successor));
    assert_eq!((fixture.points(), fixture.newest_sound()), (vec![1, 2, 3, 4], Some(2)));
}

#[test]
fn damage_that_a_merge_meets_is_located_and_stops_the_expiry() {
    let mut fixture = Fixture::with_points(3);
    fixture.keep("2", false);
    let (target, mut verify) = (fixture.target(0), with_damage(fixture.file(0, 2)));
    fixture.sync_with(|spec, stage| match spec {
        Spec::DeleteSnapshot { disk, .. } if *disk == target => refuse(Reason::HashMismatch),
        _ => verify(spec, stage),
    });
    assert_eq!((fixture.points(), fixture.newest_sound()), (vec![1, 2, 3, 4], Some(2)));
    assert_eq!(health::unsound_files(&fixture.world.state, replica(&fixture.world)).count(), 1);
}

#[test]
fn damage_also_stops_the_expiry_of_the_sound_points_beneath_it() {
    let mut fixture = Fixture::with_points(5);
    fixture.keep("2", false);
    let file = fixture.file(1, 4);
    fixture.sync_with(with_damage(file));
    assert_eq!((fixture.points(), fixture.newest_sound()), (vec![1, 2, 3, 4, 5, 6], Some(4)));
}

#[test]
fn a_prune_of_a_damaged_replica_keeps_its_newest_sound_point() {
    let mut fixture = Fixture::with_points(3);
    let file = fixture.record_damage(0, 2);
    fixture.keep("1", true);
    run_task(&mut fixture.world, with_damage(file));
    assert_eq!((fixture.points(), fixture.newest_sound()), (vec![2, 3], Some(2)));
}

#[test]
fn a_failed_restore_marks_the_replica_until_its_files_are_verified() {
    let mut fixture = Fixture::with_points(2);
    let restore = fixture.begin_reading(fixture.target(0), 1);
    fixture.world.end_attempt(restore, refuse(Reason::HashMismatch));
    assert_eq!(fixture.newest_sound(), None);
    fixture.sync();
    assert_eq!((fixture.points(), fixture.newest_sound()), (vec![1, 2, 3], Some(3)));
}

#[test]
fn a_prune_that_cannot_merge_keeps_the_points_and_the_error_of_the_last_sync() {
    let mut fixture = Fixture::with_points(3);
    fixture.sync_with(|spec, _| matches!(spec, Spec::AddPoint { .. }).then(|| refuse(Reason::NoSpace))?);
    fixture.keep("1", true);
    let mut tried = Vec::new();
    run_task(&mut fixture.world, |spec, _| {
        let Spec::DeleteSnapshot { in_place, .. } = spec else { return None };
        tried.push(*in_place);
        refuse(Reason::NoSpace)
    });
    assert_eq!((tried, fixture.points()), (vec![false, true, false, true], vec![1, 2, 3]));
    assert_eq!(replica(&fixture.world).sync_error.as_ref().unwrap().reason, Reason::NoSpace);
}

#[test]
fn a_merge_that_frees_its_lower_file_ends_that_point_first_and_leaves_digests_if_it_fails() {
    let mut fixture = Fixture::with_points(2);
    fixture.keep("1", true);
    let mut reasons = [Reason::NoSpace, Reason::MergeMustFree, Reason::NoSpace].into_iter().cycle();
    run_task(&mut fixture.world, |spec, _| {
        matches!(spec, Spec::DeleteSnapshot { .. }).then(|| refuse(reasons.next()?))?
    });
    let files: Vec<_> = fixture.world.state.chain(fixture.target(0)).take(2).collect();
    assert!(files[0].snapshot.is_none() && files.iter().all(|file| file.has_checksum()), "{files:?}");
    assert_eq!(fixture.points(), [2]);

    fixture.keep("1", true);
    run_task(&mut fixture.world, |_, _| None);
    assert_eq!(fixture.world.state.chain(fixture.target(0)).count(), 2);
}

#[test]
fn expired_points_wait_while_the_changes_are_small() {
    let mut fixture = Fixture::new("1");
    for _ in 0..4 {
        fixture.sync();
    }
    assert_eq!(fixture.points(), [1, 2, 3, 4]);
    fixture.keep("1", false);
    fixture.sync();
    assert_eq!(fixture.points(), [5]);
}

#[test]
fn a_retired_chain_is_deleted_only_after_the_next_point_is_verified() {
    let mut fixture = Fixture::with_points(2);
    fixture.sync_with(without_directory(fixture.target(0)));
    fixture.sync();
    let new_base = fixture.file(0, 0);
    fixture.keep("1", true);
    run_task(&mut fixture.world, with_damage(new_base));
    assert_eq!(fixture.newest_sound(), Some(2));
}

#[test]
fn an_unreadable_file_of_a_retired_chain_stops_no_expiry() {
    let mut fixture = Fixture::with_points(1);
    let file = fixture.record_damage(0, 0);
    fixture.sync_with(with_damage(file));
    fixture.set(PolicyChange { verify_every_s: Some(1), ..Default::default() }, false);
    fixture.keep("1", false);
    fixture.world.pass(1_000);
    fixture.sync_with(|spec, _| {
        matches!(spec, Spec::VerifyVolume { volume, .. } if *volume == file)
            .then(|| refuse(Reason::StorageAccessDenied))?
    });
    assert_eq!(fixture.points(), [1, 3]);
}

#[test]
fn a_prune_merges_in_place_if_a_copy_does_not_fit() {
    let mut fixture = Fixture::with_points(3);
    fixture.keep("1", true);
    run_task(&mut fixture.world, |spec, _| {
        matches!(spec, Spec::DeleteSnapshot { in_place: false, .. }).then(|| refuse(Reason::NoSpace))?
    });
    assert_eq!(fixture.points(), [3]);
    assert!(fixture.world.state.volumes.get(&fixture.file(0, 0)).unwrap().has_checksum());
}

#[test]
fn a_sync_whose_merge_does_not_fit_recommends_a_prune() {
    let mut fixture = Fixture::with_points(3);
    fixture.keep("1", false);
    let targets = [fixture.target(0), fixture.target(1)];
    fixture.sync_with(|spec, _| match spec {
        Spec::DeleteSnapshot { disk, .. } if targets.contains(disk) => refuse(Reason::NoSpace),
        _ => None,
    });
    let error = replica(&fixture.world).last_task.as_ref().unwrap().cleanup_error.as_ref().unwrap();
    assert!(error.hint.as_str().ends_with("sdm replica set r --prune"), "{error:?}");
}

#[test]
fn a_held_point_neither_expires_nor_is_deleted_with_its_replica() {
    let mut fixture = Fixture::with_points(3);
    let hold = vec![replica(&fixture.world).points[1].name.clone()];
    fixture.set(PolicyChange { hold: hold.clone(), ..Default::default() }, false);
    fixture.keep("1", true);
    run_task(&mut fixture.world, |_, _| None);
    assert_eq!(fixture.points(), [2, 3]);
    let deletion = fixture.refused(request(ReplicaChange::Delete));
    assert_eq!(fixture.world.refusal_of(deletion).reason, Reason::PointHeld);
    fixture.set(PolicyChange { unhold: hold, ..Default::default() }, true);
    run_task(&mut fixture.world, |_, _| None);
    assert_eq!(fixture.points(), [3]);
}

#[test]
fn long_retentions_fit_and_damage_stops_no_sync() {
    let mut fixture = Fixture::new("24h,7d,4w,12m");
    fixture.keep("62", false);
    fixture.world.checks_each_entry = false;
    for _ in 0..62 {
        fixture.sync();
    }
    assert_eq!(fixture.points(), (1..=62).collect::<Vec<_>>());

    // The damaged points fill the chain of the other disk too.
    let file = fixture.record_damage(0, 0);
    for _ in 0..2 {
        fixture.sync_with(with_damage(file));
    }
    assert_eq!((fixture.points().len(), replica(&fixture.world).disks.len()), (64, 4));
}

#[test]
fn replaced_files_stay_for_a_day_unless_the_domain_is_full() {
    let mut fixture = Fixture::with_points(2);
    let is_kept = |fixture: &Fixture| {
        fixture.old_placements().iter().any(|row| row.due_ms > fixture.world.state.meta.clock_ms + DAY_S * 999)
    };
    assert!(is_kept(&fixture));
    let mut full = refuse(Reason::NoSpace);
    fixture.sync_with(|spec, _| full.take_if(|_| matches!(spec, Spec::AddPoint { .. })));
    assert_eq!((fixture.points(), is_kept(&fixture)), (vec![1, 2, 3], false));
}

#[test]
fn a_deleted_source_is_reported_and_keeps_its_last_point_until_it_is_excluded() {
    let mut fixture = Fixture::with_points(2);
    fixture.keep("1", false);
    commit(&mut fixture.world, Spec::DeleteDisk { disk: fixture.disks[1] });
    let omissions = |fixture: &Fixture| coverage::omissions(&fixture.world.state, replica(&fixture.world)).len();
    assert_eq!([fixture.sync().len(), fixture.sync().len(), omissions(&fixture)], [1, 1, 1]);
    assert!(fixture.points().ends_with(&[2, 4]), "{:?}", fixture.points());
    assert_eq!(replica(&fixture.world).points.last().unwrap().missing, [name("source-b")]);

    let policy = PolicyChange { exclude: vec![Exclusion::Disk(fixture.disks[1])], ..Default::default() };
    fixture.refused(request(ReplicaChange::Set { policy: policy.clone(), local_s: 0, prune: true }));
    fixture.set(policy, false);
    fixture.keep("1", true);
    run_task(&mut fixture.world, |_, _| None);
    assert_eq!((fixture.points(), omissions(&fixture), replica(&fixture.world).disks.len()), (vec![4], 0, 1));
    assert!(fixture.world.state.disk_named(&name("r.source-b")).is_none());
}

#[test]
fn damage_in_an_excluded_disk_stops_no_expiry_and_ends_with_its_points() {
    let mut fixture = Fixture::with_points(2);
    fixture.set(PolicyChange { exclude: vec![Exclusion::Disk(fixture.disks[1])], ..Default::default() }, false);
    let file = fixture.record_damage(1, 0);
    fixture.sync_with(with_damage(file));
    assert!(health::is_damaged(&fixture.world.state, replica(&fixture.world)));
    fixture.keep("1", true);
    run_task(&mut fixture.world, with_damage(file));
    assert_eq!((fixture.points(), replica(&fixture.world).disks.len()), (vec![3], 1));
    assert!(!health::is_damaged(&fixture.world.state, replica(&fixture.world)));
}

#[test]
fn an_included_disk_is_copied_in_full_and_the_others_stay_increments() {
    let mut fixture = Fixture::with_points(1);
    let (session, domain) = (fixture.world.session_of("w1"), fixture.world.state.domain_named(&name("d1")).unwrap().id);
    let disk = fixture.world.add_disk("w1", session, "source-c", domain);
    fixture.set(PolicyChange { include: vec![Exclusion::Disk(disk)], ..Default::default() }, false);
    assert_eq!(fixture.sync(), [(1, false), (1, false), (0, false)]);
    let counts: Vec<usize> = replica(&fixture.world).points.iter().map(|point| point.disks.len()).collect();
    assert_eq!(counts, [2, 3]);
}

#[test]
fn a_sync_runs_beside_readers_and_merges_nothing_that_they_read() {
    let mut fixture = Fixture::with_points(3);
    fixture.keep("1", false);
    let readers = [fixture.begin_reading(fixture.target(0), 1), fixture.begin_reading(fixture.disks[0], 1)];
    fixture.sync();
    assert_eq!((fixture.points(), fixture.snapshots(fixture.disks[0]).len()), (vec![1, 2, 3, 4], 3));
    assert_eq!(replica(&fixture.world).last_task.as_ref().unwrap().cleanup_error, None);
    for reader in readers {
        fixture.world.step_of(reader);
        assert_eq!(fixture.world.phase(reader).as_str(), "committed");
    }
    fixture.sync();
    assert_eq!(fixture.points(), [5]);
}

#[test]
fn a_merge_gives_way_to_a_reader() {
    let mut fixture = Fixture::with_points(3);
    fixture.keep("1", false);
    commit(&mut fixture.world, sync_at(4 * DAY_S, true));
    let target = fixture.target(0);
    loop {
        let spec = next_step(&fixture.world.state, replica(&fixture.world)).unwrap();
        fixture.world.apply(Command::AdvanceReplica { name: name("r"), unix_ms: 0, refusal: None });
        if matches!(spec, Spec::DeleteSnapshot { disk, .. } if disk == target) {
            break;
        }
        while let Some(step) = replica(&fixture.world).task.as_ref().unwrap().step {
            fixture.world.step_of(step);
        }
    }
    fixture.begin_reading(target, 2);
    run_task(&mut fixture.world, |_, _| None);
    assert_eq!(
        (fixture.points(), &replica(&fixture.world).last_task.as_ref().unwrap().cleanup_error),
        (vec![1, 2, 3, 4], &None)
    );
}

#[test]
fn a_sync_waits_for_locks_as_long_as_its_request_says() {
    let mut fixture = Fixture::with_points(1);
    fixture.world.begin(Spec::ResizeDisk { disk: fixture.disks[0], size: 2 << 20 });
    commit(
        &mut fixture.world,
        request(ReplicaChange::Sync { compare: false, is_scheduled: false, local_s: 9, lock_wait_ms: Some(0) }),
    );
    run_task(&mut fixture.world, |_, _| None);
    assert_eq!(replica(&fixture.world).sync_error.as_ref().unwrap().reason, Reason::Locked);
}

#[test]
fn a_replica_is_split_until_all_its_disks_have_moved() {
    let mut fixture = Fixture::with_points(1);
    let to = fixture.world.add_domain("w1", fixture.world.session_of("w1"), "other");
    for (number, is_split) in [(0, true), (1, false)] {
        let disk = fixture.target(number);
        leader::commit(&mut fixture.world, Spec::RelocateDisk { disk, to });
        assert_eq!(locations::split(&fixture.world.state, replica(&fixture.world)).is_some(), is_split);
    }
}
