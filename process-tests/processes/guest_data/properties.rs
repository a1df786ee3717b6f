//! A disk keeps its dirty bitmaps, its preallocation, its format and its size when its chain changes.

use super::Fixture;
use super::path_of;
use sdm_test_cluster::text_of;
use sdm_test_processes::run;
use sdm_test_processes::text;
use sdm_test_processes::try_run;
use serde_json::Value;
use serde_json::json;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

const MIB: u64 = 1 << 20;

fn info(image: &Path) -> Value {
    serde_json::from_str(&run("qemu-img", &["info", "--output=json", text(image)])).expect("JSON")
}

/// The flags of each bitmap of a disk's leaf, which must have no errors and no leaks.
#[track_caller]
fn bitmaps(fixture: &Fixture, disk: &str) -> Value {
    let leaf = fixture.leaf(disk);
    run("qemu-img", &["check", "-q", "-f", "qcow2", text(&leaf)]);
    let found = info(&leaf)["format-specific"]["data"]["bitmaps"].as_array().cloned().unwrap_or_default();
    Value::Object(found.iter().map(|bitmap| (text_of(bitmap, "name").to_owned(), bitmap["flags"].clone())).collect())
}

/// The dirty ranges of a leaf's bitmap in MiB, as a backup program reads them over NBD.
#[track_caller]
fn dirty(fixture: &Fixture, disk: &str, bitmap: &str) -> Vec<(u64, u64)> {
    let (socket, leaf) = (fixture.cluster.path("nbd"), fixture.leaf(disk));
    let arguments = ["-r", "-f", "qcow2", "-B", bitmap, "-k", text(&socket), text(&leaf)];
    let mut server = std::process::Command::new("qemu-nbd").args(arguments).spawn().expect("qemu-nbd starts");
    let options =
        format!("driver=nbd,server.type=unix,server.path={},x-dirty-bitmap=qemu:dirty-bitmap:{bitmap}", text(&socket));
    let map = loop {
        assert!(server.try_wait().expect("a status").is_none(), "qemu-nbd cannot export {bitmap}");
        let output = try_run("qemu-img", &["map", "--output=json", "--image-opts", &options]);
        if output.status.success() {
            break serde_json::from_slice::<Vec<Value>>(&output.stdout).expect("JSON");
        }
    };
    server.wait().expect("it ends with its client");
    let mib = |extent: &Value, key: &str| {
        let bytes = extent[key].as_u64().expect("a number");
        assert_eq!(bytes % MIB, 0, "{map:?}");
        bytes / MIB
    };
    let ranges = map.iter().filter(|extent| extent["data"] == false);
    ranges.map(|extent| (mib(extent, "start"), mib(extent, "length"))).collect()
}

fn bitmap(fixture: &Fixture, disk: &str, options: &str) {
    fixture.done(&format!("disk attach {disk} --host host-1"));
    let leaf = fixture.leaf(disk);
    run("qemu-img", &["bitmap", text(&leaf)].into_iter().chain(options.split(' ')).collect::<Vec<_>>());
    fixture.done(&format!("disk detach {disk}"));
}

#[track_caller]
fn assert_preallocated(fixture: &Fixture, disk: &str, format: &str, bytes: u64) {
    let root = fixture.volumes(disk).remove(0);
    assert_eq!((text_of(&root, "format"), &root["preallocated"]), (format, &json!(true)));
    assert!(std::fs::metadata(path_of(&root)).expect("the file").blocks() * 512 >= bytes, "{root}");
    assert_eq!(info(&path_of(&root))["format"], format);
}

