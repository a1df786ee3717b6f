//! Mirrors of a replica's directory, made by rsync and rclone, and restores from them.

use super::Fixture;
use sdm_test_cluster::text_of;
use sdm_test_processes::Need;
use sdm_test_processes::ready;
use sdm_test_processes::run;
use sdm_test_processes::text;
use sdm_test_processes::try_run;
use sdm_test_processes::until;
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::Path;
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering;

/// The files below a directory whose names end so.
fn files(directory: &Path, ending: &str) -> BTreeSet<PathBuf> {
    let found = run("find", &[text(directory), "-type", "f", "-name", &format!("*{ending}")]);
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

/// `mirror` copies the first directory to the second, as the guide says.
fn mirror_nights(tool: &'static str, mirror: impl Fn(&str, &str) -> std::process::Output + Sync) {
    if !ready(tool, &[Need::Tool(tool)]) {
        return;
    }
    let Some(fixture) = Fixture::start() else { return };
    let (source, copy) = (fixture.with_mirrored_replica(), fixture.cluster.scratch().dir("mirror"));
    let update = || {
        let before = files(&copy, "");
        let output = mirror(text(&source), text(&copy));
        assert!(output.status.success(), "{output:?}");
        bytes(files(&copy, "").difference(&before))
    };
    assert!(update() > 16 << 20);
    fixture.night(2);
    assert!((2 << 20..3 << 20).contains(&update()), "a change of 2 MiB adds one small file");

    // Each mirror is made from nothing, beside syncs that merge points and beside the collector.
    let is_done = AtomicBool::new(false);
    let copies = std::thread::scope(|scope| {
        let mirrors = scope.spawn(|| {
            let mut copies = Vec::new();
            while !is_done.load(Ordering::Relaxed) && copies.len() < 6 {
                copies.push(copy.with_file_name(format!("mirror-{}", copies.len())));
                // A file that is being added can vanish, which is an error but costs no point.
                mirror(text(&source), text(&copies[copies.len() - 1]));
            }
            copies
        });
        for byte in 3..=5 {
            fixture.night(byte);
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
    for file in files(&copy, ".qcow2") {
        run("cmp", &[text(&file), text(&source.join(file.strip_prefix(&copy).unwrap()))]);
    }
    fixture.done(&format!("replica restore r --dir {} --to fast", text(&copy)));
    fixture.assert_holds("a-restored", "5 0 2M");
    fixture.assert_holds("a-restored", "1 2M 14M");
}

#[test]
fn rsync_copies_only_what_is_new_and_every_mirror_restores() {
    mirror_nights("rsync", |from, to| {
        try_run(
            "rsync",
            &["-a", "--sparse", "--ignore-existing", "--delete-after", "--bwlimit=40m", &format!("{from}/"), to],
        )
    });
}

#[test]
fn rclone_copies_only_what_is_new_and_every_mirror_restores() {
    mirror_nights("rclone", |from, to| {
        try_run("rclone", &["sync", "--config", "/dev/null", "--immutable", "--bwlimit", "40M", from, to])
    });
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
    until("only the last placement has names", || {
        fixture.done("gc run");
        let found = files(&source, ".json");
        if found.len() == 1 { Ok(()) } else { Err(format!("{found:?}")) }
    });
    assert_eq!(files(&source, "").len(), 1 + fixture.points().len());
    fixture.done(&format!("replica verify r --dir {}", text(&source)));
}
