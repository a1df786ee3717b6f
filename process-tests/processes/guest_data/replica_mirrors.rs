//! Mirrors of a replica's directory, made by rsync and rclone, and restores from them.

use super::Fixture;
use super::path_of;
use super::replicas::flip_byte;
use super::restored_clusters::back_up;
use super::restored_clusters::lose_and_restore;
use super::restored_clusters::release;
use crate::membership::scheduled_backups::await_check;
use sdm_test_cluster::text_of;
use sdm_test_processes::Need;
use sdm_test_processes::ready;
use sdm_test_processes::run;
use sdm_test_processes::text;
use sdm_test_processes::until;
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::Path;
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering;

/// The files below a directory whose names end so, without a mirror's marker.
fn files(directory: &Path, ending: &str) -> BTreeSet<PathBuf> {
    let found =
        run("find", &[text(directory), "-type", "f", "!", "-name", ".cluster-*", "-name", &format!("*{ending}")]);
    found.lines().map(PathBuf::from).collect()
}

fn bytes<'p>(files: impl Iterator<Item = &'p PathBuf>) -> u64 {
    files.map(|file| file.metadata().unwrap().len()).sum()
}

impl Fixture {
    /// Creates the replica `r` of the disk `a`, which has 16 MiB of ones. Returns its directory.
    fn with_mirrored_replica(&self) -> PathBuf {
        self.done("disk create a --domain fast --size 32M --format raw");
        self.guest("a", &["write -P 1 0 16M"]);
        self.done("replica create r --disks a --to bulk --keep 2");
        self.sync();
        PathBuf::from(text_of(&self.done("replica show r"), "directory"))
    }

    /// Writes this byte to the first 2 MiB, and syncs.
    fn night(&self, byte: u8) -> String {
        self.guest("a", &[&format!("write -P {byte} 0 2M")]);
        text_of(&self.sync(), "name").to_owned()
    }
}

/// `options` choose the tool, and limit its rate.
fn mirror_nights(tool: &'static str, options: &[&str]) {
    if !ready(tool, &[Need::Tool(tool)]) {
        return;
    }
    let Some(fixture) = Fixture::start() else { return };
    let (source, copy) = (fixture.with_mirrored_replica(), fixture.cluster.scratch().dir("mirror"));
    let mirror = |to: &Path| fixture.sdm.run(&[&["replica", "mirror", "r", "--to", text(to)], options].concat());
    let update = || {
        let before = files(&copy, "");
        mirror(&copy).result();
        bytes(files(&copy, "").difference(&before))
    };
    std::fs::write(copy.join("unrelated"), "text").unwrap();
    assert!(update() > 16 << 20);
    let public = run("find", &[text(&copy), "-mindepth", "2", "-type", "f", "-perm", "/o+rwx"]);
    assert_eq!(public.trim(), "", "other users can read these files");
    fixture.night(2);
    assert!((2 << 20..3 << 20).contains(&update()), "a change of 2 MiB adds one small file");

    // Each mirror is made from nothing, beside syncs that merge points and beside the collector.
    let is_done = AtomicBool::new(false);
    let copies = std::thread::scope(|scope| {
        let mirrors = scope.spawn(|| {
            let mut copies = Vec::new();
            while !is_done.load(Ordering::Relaxed) && copies.len() < 6 {
                copies.push(copy.with_file_name(format!("mirror-{}", copies.len())));
                std::fs::create_dir(&copies[copies.len() - 1]).unwrap();
                mirror(&copies[copies.len() - 1]).result();
            }
            copies
        });
        for byte in 3..=5 {
            fixture.night(byte);
            if byte == 4 {
                fixture.done("replica set r --prune --yes");
            }
            fixture.done("gc run");
        }
        is_done.store(true, Ordering::Relaxed);
        mirrors.join().unwrap()
    });
    for copy in &copies {
        let verified: Value =
            serde_json::from_str(&fixture.sdm.run(&["replica", "verify", "r", "--dir", text(copy)]).stdout).unwrap();
        assert!(verified["newest_sound_point"].is_string(), "{verified}");
    }
    update();
    let own = copy.join(source.file_name().unwrap());
    for file in files(&own, "") {
        run("cmp", &[text(&file), text(&source.join(file.strip_prefix(&own).unwrap()))]);
    }
    assert!(copy.join("unrelated").exists());

    // The source's rotten and deleted files stay intact in the mirror, and come back from it.
    let (volumes, before) = (fixture.volumes("r.a"), files(&copy, ""));
    flip_byte(&path_of(&volumes[0]));
    std::fs::remove_file(path_of(&volumes[1])).unwrap();
    std::fs::remove_file(
        files(&source, ".qcow2").iter().find(|file| text(file).contains(text_of(&volumes[1], "id"))).unwrap(),
    )
    .unwrap();
    assert_eq!((mirror(&copy).code, files(&copy, "")), (10, before));
    let repaired = fixture.sdm.run(&[&["replica", "repair", "r", "--from", text(&copy)], options].concat());
    assert_eq!(repaired.result()["repaired"].as_array().unwrap().len(), 2);
    assert_eq!(fixture.sync()["method"], "increment");
    fixture.done("replica verify r");
    update();
    fixture.done(&format!("replica restore r --dir {} --to fast", text(&copy)));
    fixture.assert_holds("a-restored", "5 0 2M");
    fixture.assert_holds("a-restored", "1 2M 14M");
}