#[test]
fn bitmaps_record_every_write_across_snapshots_resizes_and_merges() {
    let Some(fixture) = Fixture::start() else { return };
    for (disk, options, how) in [("a", "cluster_size=512", ""), ("b", "cluster_size=64k", " --in-place")] {
        fixture.import(disk, options);
        for options in ["--add -g 512 fine", "--add coarse", "--add removed", "--add stopped"] {
            bitmap(&fixture, disk, options);
        }
        fixture.guest(disk, &["write -P 2 3M 2M"]);
        bitmap(&fixture, disk, "--disable stopped");
        fixture.done(&format!("disk resize {disk} 1GiB"));
        fixture.done(&format!("snapshot create {disk} first"));
        assert_eq!(bitmaps(&fixture, disk), json!({"fine": ["auto"], "coarse": ["auto"], "removed": ["auto"]}));
        assert_eq!(dirty(&fixture, disk, "fine"), []);

        for options in ["--remove removed", "--remove coarse", "--add -g 1M coarse", "--add late"] {
            bitmap(&fixture, disk, options);
        }
        fixture.guest(disk, &["write -P 3 1023M 1M"]);
        fixture.done("gc run");
        fixture.done(&format!("disk resize {disk} 2GiB"));
        fixture.done(&format!("snapshot delete {disk} first{how}"));
        assert_eq!(
            bitmaps(&fixture, disk),
            json!({"fine": ["auto"], "coarse": ["auto"], "late": ["auto"], "stopped": []})
        );
        for name in ["fine", "coarse"] {
            assert_eq!(dirty(&fixture, disk, name), [(3, 2), (1023, 1)], "{name} of {disk}");
        }
        assert_eq!((dirty(&fixture, disk, "late"), dirty(&fixture, disk, "stopped")), (vec![(1023, 1)], vec![(3, 2)]));
        fixture.assert_holds(disk, "2 3M 2M");
    }
    fixture.done("domain check fast --hash");
}

#[test]
fn a_bitmap_that_missed_writes_never_looks_usable() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.import("vm", "compat=1.1");
    bitmap(&fixture, "vm", "--add crashed");
    fixture.guest("vm", &["write -P 2 3M 1M", "flush", "sigraise 9"]);
    fixture.done("disk resize vm 128MiB");
    assert_eq!(bitmaps(&fixture, "vm"), json!({"crashed": ["in-use", "auto"]}));
    fixture.done("snapshot create vm first");
    assert_eq!(bitmaps(&fixture, "vm"), json!({}));
    bitmap(&fixture, "vm", "--add crashed");
    bitmap(&fixture, "vm", "--add gap");
    fixture.done("snapshot create vm second");
    bitmap(&fixture, "vm", "--remove gap");
    fixture.done("snapshot create vm third");
    bitmap(&fixture, "vm", "--add gap");
    for snapshot in ["third", "second", "first"] {
        fixture.done(&format!("snapshot delete vm {snapshot}"));
    }
    assert_eq!(bitmaps(&fixture, "vm"), json!({"crashed": ["in-use", "auto"], "gap": ["in-use", "auto"]}));

    bitmap(&fixture, "vm", "--add good");
    fixture.done("snapshot create vm last");
    fixture.done("snapshot revert vm last");
    assert_eq!(bitmaps(&fixture, "vm"), json!({}));
}

#[test]
fn a_merge_below_the_leaf_keeps_the_gap_of_a_bitmap_that_exists_again() {
    let Some(fixture) = Fixture::start() else { return };
    for (disk, how) in [("a", ""), ("b", " --in-place")] {
        fixture.import(disk, "compat=1.1");
        for options in [&["--add gap", "--add removed"][..], &["--remove gap", "--remove removed"]] {
            for options in options {
                bitmap(&fixture, disk, options);
            }
            fixture.done(&format!("snapshot create {disk} s{}", fixture.volumes(disk).len()));
        }
        fixture.done(&format!("snapshot create {disk} s3"));
        bitmap(&fixture, disk, "--add gap");
        fixture.done("gc run");
        fixture.done(&format!("snapshot delete {disk} s1{how}"));
        let merged = &info(&path_of(&fixture.volumes(disk)[0]))["format-specific"]["data"]["bitmaps"];
        assert_eq!(merged, &json!([{"name": "gap", "flags": ["in-use", "auto"], "granularity": 65536}]), "{disk}");
        for snapshot in ["s2", "s3"] {
            fixture.done(&format!("snapshot delete {disk} {snapshot}"));
        }
        assert_eq!(bitmaps(&fixture, disk), json!({"gap": ["in-use", "auto"]}));
    }
}

