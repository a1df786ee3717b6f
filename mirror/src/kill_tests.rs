//! Ends a transfer at each call of its site, and requires a mirror that restores all that the retention keeps.

use crate::directory::read_replica;
use crate::selection::Selection;
use crate::site::Comparison;
use crate::site::Listing;
use crate::site::Site;
use crate::stored_files::FileTests;
use crate::tool::Tool;
use crate::transfer::Mirrored;
use crate::transfer::Round;
use sdm_client::Error;
use sdm_client::transfer::Hashing;
use sdm_client::transfer::SourceFile;
use sdm_proto::order::FileHash;
use sdm_proto::order::stable_file_name;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;
use sdm_proto::wire::v1;
use serde_json::json;
use std::cell::Cell;
use std::cell::RefCell;
use std::fs;
use std::path::Path;
use std::path::PathBuf;
use tempfile::TempDir;
use uuid::Uuid;

const DISKS: [&str; 2] = ["data", "root"];
const ID: Uuid = Uuid::from_u128(7);

/// A directory that dies after a number of calls and files. It then loses the uploads that were not flushed.
struct DyingSite {
    root: PathBuf,
    steps_left: Cell<usize>,
    unflushed: RefCell<Vec<PathBuf>>,
    loses_power: bool,
}

impl DyingSite {
    fn step(&self) -> Result<(), Error> {
        let Some(left) = self.steps_left.get().checked_sub(1) else {
            for path in self.unflushed.take().into_iter().filter(|_| self.loses_power) {
                fs::remove_file(path).unwrap();
            }
            return Err(Refusal::new(Class::Aborted, Reason::MirrorFailed, "killed").into());
        };
        self.steps_left.set(left);
        Ok(())
    }
}

impl Site for DyingSite {
    async fn list(&self) -> Result<Listing, Error> {
        self.step()?;
        Tool { place: self.root.display().to_string(), rclone: false, options: Vec::new(), fsync: true }.list().await
    }

    async fn upload(&self, from: &Path, paths: &[String], _: Comparison) -> Result<(), Error> {
        for path in paths.iter().filter(|path| !self.root.join(path).exists()) {
            self.step()?;
            let target = self.root.join(path);
            fs::create_dir_all(target.parent().unwrap()).unwrap();
            fs::copy(from.join(path), &target).unwrap();
            self.unflushed.borrow_mut().push(target);
        }
        Ok(())
    }

    async fn flush(&self) -> Result<(), Error> {
        self.step()?;
        self.unflushed.take();
        Ok(())
    }

    async fn fetch(&self, path: &str, _: &Path) -> Result<PathBuf, Error> {
        self.step()?;
        Ok(self.root.join(path))
    }

    async fn delete(&self, paths: &[String]) -> Result<(), Error> {
        for path in paths {
            self.step()?;
            fs::remove_file(self.root.join(path)).unwrap();
        }
        Ok(())
    }
}

fn point_name(day: u64) -> String {
    format!("2027-01-{day:02}-020000")
}

fn file_tests() -> FileTests {
    FileTests::new(Box::new(|_| Box::new(())))
}

struct Scene {
    root: TempDir,
    keep: &'static str,
    /// Its clock was a year ahead.
    misdated_day: u64,
}

impl Scene {
    fn new(keep: &'static str) -> Self {
        Self { root: tempfile::tempdir().unwrap(), keep, misdated_day: 0 }
    }

    fn mirror(&self) -> PathBuf {
        self.root.path().join("mirror")
    }

    /// Gives the replica one chain for each disk, with the points of these days. A merge makes a new base.
    fn replica(&self, days: &[u64]) -> v1::Replica {
        let directory = self.root.path().join("domain/replicas/web");
        _ = fs::remove_dir_all(&directory);
        for (number, disk) in (0..).zip(DISKS) {
            fs::create_dir_all(directory.join(disk)).unwrap();
            let (mut files, mut points) = (Vec::new(), Vec::new());
            for day in days {
                let volume = Uuid::from_u64_pair(number, day * 2 + u64::from(*day == days[0]));
                let unnamed = directory.join("new");
                fs::write(&unnamed, volume.to_string()).unwrap();
                let hash = SourceFile::open(&unnamed).unwrap().content_hash(Hashing::DigestOnly).unwrap();
                let digest = FileHash(*hash.file.digest.as_bytes());
                let name = stable_file_name(&volume, &digest);
                fs::rename(&unnamed, directory.join(disk).join(&name)).unwrap();
                files.push(json!({"file": volume, "digest": digest, "name": name}));
                let clock = if *day == self.misdated_day { day + 365 } else { *day };
                points.push(json!({"name": point_name(*day), "created_unix_ms": clock, "file": volume}));
            }
            let manifest = json!({
                "version": 1, "replica": "web", "replica_id": ID, "disks": DISKS, "disk": disk, "format": "raw",
                "points": points, "files": files,
            });
            let name = format!("{}.{}.replica.json", point_name(days[days.len() - 1]), days[0]);
            fs::write(directory.join(disk).join(name), manifest.to_string()).unwrap();
        }
        let disks = DISKS.map(str::to_owned).to_vec();
        let point = |day: &u64| v1::ReplicaPoint { name: point_name(*day), disks: disks.clone(), ..Default::default() };
        v1::Replica {
            name: "web".into(),
            id: ID.to_string(),
            directory: directory.display().to_string(),
            points: days.iter().map(point).collect(),
            settings: Some(v1::ReplicaSettings { keep: Some(self.keep.into()), ..Default::default() }),
            ..Default::default()
        }
    }