#[test]
fn rsync_copies_only_what_is_new_and_every_mirror_restores() {
    mirror_nights("rsync", &["--", "--bwlimit=40m"]);
}

#[test]
fn rclone_copies_only_what_is_new_and_every_mirror_restores() {
    mirror_nights("rclone", &["--rclone", "--", "--config", "/dev/null", "--bwlimit", "40M"]);
}

#[test]
fn a_partial_mirror_restores_what_is_intact_and_says_what_is_not() {
    let Some(fixture) = Fixture::start() else { return };
    let (source, copy) = (fixture.with_mirrored_replica(), fixture.cluster.path("mirror"));
    let (first, before) = (fixture.night(2), files(&source, ".qcow2"));
    let second = fixture.night(3);
    run("cp", &["-a", text(&source), text(&copy)]);
    for new in files(&source, ".qcow2").difference(&before) {
        std::fs::remove_file(copy.join(new.strip_prefix(&source).unwrap())).unwrap();
    }
    let directory = format!("--dir {}", text(&copy));
    assert_eq!(fixture.done(&format!("replica show r {directory}"))["newest_sound_point"], first.as_str());
    assert_eq!(fixture.sdm.run(&["replica", "verify", "r", "--dir", text(&copy)]).code, 8);
    fixture.refused(&format!("replica restore r {directory} --to fast --point {second}")).says(
        3,
        "FILE_NOT_FOUND",
        &["is missing"],
    );
    let restored = fixture.sdm.run(&["replica", "restore", "r", "--dir", text(&copy), "--to", "fast"]);
    assert!(restored.stderr.contains(&second), "{restored:?}");
    assert_eq!(restored.result()["point"], first.as_str());
    fixture.assert_holds("a-restored", "2 0 2M");

    // Another replica of that name is beside it.
    let id = text_of(&fixture.done("replica show r"), "id").to_owned();
    fixture.done("replica delete r --yes");
    until("the names are gone", || {
        fixture.done("gc run");
        if source.exists() { Err(format!("{:?}", files(&source, ""))) } else { Ok(()) }
    });
    fixture.done("replica create r --disks a --to bulk");
    fixture.sync();
    run("cp", &["-a", text_of(&fixture.done("replica show r"), "directory"), text(&copy)]);
    fixture.refused(&format!("replica show r {directory}")).says(2, "AMBIGUOUS", &["several"]);
    assert_eq!(fixture.done(&format!("replica show r {directory} --id {id}"))["id"], id.as_str());
}

#[test]
fn replaced_files_go_after_their_time_and_the_others_stay() {
    let Some(fixture) = Fixture::start() else { return };
    let source = fixture.with_mirrored_replica();
    fixture.done("replica set r --keep-replaced 0");
    for byte in 2..=4 {
        fixture.night(byte);
    }
    fixture.done("replica set r --prune --yes");
    until("only the last placement has names", || {
        fixture.done("gc run");
        let found = files(&source, ".json");
        if found.len() == 1 { Ok(()) } else { Err(format!("{found:?}")) }
    });
    assert_eq!(files(&source, "").len(), 1 + fixture.points().len());
    fixture.done(&format!("replica verify r --dir {}", text(&source)));
}

