//! Replicas of stopped disks: every kept point against a model, damage, a full target, and the loss of the cluster.

use super::Fixture;
use super::path_of;
use crate::luns::Kind;
use rand::RngExt;
use rand::SeedableRng;
use rand::rngs::StdRng;
use sdm_test_cluster::names;
use sdm_test_cluster::request_id;
use sdm_test_cluster::text_of;
use sdm_test_processes::Mount;
use sdm_test_processes::Need;
use sdm_test_processes::ready;
use sdm_test_processes::run;
use sdm_test_processes::text;
use sdm_test_processes::until;
use serde_json::Value;
use std::collections::BTreeMap;
use std::os::unix::fs::FileExt;
use std::path::Path;

pub(super) const CLUSTER: usize = 64 << 10;

impl Fixture {
    /// Returns the new point.
    #[track_caller]
    pub(super) fn sync(&self) -> Value {
        let finished = self.sdm.run(&["replica", "sync", "r"]);
        assert!(!finished.stderr.contains("cleanup"), "{finished:?}");
        finished.result()["point"].clone()
    }

    pub(super) fn points(&self) -> Vec<String> {
        names(self.done("replica show r")["points"].as_array().unwrap())
    }

    /// Compares a snapshot with its model. A file domain is read without sdm.
    #[track_caller]
    pub(super) fn assert_point(&self, disk: &Value, point: &str, model: &[u8]) {
        let mut file = self.cluster.path("point.qcow2");
        if disk["domain"] == "san" {
            self.done(&format!("disk export r.web {} --snapshot {point} --format qcow2 --overwrite", text(&file)));
        } else {
            file = path_of(disk["snapshots"].as_array().unwrap().iter().find(|found| found["name"] == point).unwrap());
        }
        self.assert_image(&file, "qcow2", model);
        run("qemu-img", &["check", "-q", text(&file)]);
    }

    #[track_caller]
    pub(super) fn assert_image(&self, file: &Path, format: &str, model: &[u8]) {
        std::fs::write(self.cluster.path("model"), model).unwrap();
        run("qemu-img", &["compare", "-f", "raw", "-F", format, text(&self.cluster.path("model")), text(file)]);
    }

    /// Writes, zeroes and discards random ranges of the disk and of its model.
    pub(super) fn scribble(&self, model: &mut [u8], random: &mut StdRng) {
        let command = |_| {
            let at = random.random_range(0..model.len() / 512) * 512;
            let length = (random.random_range(1..600) * 512).min(model.len() - at);
            // QEMU ignores the discard of a part of a cluster.
            let (start, end) = (at / CLUSTER * CLUSTER, (at + length) / CLUSTER * CLUSTER);
            let (verb, byte, range) = match random.random_range(0..6) {
                0 if start < end => ("discard".to_owned(), 0, start..end),
                0 | 1 => ("write -z".to_owned(), 0, at..at + length),
                choice => {
                    let byte = if choice == 2 { 0 } else { random.random() };
                    (format!("write -P {byte}"), byte, at..at + length)
                }
            };
            model[range.clone()].fill(byte);
            format!("{verb} {} {}", range.start, range.len())
        };
        let commands: Vec<String> = (0..6).map(command).collect();
        self.guest("web", &commands.iter().map(String::as_str).collect::<Vec<_>>());
    }

    /// Creates the replica `r` of the disks `a`, which is raw, and `b`. Point N has the byte N in cluster N.
    pub(super) fn with_points(&self, to: &str, count: usize) -> Vec<String> {
        self.done("disk create a --domain fast --size 64M --format raw");
        self.done("disk create b --domain fast --size 64M --format qcow2");
        self.done(&format!("replica create r --disks a,b --to {to}"));
        for number in 1..=count {
            for disk in ["a", "b"] {
                self.guest(disk, &[&format!("write -P {number} {} 64k", number * CLUSTER)]);
            }
            self.sync();
        }
        self.points()
    }
}

/// Inverts the last byte of a file.
pub(super) fn flip_byte(path: &Path) {
    let file = std::fs::File::options().read(true).write(true).open(path).unwrap();
    let (mut byte, at) = ([0], file.metadata().unwrap().len() - 1);
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[!byte[0]], at).unwrap();
}