    async fn run(&self, days: &[u64], steps: usize, loses_power: bool) -> Result<Mirrored, Error> {
        self.run_of(self.replica(days), steps, loses_power).await
    }

    async fn run_of(&self, replica: v1::Replica, steps: usize, loses_power: bool) -> Result<Mirrored, Error> {
        let site =
            DyingSite { root: self.mirror(), steps_left: steps.into(), unflushed: RefCell::default(), loses_power };
        let round = Round { site: &site, replica: &replica, cluster_id: "1", may_delete: true };
        Ok(round.run(&mut file_tests(), async || Ok(replica.clone())).await?.expect("the replica has not changed"))
    }

    /// The point that a restore reads, after it has verified its files.
    async fn restored(&self, point: &str) -> Option<String> {
        let stored = read_replica(&self.mirror(), "web", "").await.unwrap();
        let selection = Selection { replica: "web", point, disks: &[], allows_damage: false };
        let chosen = selection.choose(&stored, &mut file_tests()).await.ok()?;
        assert_eq!(chosen.disks.len(), DISKS.len());
        Some(chosen.point.name.to_string())
    }

    async fn days(&self) -> Vec<u64> {
        let mut days = Vec::new();
        for day in 1..10 {
            days.extend(self.restored(&point_name(day)).await.map(|_| day));
        }
        days
    }
}

/// Kills the run for the points `after` at each step. `kept` must be restorable then, and `finally` after a whole run.
async fn kill_at_each_step(keep: &'static str, before: &[u64], after: &[u64], kept: &[u64], finally: &[u64]) {
    for loses_power in [false, true] {
        for steps in 0.. {
            let scene = Scene::new(keep);
            scene.run(before, usize::MAX, false).await.unwrap();
            let has_ended = scene.run(after, steps, loses_power).await.is_ok();
            let days = scene.days().await;
            assert!(kept.iter().all(|day| days.contains(day)), "after {steps} steps: {days:?}");
            assert_eq!(scene.restored("").await, days.last().map(|day| point_name(*day)), "after {steps} steps");
            assert!(days.last() >= before.last(), "after {steps} steps: {days:?}");
            scene.run(after, usize::MAX, false).await.unwrap();
            assert_eq!(scene.days().await, finally, "after {steps} steps and a repetition");
            if has_ended {
                assert!(steps > 5);
                break;
            }
        }
    }
}

#[tokio::test]
async fn a_kill_during_the_transfer_of_a_merge_leaves_whole_points() {
    kill_at_each_step("3", &[1, 2, 3], &[3, 4, 5], &[3], &[3, 4, 5]).await;
}

#[tokio::test]
async fn a_kill_during_the_replacement_of_the_only_point_leaves_one_of_them() {
    kill_at_each_step("1", &[1], &[2], &[], &[2]).await;
}

#[tokio::test]
async fn a_kill_after_the_replica_has_lost_its_points_leaves_them_in_the_mirror() {
    kill_at_each_step("10", &[1, 2, 3], &[4], &[1, 2, 3], &[1, 2, 3, 4]).await;
}

#[tokio::test]
async fn lost_points_stay_until_the_retention_ends_them() {
    let scene = Scene::new("3d");
    scene.run(&[1, 2], usize::MAX, false).await.unwrap();
    let mirrored = scene.run(&[3, 4], usize::MAX, false).await.unwrap();
    assert_eq!((mirrored.last_copies, scene.days().await), (vec![point_name(2)], vec![1, 2, 3, 4]));
    let mirrored = scene.run(&[3, 4, 5], usize::MAX, false).await.unwrap();
    assert_eq!((mirrored.last_copies, scene.days().await), (Vec::new(), vec![3, 4, 5]));
}

#[tokio::test]
async fn a_manifest_that_outlasts_its_files_in_the_replica_protects_them_in_the_mirror() {
    let scene = Scene::new("10");
    scene.run(&[1, 2], usize::MAX, false).await.unwrap();
    let replica = scene.replica(&[3]);
    for disk in DISKS {
        let manifest = format!("{disk}/{}.1.replica.json", point_name(2));
        fs::copy(scene.mirror().join(&manifest), Path::new(&replica.directory).join(&manifest)).unwrap();
    }
    let mirrored = scene.run_of(replica, usize::MAX, false).await.unwrap();
    assert_eq!((mirrored.last_copies, scene.days().await), (vec![point_name(1), point_name(2)], vec![1, 2, 3]));
}

#[tokio::test]
async fn a_wrong_clock_does_not_change_the_newest_point() {
    let scene = Scene { misdated_day: 2, ..Scene::new("10") };
    scene.run(&[1, 2, 3], usize::MAX, false).await.unwrap();
    assert_eq!(scene.restored("").await, Some(point_name(3)));
    scene.run(&[4], usize::MAX, false).await.unwrap();
    assert_eq!(scene.restored("").await, Some(point_name(4)));
}