#[test]
fn sixty_nights_with_expiry_transfer_only_their_changes() {
    if !ready("rsync", &[Need::Tool("rsync")]) {
        return;
    }
    let Some(fixture) = Fixture::start() else { return };
    fixture.with_mirrored_replica();
    let copy = fixture.cluster.scratch().dir("mirror");
    let transferred = || {
        let before = files(&copy, "");
        fixture.done(&format!("replica mirror r --to {}", text(&copy)));
        bytes(files(&copy, "").difference(&before))
    };
    transferred();
    for night in 1..=61 {
        fixture.guest("a", &[&format!("write -P {night} {}k 2M", night * 448)]);
        fixture.sync();
        // The chain is full at last, and its expired points are merged.
        assert_eq!((2 << 20..5 << 19).contains(&transferred()), night != 60, "night {night}");
    }
    assert!(fixture.points().len() < 6);
    fixture.done(&format!("replica restore r --dir {} --to fast", text(&copy)));
    run("qemu-img", &["compare", text(&fixture.leaf("a")), text(&fixture.leaf("a-restored"))]);
}

#[test]
fn the_mirror_keeps_the_files_that_the_replica_lacks_and_names_its_own_damage() {
    if !ready("rsync", &[Need::Tool("rsync")]) {
        return;
    }
    let Some(fixture) = Fixture::start() else { return };
    fixture.with_points("bulk", 1);
    fixture.done("replica set r --exclude b");
    fixture.sync();
    let copy = fixture.cluster.scratch().dir("mirror");
    let mirror = ["replica", "mirror", "r", "--to", text(&copy)];
    fixture.sdm.done(&mirror);
    let source = PathBuf::from(text_of(&fixture.done("replica show r"), "directory"));
    for to in ["", text(&copy.join("unmounted")), text(source.parent().unwrap())] {
        fixture.sdm.refused(&["replica", "mirror", "r", "--to", to]).says(2, "BAD_PATH", &["--to"]);
    }
    fixture.sdm.refused(&[&mirror[..], &["--", "--delete"]].concat()).says(2, "USAGE", &["--delete"]);

    // Neither a tool that copies nothing nor a damaged new file counts as mirrored.
    fixture.sync();
    assert_eq!(fixture.sdm.run(&[&mirror[..], &["--", "--dry-run"]].concat()).code, 8);
    let newest = path_of(fixture.volumes("r.a").iter().rev().nth(1).unwrap());
    flip_byte(&newest);
    assert_eq!(fixture.sdm.run(&mirror).code, 10);
    assert!(!files(&copy, "").iter().any(|file| text(file).contains(text(Path::new(newest.file_name().unwrap())))));
    flip_byte(&newest);
    fixture.sdm.done(&mirror);
    let before = files(&copy, "");

    std::fs::remove_dir_all(source.join("b")).unwrap();
    assert_eq!((fixture.sdm.run(&mirror).code, files(&copy, "")), (10, before.clone()));
    assert_eq!(fixture.sdm.run(&["replica", "verify", "r"]).code, 10);
    assert!(fixture.warnings("STABLE_NAME_MISSING").contains("sdm replica sync r"));
    fixture.sync();
    fixture.done("replica verify r");
    fixture.sdm.done(&mirror);

    let rotten = files(&copy, ".qcow2").pop_first().unwrap();
    flip_byte(&rotten);
    let verify = ["replica", "verify", "r", "--dir", text(&copy)];
    let said = fixture.sdm.run_for_people(&verify).stdout;
    assert!(said.contains(" damaged ") && said.contains(&format!("mv {0} {0}.damaged", text(&rotten))), "{said}");
    std::fs::rename(&rotten, rotten.with_added_extension("damaged")).unwrap();
    fixture.sdm.done(&[&mirror[..], &["--no-delete"]].concat());
    fixture.sdm.done(&verify);
    // An interrupted transfer leaves such a file too.
    std::fs::write(&rotten, "").unwrap();
    fixture.sdm.done(&mirror);
    fixture.sdm.done(&verify);
}