/// `SDM_HISTORIES=N` runs N times as many rounds.
fn follow_the_model(fixture: &Fixture, to: &str, seed: u64, format: &str, options: &[&str]) {
    let (mut random, mut model) = (StdRng::seed_from_u64(seed), vec![7; (2 << 20) + 1536]);
    let (raw, image) = (fixture.cluster.path("raw"), fixture.cluster.path("image"));
    std::fs::write(&raw, &model).unwrap();
    run("qemu-img", &[&["convert", "-O", format], options, &[text(&raw), text(&image)]].concat());
    fixture.done(&format!("disk import {} --name web --domain fast --format {format}", text(&image)));
    fixture.done("snapshot create web start");
    fixture.done(&format!("replica create r --disks web --to {to} --keep 3"));
    let (start, mut points, mut made) = (model.clone(), BTreeMap::new(), Vec::new());
    let times: usize = std::env::var("SDM_HISTORIES").map_or(1, |times| times.parse().unwrap_or(5));
    for round in 0..9 * times {
        fixture.scribble(&mut model, &mut random);
        let change = if round < 9 { round } else { random.random_range(1..9) };
        match change {
            2 => {
                fixture.done("disk resize web +1M");
                model.resize(fixture.done("disk show web")["virtual_size"].as_u64().unwrap() as usize, 0);
            }
            3 => _ = fixture.done(&format!("snapshot create web own-{round}")),
            4 => {
                for to in ["other", "fast"] {
                    _ = fixture.done(&format!("disk move web --to {to}"));
                }
            }
            5 => {
                let snapshots = fixture.done("disk show web")["snapshots"].clone();
                let anchor = snapshots.as_array().unwrap().last().unwrap();
                fixture.done(&format!("snapshot delete web {} --yes", text_of(anchor, "name")));
            }
            6 => {
                fixture.done("snapshot revert web start --discard-newer --yes");
                model.clone_from(&start);
                model.resize(fixture.done("disk show web")["virtual_size"].as_u64().unwrap() as usize, 0);
            }
            // Only a file of a file domain can be changed by its path.
            7 if to != "san" => {
                flip_byte(&path_of(fixture.volumes("r.web").iter().rev().nth(1).unwrap()));
                assert_eq!(fixture.sdm.run(&["replica", "verify", "r"]).code, 8);
                fixture.done("replica drop r --yes");
                // The retention may have dropped the third of the others before.
                made = made.into_iter().rev().skip(1).take(2).rev().collect();
            }
            _ => {}
        }
        fixture.scribble(&mut model, &mut random);
        let point = fixture.sync();
        // Expired points wait for their merge.
        if round % 2 == 0 {
            fixture.done("replica set r --prune --yes");
            assert!(fixture.points().len() <= 3);
        }
        let method = if round == 0 {
            "full"
        } else if matches!(change, 5 | 6) || (change == 7 && to != "san") {
            "comparison"
        } else {
            "increment"
        };
        assert_eq!(point["method"], method, "round {round}");
        made.push(text_of(&point, "name").to_owned());
        points.insert(text_of(&point, "name").to_owned(), model.clone());
        let (kept, disk) = (fixture.points(), fixture.done("disk show r.web"));
        assert!(made.iter().rev().take(3).all(|point| kept.contains(point)), "{kept:?}");
        for point in &kept {
            fixture.assert_point(&disk, point, &points[point]);
        }
    }
    let compared = fixture.done("replica sync r --compare")["point"].clone();
    assert_eq!(compared["method_reason"], "it was requested", "the increments have missed a change");
    fixture.done("replica verify r");
    let oldest = fixture.points().remove(0);
    fixture.done(&format!("replica restore r --point {oldest} --to fast"));
    fixture.assert_image(&fixture.leaf("web-restored"), format, &points[&oldest]);
    let deleted = fixture.sdm.run_for_people(&["replica", "delete", "r", "--yes", "-v"]).stdout;
    assert!(deleted.starts_with("done: ") && deleted.contains("until it is collected"), "{deleted}");
    fixture.refused("disk show r.web").says(3, "DISK_NOT_FOUND", &[]);
    assert!(!fixture.done("disk show web")["snapshots"].to_string().contains("\"r."), "an anchor is left");
}

