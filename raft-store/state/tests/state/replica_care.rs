//! Replicas that meet damage, a full domain, readers and changes of their disks.

use crate::live_scene::refusal;
use crate::replicas::Scene;
use crate::replicas::commit;
use crate::replicas::replica;
use crate::replicas::request;
use crate::replicas::run_task;
use crate::replicas::sync_at;
use crate::world::name;
use sdm_proto::ids::DiskId;
use sdm_proto::ids::TxnId;
use sdm_proto::ids::VolumeId;
use sdm_proto::reason::Reason;
use sdm_state::Command;
use sdm_state::replicas::coverage;
use sdm_state::replicas::health;
use sdm_state::replicas::next_step;
use sdm_state::tables::garbage::Garbage;
use sdm_state::tables::replicas::CheckResult;
use sdm_state::tables::replicas::Comparison;
use sdm_state::tables::replicas::Exclusion;
use sdm_state::tables::replicas::Method;
use sdm_state::tables::replicas::PolicyChange;
use sdm_state::tables::replicas::ReplicaChange;
use sdm_state::tables::retention::DAY_S;
use sdm_state::tables::txn::Spec;
use sdm_state::tables::work::Report;

fn refuse(reason: Reason) -> Option<Report> {
    Some(Report::Refused(refusal(reason)))
}

impl Scene {
    /// A replica that keeps all of its points so far.
    fn with_points(count: u64) -> Self {
        let mut scene = Self::new("9");
        for _ in 0..count {
            scene.sync();
        }
        scene
    }

    fn file(&self, disk: usize, layer: usize) -> VolumeId {
        self.world.state.disks.get(&self.target(disk)).unwrap().volumes[layer]
    }