#[test]
fn rsync_syncs_the_files_unless_it_is_too_old() {
    if !ready("rsync", &[Need::Tool("rsync")]) {
        return;
    }
    let Some(fixture) = Fixture::start() else { return };
    fixture.with_mirrored_replica();
    let copy = fixture.cluster.scratch().dir("mirror");
    // This remote shell stays on the machine, and refuses the option as an old rsync does.
    let shell = copy.with_file_name("shell");
    std::fs::write(&shell, r#"shift; case "$*" in *--fsync*) exit 1 ;; esac; exec "$@""#).unwrap();
    let (place, shell) = (format!("site2:{}", text(&copy)), format!("--rsh=sh {}", text(&shell)));
    let mirror = |options: &[&str]| {
        fixture.sdm.run(&[&["replica", "mirror", "r", "--to", &place], options, &["--", &shell]].concat())
    };
    assert!(mirror(&[]).stderr.contains("add --no-fsync"));
    mirror(&["--no-fsync"]).result();
    fixture.sdm.done(&["replica", "verify", "r", "--dir", text(&copy)]);

    // A later run trusts each file that has its length, so a local one must be durable before it gets its name.
    let failed = fixture.sdm.run(&["replica", "mirror", "r", "--to", text(&copy), "--", "--no-such-option"]);
    assert!(failed.stderr.contains("add --no-fsync"), "{failed:?}");
}

#[test]
fn a_restored_cluster_does_not_delete_the_points_that_only_the_mirror_has() {
    if !ready("rsync", &[Need::Tool("rsync")]) {
        return;
    }
    let Some(mut fixture) = Fixture::start() else { return };
    let (bulk, copy) = (fixture.cluster.path("bulk"), fixture.cluster.scratch().dir("mirror"));
    let mirror = ["replica", "mirror", "r", "--to", text(&copy)];
    fixture.with_mirrored_replica();
    back_up(&fixture);
    let snapshot = fixture.cluster.path("snapshot");
    run("cp", &["-a", text(&bulk), text(&snapshot)]);
    let lost = fixture.night(2);
    fixture.done("gc run");
    let adding = [&mirror[..], &["--no-delete"]].concat();
    fixture.sdm.done(&adding);

    // Mirroring again replaces a damaged manifest.
    flip_byte(&files(&copy, ".replica.json").pop_last().unwrap());
    fixture.sdm.done(&adding);
    fixture.done(&format!("replica verify r --dir {}", text(&copy)));

    std::fs::remove_dir_all(&bulk).unwrap();
    std::fs::rename(&snapshot, &bulk).unwrap();
    lose_and_restore(&mut fixture);
    fixture.done("backup reconcile");
    release(&fixture);
    fixture.night(3);
    let kept = fixture.sdm.run_for_people(&mirror);
    assert!(kept.code == 10 && kept.stderr.contains(&lost), "{kept:?}");
    fixture.done(&format!("replica restore r --dir {} --point {lost} --to fast", text(&copy)));
    fixture.assert_holds("a-restored", "2 0 2M");
    std::fs::remove_file(kept.stderr.split("remove ").last().unwrap().trim()).unwrap();
    assert_eq!(fixture.sdm.done(&mirror)["deleted"], true);
}

#[test]
fn a_damaged_manifest_that_still_parses_does_not_reach_the_mirror() {
    if !ready("rsync", &[Need::Tool("rsync")]) {
        return;
    }
    let Some(fixture) = Fixture::start() else { return };
    let (source, copy) = (fixture.with_mirrored_replica(), fixture.cluster.scratch().dir("mirror"));
    let (mirror, verify) =
        (["replica", "mirror", "r", "--to", text(&copy)], format!("replica verify r --dir {}", text(&copy)));
    fixture.sdm.done(&mirror);
    let path = files(&source, ".replica.json").pop_last().unwrap();
    let mut manifest: Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
    // The file's name has only the start of the digest.
    manifest["files"][0]["digest"] = format!("{:.56}00000000", text_of(&manifest["files"][0], "digest")).into();
    std::fs::write(&path, manifest.to_string()).unwrap();
    fixture.sdm.refused(&mirror).says(5, "REPLICA_DAMAGED", &["differs from"]);
    fixture.done(&verify);
    fixture.night(2);
    fixture.sdm.done(&mirror);
    fixture.done(&verify);
}

/// The replica's points 1 and 2 are mirrored, and its storage then loses all directories.
fn with_lost_directories(fixture: &Fixture) -> (PathBuf, [String; 2]) {
    let source = fixture.with_mirrored_replica();
    fixture.done("replica set r --keep 4");
    let copy = fixture.cluster.scratch().dir("mirror");
    let points = [fixture.points().remove(0), fixture.night(2)];
    fixture.done(&format!("replica mirror r --to {}", text(&copy)));
    std::fs::remove_dir_all(text_of(&fixture.done("disk show r.a"), "path")).unwrap();
    std::fs::remove_dir_all(source.parent().unwrap()).unwrap();
    (copy, points)
}

/// A remote shell for rsync that runs its command here. It lets the listing pass, and holds the copies until `shell.go` exists.
const WAITING_SHELL: &str = r#"shift
while [ -e "$0.listed" ] && [ ! -e "$0.go" ] && [ -e "$0" ]; do sleep 0.05; done
touch "$0.listed"
exec sh -c "$*"
"#;

#[test]
fn a_repair_brings_back_a_lost_directory_under_the_lock_of_its_disk() {
    if !ready("the repair of a directory", &[Need::Tool("rsync")]) {
        return;
    }
    for starts_new_chain in [false, true] {
        let Some(fixture) = Fixture::start() else { return };
        let (copy, [first, _]) = with_lost_directories(&fixture);
        if starts_new_chain {
            fixture.night(3);
        }
        let shell = fixture.cluster.path("shell");
        std::fs::write(&shell, WAITING_SHELL).unwrap();
        let [from, rsh] = [format!("--from=site:{}", text(&copy)), format!("--rsh=sh {}", text(&shell))];
        let repair = fixture.sdm.start(&["replica", "repair", "r", &from, "--", &rsh]);
        until("the repair holds its lock", || {
            let locks = fixture.done("lock list").to_string();
            if locks.contains("repair of replica r") { Ok(()) } else { Err(locks) }
        });
        std::fs::write(shell.with_extension("go"), "").unwrap();
        repair.finish().result();
        assert_eq!(fixture.done("replica show r")["state"], "ok");
        fixture.done("domain check bulk");
        let second_copy = fixture.cluster.scratch().dir("second");
        fixture.done(&format!("replica mirror r --to {}", text(&second_copy)));
        fixture.done(&format!("replica restore r --point {first} --to fast --dir {}", text(&second_copy)));
        fixture.assert_holds("a-restored", "1 0 16M");
        fixture.night(4);
        fixture.done("replica verify r");
    }
}

#[test]
fn a_mirror_keeps_dropped_points_until_the_retention_ends_them() {
    for (tool, option) in [("rsync", ""), ("rclone", " --rclone")] {
        if !ready(tool, &[Need::Tool(tool)]) {
            return;
        }
        let Some(fixture) = Fixture::start() else { return };
        let (copy, points) = with_lost_directories(&fixture);
        let mirror =
            || fixture.done(&format!("replica mirror r --to {}{option}", text(&copy)))["only_in_mirror"].clone();
        fixture.night(3);
        fixture.done("replica drop r --yes");
        assert_eq!(mirror(), serde_json::json!(points));
        fixture.done(&format!("replica restore r --point {} --to fast --dir {}", points[0], text(&copy)));
        fixture.assert_holds("a-restored", "1 0 16M");
        fixture.done("replica set r --keep 1");
        assert_eq!(mirror(), serde_json::json!([]));
        let verified = fixture.done(&format!("replica verify r --dir {}", text(&copy)));
        assert_eq!((verified["points"].as_array().unwrap().len(), files(&copy, ".qcow2").len()), (1, 1));
    }
}

#[test]
fn an_overdue_mirror_is_reported_and_an_unreadable_manifest_fails_its_verification() {
    if !ready("the overdue mirror", &[Need::Tool("rsync")]) {
        return;
    }
    let Some(fixture) = Fixture::start() else { return };
    fixture.with_mirrored_replica();
    let copy = fixture.cluster.scratch().dir("mirror");
    let mirror = || fixture.done(&format!("replica mirror r --to {}", text(&copy)));
    fixture.done("replica set r --mirror-every 1s");
    mirror();
    let newest = fixture.night(2);
    await_check(&fixture.sdm, "REPLICA_MIRROR_OLD", true);
    mirror();
    await_check(&fixture.sdm, "REPLICA_MIRROR_OLD", false);
    assert_eq!(fixture.done("replica show r")["mirrored_point"], newest);

    let verify = || fixture.sdm.run(&["replica", "verify", "r", "--dir", text(&copy)]).code;
    let manifests = files(&copy, ".replica.json");
    std::fs::write(manifests.iter().find(|path| text(path).contains(&format!("/{newest}."))).unwrap(), "{").unwrap();
    assert_ne!(verify(), 0);
    mirror();
    assert_eq!(verify(), 0);
}