#[test]
fn every_point_of_a_compressed_version_2_image_equals_the_model() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.cluster.make_domain("other");
    follow_the_model(&fixture, "bulk", 1, "qcow2", &["-c", "-o", "compat=0.10,cluster_size=4k"]);
}

#[test]
#[ignore = "slow; .ci/long runs it"]
fn every_point_of_a_raw_disk_in_a_block_domain_equals_the_model() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.cluster.make_domain("other");
    Kind::Block.make_domain(&fixture.cluster, "san", 128);
    fixture.cluster.await_reach("san", &["host-1"]);
    follow_the_model(&fixture, "san", 2, "raw", &[]);
}

#[test]
fn a_new_cluster_restores_from_the_directory_and_a_flipped_byte_fails_every_restore() {
    let (Some(fixture), Some(new)) = (Fixture::start(), Fixture::start()) else { return };
    let (points, directory) = (fixture.with_points("bulk", 3), fixture.cluster.path("bulk"));
    let from_directory = |options: &str| format!("replica restore r --dir {} --to fast {options}", text(&directory));
    new.done(&from_directory(&format!("--point {}", points[1])));
    for (disk, format) in [("a-restored", "raw"), ("b-restored", "qcow2")] {
        assert_eq!(new.volumes(disk).iter().map(|volume| text_of(volume, "format")).collect::<Vec<_>>(), [format]);
        for pattern in ["1 64k 64k", "2 128k 64k", "0 192k 64k"] {
            new.assert_holds(disk, pattern);
        }
    }
    let manifest = std::fs::read(fixture.leaf("r.b").with_file_name("replica.json")).unwrap();
    let manifest: Value = serde_json::from_slice(&manifest).unwrap();
    let [middle, top] = [1, 2].map(|at| fixture.leaf("r.b").with_file_name(text_of(&manifest["points"][at], "file")));
    run("qemu-io", &["-r", "-c", "read -P 1 64k 64k", "-c", "read -P 3 192k 64k", text(&top)]);

    let data = std::fs::read(&middle).unwrap().chunks(CLUSTER).position(|cluster| cluster == [2; CLUSTER]).unwrap();
    std::fs::File::options().write(true).open(&middle).unwrap().write_all_at(&[9], (data * CLUSTER) as u64).unwrap();
    let refused = new.refused(&from_directory("--suffix -bad"));
    refused.says(5, "HASH_MISMATCH", &["disk b"]);
    assert!(
        refused.hint().contains(&format!("--point {}", points[0])) && refused.hint().contains("--disks a"),
        "{refused:?}"
    );
    let refused = fixture.refused("replica restore r --disks b --to fast");
    assert!(
        refused.reason() == "HASH_MISMATCH" && refused.hint().contains(&format!("--point {} ", points[0])),
        "{refused:?}"
    );
    fixture.done(&format!("replica restore r --point {} --to fast", points[0]));
    let verified = fixture.sdm.run(&["replica", "verify", "r"]);
    assert!(verified.code != 0 && verified.stdout.contains(text_of(&manifest["points"][1], "file")), "{verified:?}");

    fixture.done(&format!("volume set-illegal {} --reason damaged", text_of(&manifest["points"][1], "file")));
    fixture.done(&format!("replica restore r --point {} --disks b --to fast --suffix -old", points[0]));
    fixture.refused("replica restore r --disks b --to fast --suffix -new").says(5, "DISK_ILLEGAL", &[]);
}

#[test]
fn a_full_target_fails_the_sync_and_keeps_the_points() {
    let needs = [Need::Root, Need::Tool("mkfs.ext4"), Need::Device("/dev/loop-control")];
    if !ready("a full replica", &needs) {
        return;
    }
    let Some(fixture) = Fixture::start() else { return };
    let mount = fixture.cluster.path("small");
    let _mount = Mount::small_ext4(&mount, 32 << 20);
    fixture.cluster.make_domain_at("small", &mount);
    let points = fixture.with_points("small", 1);
    fixture.done("replica set r --keep 1");
    fixture.guest("b", &["write -P 5 1M 40M"]);
    assert!(fixture.refused("replica sync r").says(7, "NO_SPACE", &[]).hint().contains("domain small"));
    assert_eq!((fixture.points(), fixture.done("replica show r")["state"].clone()), (points, "failed".into()));
    fixture.done("replica verify r");
    fixture.assert_holds("b", "5 1M 40M");
    fixture.guest("b", &["discard 1M 40M"]);
    fixture.done("gc run");
    assert_eq!(fixture.sync()["method"], "increment");
}