    fn keep(&mut self, keep: &str, prune: bool) {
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
    let mut scene = Scene::with_points(2);
    let verified = |scene: &mut Scene| {
        let mut count = 0;
        scene.sync_with(|spec, _| {
            count += usize::from(matches!(spec, Spec::VerifyVolume { .. }));
            None
        });
        count
    };
    assert_eq!(verified(&mut scene), 0);
    scene.set(PolicyChange { verify_every_s: Some(10), ..Default::default() }, false);
    scene.world.pass(10_000);
    assert_eq!([verified(&mut scene), verified(&mut scene)], [6, 0]);
    assert_eq!(
        scene.world.state.volumes.get(&scene.file(0, 0)).unwrap().check.as_ref().unwrap().result,
        CheckResult::Sound
    );
}

#[test]
fn a_sync_repairs_on_the_sound_files_and_holds_the_others() {
    let mut scene = Scene::with_points(3);
    let (base, file) = (scene.file(0, 0), scene.record_damage(0, 1));
    assert_eq!(scene.newest_sound(), Some(1));
    let promotion = scene.refused(request(ReplicaChange::Promote));
    assert_eq!(scene.world.refusal_of(promotion).reason, Reason::ReplicaDamaged);

    let copied = scene.sync_with(with_damage(file));
    assert_eq!((copied[0].base_layers, copied[0].compares), (0, true));
    assert_eq!((scene.method(), scene.newest_sound()), (Method::Comparison(Comparison::Repair), Some(4)));
    assert_eq!((scene.file(0, 0), scene.snapshots(scene.target(0)).len()), (base, 2));
    let lacks: Vec<usize> = replica(&scene.world).points.iter().map(|point| point.missing.len()).collect();
    assert_eq!(lacks, [0, 1, 1, 0], "the other disk keeps its points");
    let held: Vec<_> = scene.old_placements().into_iter().filter(|row| row.held.is_some()).collect();
    assert!(matches!(held[..], [row] if row.volumes.contains(&file)), "{held:?}");
}

#[test]
fn a_damaged_base_is_replaced_by_a_full_copy() {
    let mut scene = Scene::with_points(2);
    let file = scene.record_damage(1, 0);
    let copied = scene.sync_with(with_damage(file));
    assert_eq!((copied[1].base_layers, copied[1].compares, scene.snapshots(scene.target(1)).len()), (0, false, 1));
}

#[test]
fn a_file_that_was_put_back_costs_no_point() {
    let mut scene = Scene::with_points(2);
    scene.record_damage(0, 0);
    scene.sync();
    assert_eq!((scene.method(), scene.snapshots(scene.target(0)).len()), (Method::Increment, 3));
}

#[test]
fn a_point_expires_only_after_its_successor_is_verified_on_all_disks() {
    let mut scene = Scene::with_points(3);
    scene.keep("2", false);
    let successor = scene.file(1, 2);
    scene.sync_with(with_damage(successor));
    assert_eq!((scene.points(), scene.newest_sound()), (vec![1, 2, 3, 4], Some(2)));
}

#[test]
fn damage_that_a_merge_meets_is_located_and_stops_the_expiry() {
    let mut scene = Scene::with_points(3);
    scene.keep("2", false);
    let (target, mut verify) = (scene.target(0), with_damage(scene.file(0, 2)));
    scene.sync_with(|spec, stage| match spec {
        Spec::DeleteSnapshot { disk, .. } if *disk == target => refuse(Reason::HashMismatch),
        _ => verify(spec, stage),
    });
    assert_eq!((scene.points(), scene.newest_sound()), (vec![1, 2, 3, 4], Some(2)));
    assert_eq!(health::unsound_files(&scene.world.state, replica(&scene.world)).count(), 1);
}

#[test]
fn damage_also_stops_the_expiry_of_the_sound_points_beneath_it() {
    let mut scene = Scene::with_points(5);
    scene.keep("2", false);
    let file = scene.file(1, 4);
    scene.sync_with(with_damage(file));
    assert_eq!((scene.points(), scene.newest_sound()), (vec![1, 2, 3, 4, 5, 6], Some(4)));
}

#[test]
fn a_prune_of_a_damaged_replica_keeps_its_newest_sound_point() {
    let mut scene = Scene::with_points(3);
    let file = scene.record_damage(0, 2);
    scene.keep("1", true);
    run_task(&mut scene.world, with_damage(file));
    assert_eq!((scene.points(), scene.newest_sound()), (vec![2, 3], Some(2)));
}

#[test]
fn a_failed_restore_marks_the_replica_until_its_files_are_verified() {
    let mut scene = Scene::with_points(2);
    let restore = scene.begin_reading(scene.target(0), 1);
    scene.world.end_attempt(restore, refuse(Reason::HashMismatch));
    assert_eq!(scene.newest_sound(), None);
    scene.sync();
    assert_eq!((scene.points(), scene.newest_sound()), (vec![1, 2, 3], Some(3)));
}

#[test]
fn a_prune_that_cannot_merge_keeps_the_points_and_the_error_of_the_last_sync() {
    let mut scene = Scene::with_points(3);
    scene.sync_with(|spec, _| matches!(spec, Spec::AddPoint { .. }).then(|| refuse(Reason::NoSpace))?);
    scene.keep("1", true);
    let mut tried = Vec::new();
    run_task(&mut scene.world, |spec, _| {
        let Spec::DeleteSnapshot { in_place, .. } = spec else { return None };
        tried.push(*in_place);
        refuse(Reason::NoSpace)
    });
    assert_eq!((tried, scene.points()), (vec![false, true, false, true], vec![1, 2, 3]));
    assert_eq!(replica(&scene.world).sync_error.as_ref().unwrap().reason, Reason::NoSpace);
}

#[test]
fn a_prune_merges_in_place_if_a_copy_does_not_fit() {
    let mut scene = Scene::with_points(3);
    scene.keep("1", true);
    run_task(&mut scene.world, |spec, _| {
        matches!(spec, Spec::DeleteSnapshot { in_place: false, .. }).then(|| refuse(Reason::NoSpace))?
    });
    assert_eq!(scene.points(), [3]);
    assert!(scene.world.state.volumes.get(&scene.file(0, 0)).unwrap().has_checksum());
}

#[test]
fn a_sync_whose_merge_does_not_fit_recommends_a_prune() {
    let mut scene = Scene::with_points(3);
    scene.keep("1", false);
    let targets = [scene.target(0), scene.target(1)];
    scene.sync_with(|spec, _| match spec {
        Spec::DeleteSnapshot { disk, .. } if targets.contains(disk) => refuse(Reason::NoSpace),
        _ => None,
    });
    let error = replica(&scene.world).last_task.as_ref().unwrap().cleanup_error.as_ref().unwrap();
    assert!(error.hint.as_str().ends_with("sdm replica set r --prune"), "{error:?}");
}

#[test]
fn a_held_point_neither_expires_nor_is_deleted_with_its_replica() {
    let mut scene = Scene::with_points(3);
    let hold = vec![replica(&scene.world).points[1].name.clone()];
    scene.set(PolicyChange { hold: hold.clone(), ..Default::default() }, false);
    scene.keep("1", true);
    run_task(&mut scene.world, |_, _| None);
    assert_eq!(scene.points(), [2, 3]);
    let deletion = scene.refused(request(ReplicaChange::Delete));
    assert_eq!(scene.world.refusal_of(deletion).reason, Reason::PointHeld);
    scene.set(PolicyChange { unhold: hold, ..Default::default() }, true);
    run_task(&mut scene.world, |_, _| None);
    assert_eq!(scene.points(), [3]);
}

#[test]
fn long_retentions_fit() {
    let mut scene = Scene::new("24h,7d,4w,12m");
    scene.keep("42", false);
    for _ in 0..44 {
        scene.sync();
    }
    assert!(scene.points().ends_with(&(3..=44).collect::<Vec<_>>()), "{:?}", scene.points());
}

#[test]
fn replaced_files_stay_for_a_day_unless_the_domain_is_full() {
    let mut scene = Scene::with_points(2);
    let is_kept = |scene: &Scene| {
        scene.old_placements().iter().any(|row| row.due_ms > scene.world.state.meta.clock_ms + DAY_S * 999)
    };
    assert!(is_kept(&scene));
    let mut full = refuse(Reason::NoSpace);
    scene.sync_with(|spec, _| full.take_if(|_| matches!(spec, Spec::AddPoint { .. })));
    assert_eq!((scene.points(), is_kept(&scene)), (vec![1, 2, 3], false));
}

#[test]
fn a_deleted_source_is_reported_and_keeps_its_last_point_until_it_is_excluded() {
    let mut scene = Scene::with_points(2);
    scene.keep("1", false);
    commit(&mut scene.world, Spec::DeleteDisk { disk: scene.disks[1] });
    let omissions = |scene: &Scene| coverage::omissions(&scene.world.state, replica(&scene.world)).len();
    assert_eq!([scene.sync().len(), scene.sync().len(), omissions(&scene)], [1, 1, 1]);
    assert!(scene.points().ends_with(&[2, 4]), "{:?}", scene.points());
    assert_eq!(replica(&scene.world).points.last().unwrap().missing, [name("source-b")]);

    let policy = PolicyChange { exclude: vec![Exclusion::Disk(scene.disks[1])], ..Default::default() };
    scene.refused(request(ReplicaChange::Set { policy: policy.clone(), local_s: 0, prune: true }));
    scene.set(policy, false);
    scene.keep("1", true);
    run_task(&mut scene.world, |_, _| None);
    assert_eq!((scene.points(), omissions(&scene), replica(&scene.world).disks.len()), (vec![4], 0, 1));
    assert!(scene.world.state.disk_named(&name("r.source-b")).is_none());
}

#[test]
fn damage_in_an_excluded_disk_stops_no_expiry_and_ends_with_its_points() {
    let mut scene = Scene::with_points(2);
    scene.set(PolicyChange { exclude: vec![Exclusion::Disk(scene.disks[1])], ..Default::default() }, false);
    let file = scene.record_damage(1, 0);
    scene.sync_with(with_damage(file));
    assert!(health::is_damaged(&scene.world.state, replica(&scene.world)));
    scene.keep("1", true);
    run_task(&mut scene.world, with_damage(file));
    assert_eq!((scene.points(), replica(&scene.world).disks.len()), (vec![3], 1));
    assert!(!health::is_damaged(&scene.world.state, replica(&scene.world)));
}

#[test]
fn an_included_disk_is_copied_in_full_and_the_others_stay_increments() {
    let mut scene = Scene::with_points(1);
    let (session, domain) = (scene.world.session_of("w1"), scene.world.state.domain_named(&name("d1")).unwrap().id);
    let disk = scene.world.add_disk("w1", session, "source-c", domain);
    scene.set(PolicyChange { include: vec![Exclusion::Disk(disk)], ..Default::default() }, false);
    assert_eq!(scene.sync(), [(1, false), (1, false), (0, false)]);
    let counts: Vec<usize> = replica(&scene.world).points.iter().map(|point| point.disks.len()).collect();
    assert_eq!(counts, [2, 3]);
}

#[test]
fn a_sync_runs_beside_readers_and_merges_nothing_that_they_read() {
    let mut scene = Scene::with_points(3);
    scene.keep("1", false);
    let readers = [scene.begin_reading(scene.target(0), 1), scene.begin_reading(scene.disks[0], 1)];
    scene.sync();
    assert_eq!((scene.points(), scene.snapshots(scene.disks[0]).len()), (vec![1, 2, 3, 4], 3));
    assert_eq!(replica(&scene.world).last_task.as_ref().unwrap().cleanup_error, None);
    for reader in readers {
        scene.world.step_of(reader);
        assert_eq!(scene.world.phase(reader).as_str(), "committed");
    }
    scene.sync();
    assert_eq!(scene.points(), [5]);
}

#[test]
fn a_merge_gives_way_to_a_reader() {
    let mut scene = Scene::with_points(3);
    scene.keep("1", false);
    commit(&mut scene.world, sync_at(4 * DAY_S, true));
    let target = scene.target(0);
    loop {
        let spec = next_step(&scene.world.state, replica(&scene.world)).unwrap();
        scene.world.apply(Command::AdvanceReplica { name: name("r"), unix_ms: 0, refusal: None });
        if matches!(spec, Spec::DeleteSnapshot { disk, .. } if disk == target) {
            break;
        }
        while let Some(step) = replica(&scene.world).task.as_ref().unwrap().step {
            scene.world.step_of(step);
        }
    }
    scene.begin_reading(target, 2);
    run_task(&mut scene.world, |_, _| None);
    assert_eq!(
        (scene.points(), &replica(&scene.world).last_task.as_ref().unwrap().cleanup_error),
        (vec![1, 2, 3, 4], &None)
    );
}

#[test]
fn a_sync_waits_for_locks_as_long_as_its_request_says() {
    let mut scene = Scene::with_points(1);
    scene.world.begin(Spec::ResizeDisk { disk: scene.disks[0], size: 2 << 20 });
    commit(
        &mut scene.world,
        request(ReplicaChange::Sync { compare: false, is_scheduled: false, local_s: 9, lock_wait_ms: Some(0) }),
    );
    run_task(&mut scene.world, |_, _| None);
    assert_eq!(replica(&scene.world).sync_error.as_ref().unwrap().reason, Reason::Locked);
}