#[test]
fn bitmaps_and_internal_snapshots_do_not_block_reading() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.import("vm", "compat=1.1");
    fixture.done("disk attach vm --host host-1");
    run("qemu-img", &["snapshot", "-c", "inner", text(&fixture.leaf("vm"))]);
    fixture.done("disk detach vm");
    bitmap(&fixture, "vm", "--add backup");
    fixture.done("disk copy vm plain --format raw");
    fixture.done("snapshot create vm first");
    fixture.done("disk clone vm full --full");
    fixture.done("disk clone vm linked --snapshot first");
    fixture.done("disk flatten linked");
    for disk in ["plain", "full", "linked"] {
        run("qemu-img", &["compare", text(&fixture.leaf("vm")), text(&fixture.leaf(disk))]);
    }
    assert_eq!((bitmaps(&fixture, "full"), bitmaps(&fixture, "linked")), (json!({}), json!({})));
    fixture.refused("snapshot delete vm first").says(21, "QCOW2_UNSUPPORTED", &["1 internal snapshot"]);
}

#[test]
fn a_preallocated_raw_disk_is_the_same_after_its_snapshots() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.done("disk create vm --domain fast --size 16MiB --format raw --preallocate");
    for order in [["first", "second"], ["second", "first"]] {
        for (name, write) in [("first", "write -P 1 0 2M"), ("second", "write -P 2 1M 1M")] {
            fixture.done(&format!("snapshot create vm {name}"));
            fixture.guest("vm", &[write]);
        }
        for name in order {
            fixture.done(&format!("snapshot delete vm {name}"));
            assert_preallocated(&fixture, "vm", "raw", 16 * MIB);
            fixture.assert_holds("vm", "1 0 1M");
            fixture.assert_holds("vm", "2 1M 1M");
        }
    }
    // Raw cannot hold a bitmap, and the bitmap matters more.
    fixture.done("snapshot create vm first");
    bitmap(&fixture, "vm", "--add backup");
    fixture.done("snapshot delete vm first");
    assert_preallocated(&fixture, "vm", "qcow2", 16 * MIB);
    assert_eq!(bitmaps(&fixture, "vm"), json!({"backup": ["auto"]}));
    fixture.done("domain check fast --hash");
}

#[test]
fn a_preallocated_qcow2_file_does_not_grow_when_a_guest_fills_it() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.done("disk create vm --domain fast --size 8MiB --format qcow2 --preallocate");
    assert_preallocated(&fixture, "vm", "qcow2", 8 * MIB);
    fixture.done("disk resize vm 16MiB");
    fixture.done("disk move vm --to bulk");
    assert_preallocated(&fixture, "vm", "qcow2", 16 * MIB);
    fixture.done("snapshot create vm first");
    fixture.done("snapshot delete vm first");
    fixture.done("disk copy vm copy --preallocate");
    fixture.done("disk create converted --domain fast --size 16MiB --format raw");
    fixture.done("disk convert converted --format qcow2 --preallocate");
    fixture.done("domain check bulk --hash");
    for disk in ["vm", "copy", "converted"] {
        assert_preallocated(&fixture, disk, "qcow2", 16 * MIB);
        let length = || std::fs::metadata(fixture.leaf(disk)).expect("the file").len();
        let before = length();
        fixture.guest(disk, &["write -P 1 0 16M"]);
        assert_eq!((length(), bitmaps(&fixture, disk)), (before, json!({})));
    }
}

#[test]
fn no_change_of_the_chain_changes_the_size_that_a_guest_sees() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.done("disk create vm --domain fast --size 16MiB --format raw");
    fixture.done("snapshot create vm base");
    let size = 16 * MIB + 512;
    // `sdm disk resize` would round the size.
    let leaf = fixture.volumes("vm").remove(1);
    run("qemu-img", &["resize", "-q", text_of(&leaf, "path"), &size.to_string()]);
    fixture.done(&format!("volume accept {} --reason grown", text_of(&leaf, "id")));
    for (line, disk) in [
        ("snapshot create vm first", "vm"),
        ("snapshot revert vm first", "vm"),
        ("snapshot delete vm base", "vm"),
        ("disk clone vm linked --linked", "linked"),
        ("disk flatten linked", "linked"),
        ("disk clone vm full --full", "full"),
        ("disk copy full copy", "copy"),
        ("snapshot create copy first", "copy"),
        ("snapshot delete vm first", "vm"),
    ] {
        fixture.done(line);
        assert_eq!(info(&fixture.leaf(disk))["virtual-size"], size, "{line}");
    }
}