#[test]
fn points_expire_on_request_and_a_sync_keeps_a_written_target() {
    let Some(fixture) = Fixture::start() else { return };
    let points = fixture.with_points("bulk", 2);
    let plan = fixture.done("replica set r --keep 1 --prune --dry-run").to_string();
    assert!(
        plan.contains(&format!("point {} will be destroyed", points[0]))
            && !plan.contains(&format!("point {} will", points[1])),
        "{plan}"
    );
    fixture.done(&format!("replica hold r {}", points[0]));
    assert_eq!(fixture.done("replica set r --keep 1 --prune")["expired"], serde_json::json!([]));
    fixture.refused("replica delete r --yes").says(5, "POINT_HELD", &[&points[0]]);
    fixture.done(&format!("replica unhold r {}", points[0]));
    assert_eq!(fixture.done("replica set r --prune")["expired"][0], points[0].as_str());
    assert_eq!(fixture.points(), points[1..]);
    assert_eq!(fixture.volumes("r.b").len(), 2);
    run("qemu-io", &["-c", "write -P 9 0 4k", text(&fixture.leaf("r.b"))]);
    assert_eq!(fixture.refused("replica sync r").reason(), "WRITTEN_SINCE_BASE");
    fixture.assert_holds("r.b", "9 0 4k");

    let pruning = fixture.sdm.run_for_people(&["replica", "set", "r", "--prune", "--no-wait"]).stdout;
    assert!(pruning.starts_with("started: "), "{pruning}");
    until("the prune has ended", || {
        let task = fixture.done("replica show r")["task"].clone();
        if task.is_null() { Ok(()) } else { Err(task.to_string()) }
    });
    let deleting = fixture.sdm.run_for_people(&["replica", "delete", "r", "--yes", "--no-wait"]).stdout;
    assert!(deleting.starts_with("started the deletion of replica r"), "{deleting}");
}

#[test]
fn a_schedule_adds_points_and_a_promoted_replica_is_writable() {
    let Some(fixture) = Fixture::start() else { return };
    let first = fixture.with_points("bulk", 1);
    fixture.refused("disk attach r.a --host host-1").says(5, "REPLICA_READ_ONLY", &["replica r"]);
    fixture.refused("replica set r --keep 63d").says(2, "BAD_REPLICA", &["62"]);
    fixture.done("replica set r --keep 24h,7d,4w,12m");
    fixture.refused("replica set r --at 25:00").says(2, "BAD_REPLICA", &["25:00"]);
    fixture.refused("replica create s --disks a --to fast").says(2, "BAD_REPLICA", &["fast"]);
    fixture.done("replica set r --every 1s --keep 1");
    until("the schedule has replaced the point", || {
        Some(fixture.points()).filter(|now| *now != first).ok_or(String::new())
    });
    assert_eq!(fixture.done("status")["replicas"][0]["name"], "r");
    for command in [&["status"][..], &["replica", "list"], &["replica", "show", "r"], &["explain", "replica/r"]] {
        let shown = fixture.sdm.run_for_people(command);
        assert!(shown.code == 0 && shown.stdout.to_lowercase().contains("point"), "{shown:?}");
    }
    let promotion = format!("replica promote r --yes --request-id {}", request_id(&fixture.sdm));
    let disks = fixture.done(&promotion)["disks"].take();
    assert!(disks[0].is_object() && fixture.done(&promotion)["disks"] == disks, "{disks}");
    until("the replica is gone", || {
        let shown = fixture.sdm.run(&["replica", "show", "r"]);
        if shown.code == 3 { Ok(()) } else { Err(format!("{shown:?}")) }
    });
    fixture.guest("r.a", &["write -P 9 0 4k"]);
    fixture.assert_holds("r.a", "1 64k 64k");
    assert_eq!(fixture.volumes("a").len(), 1);
}
