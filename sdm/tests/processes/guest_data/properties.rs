//! A disk keeps its dirty bitmaps, its preallocation, its format and its size when its chain changes.

use super::Site;
use super::path_of;
use crate::cluster::text_of;
use crate::host::run;
use crate::host::text;
use crate::host::try_run;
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
fn bitmaps(site: &Site, disk: &str) -> Value {
    let leaf = site.leaf(disk);
    run("qemu-img", &["check", "-q", "-f", "qcow2", text(&leaf)]);
    let found = info(&leaf)["format-specific"]["data"]["bitmaps"].as_array().cloned().unwrap_or_default();
    Value::Object(found.iter().map(|bitmap| (text_of(bitmap, "name").to_owned(), bitmap["flags"].clone())).collect())
}

/// The dirty ranges of a leaf's bitmap in MiB, as a backup program reads them over NBD.
#[track_caller]
fn dirty(site: &Site, disk: &str, bitmap: &str) -> Vec<(u64, u64)> {
    let (socket, leaf) = (site.cluster.path("nbd"), site.leaf(disk));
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

fn bitmap(site: &Site, disk: &str, options: &str) {
    site.done(&format!("disk attach {disk} --host host-1"));
    let leaf = site.leaf(disk);
    run("qemu-img", &["bitmap", text(&leaf)].into_iter().chain(options.split(' ')).collect::<Vec<_>>());
    site.done(&format!("disk detach {disk}"));
}

#[track_caller]
fn assert_preallocated(site: &Site, disk: &str, format: &str, bytes: u64) {
    let root = site.volumes(disk).remove(0);
    assert_eq!((text_of(&root, "format"), &root["preallocated"]), (format, &json!(true)));
    assert!(std::fs::metadata(path_of(&root)).expect("the file").blocks() * 512 >= bytes, "{root}");
    assert_eq!(info(&path_of(&root))["format"], format);
}

#[test]
fn bitmaps_record_every_write_across_snapshots_resizes_and_merges() {
    let Some(site) = Site::start() else { return };
    for (disk, options, how) in [("a", "cluster_size=512", ""), ("b", "cluster_size=64k", " --in-place")] {
        site.import(disk, options);
        for options in ["--add -g 512 fine", "--add coarse", "--add removed", "--add stopped"] {
            bitmap(&site, disk, options);
        }
        site.guest(disk, &["write -P 2 3M 2M"]);
        bitmap(&site, disk, "--disable stopped");
        site.done(&format!("disk resize {disk} 1GiB"));
        site.done(&format!("snapshot create {disk} first"));
        assert_eq!(bitmaps(&site, disk), json!({"fine": ["auto"], "coarse": ["auto"], "removed": ["auto"]}));
        assert_eq!(dirty(&site, disk, "fine"), []);

        for options in ["--remove removed", "--remove coarse", "--add -g 1M coarse", "--add late"] {
            bitmap(&site, disk, options);
        }
        site.guest(disk, &["write -P 3 1023M 1M"]);
        site.done("gc run");
        site.done(&format!("disk resize {disk} 2GiB"));
        site.done(&format!("snapshot delete {disk} first{how}"));
        assert_eq!(
            bitmaps(&site, disk),
            json!({"fine": ["auto"], "coarse": ["auto"], "late": ["auto"], "stopped": []})
        );
        for name in ["fine", "coarse"] {
            assert_eq!(dirty(&site, disk, name), [(3, 2), (1023, 1)], "{name} of {disk}");
        }
        assert_eq!((dirty(&site, disk, "late"), dirty(&site, disk, "stopped")), (vec![(1023, 1)], vec![(3, 2)]));
        site.assert_holds(disk, "2 3M 2M");
    }
    site.done("domain check fast --hash");
}

#[test]
fn a_bitmap_that_missed_writes_never_looks_usable() {
    let Some(site) = Site::start() else { return };
    site.import("vm", "compat=1.1");
    bitmap(&site, "vm", "--add crashed");
    site.guest("vm", &["write -P 2 3M 1M", "flush", "sigraise 9"]);
    site.done("disk resize vm 128MiB");
    assert_eq!(bitmaps(&site, "vm"), json!({"crashed": ["in-use", "auto"]}));
    site.done("snapshot create vm first");
    assert_eq!(bitmaps(&site, "vm"), json!({}));
    bitmap(&site, "vm", "--add crashed");
    bitmap(&site, "vm", "--add gap");
    site.done("snapshot create vm second");
    bitmap(&site, "vm", "--remove gap");
    site.done("snapshot create vm third");
    bitmap(&site, "vm", "--add gap");
    for snapshot in ["third", "second", "first"] {
        site.done(&format!("snapshot delete vm {snapshot}"));
    }
    assert_eq!(bitmaps(&site, "vm"), json!({"crashed": ["in-use", "auto"], "gap": ["in-use", "auto"]}));

    bitmap(&site, "vm", "--add good");
    site.done("snapshot create vm last");
    site.done("snapshot revert vm last");
    assert_eq!(bitmaps(&site, "vm"), json!({}));
}

#[test]
fn a_merge_below_the_leaf_keeps_the_gap_of_a_bitmap_that_exists_again() {
    let Some(site) = Site::start() else { return };
    for (disk, how) in [("a", ""), ("b", " --in-place")] {
        site.import(disk, "compat=1.1");
        for options in [&["--add gap", "--add removed"][..], &["--remove gap", "--remove removed"]] {
            for options in options {
                bitmap(&site, disk, options);
            }
            site.done(&format!("snapshot create {disk} s{}", site.volumes(disk).len()));
        }
        site.done(&format!("snapshot create {disk} s3"));
        bitmap(&site, disk, "--add gap");
        site.done("gc run");
        site.done(&format!("snapshot delete {disk} s1{how}"));
        let merged = &info(&path_of(&site.volumes(disk)[0]))["format-specific"]["data"]["bitmaps"];
        assert_eq!(merged, &json!([{"name": "gap", "flags": ["in-use", "auto"], "granularity": 65536}]), "{disk}");
        for snapshot in ["s2", "s3"] {
            site.done(&format!("snapshot delete {disk} {snapshot}"));
        }
        assert_eq!(bitmaps(&site, disk), json!({"gap": ["in-use", "auto"]}));
    }
}

#[test]
fn bitmaps_and_internal_snapshots_do_not_block_reading() {
    let Some(site) = Site::start() else { return };
    site.import("vm", "compat=1.1");
    site.done("disk attach vm --host host-1");
    run("qemu-img", &["snapshot", "-c", "inner", text(&site.leaf("vm"))]);
    site.done("disk detach vm");
    bitmap(&site, "vm", "--add backup");
    site.done("disk copy vm plain --format raw");
    site.done("snapshot create vm first");
    site.done("disk clone vm full --full");
    site.done("disk clone vm linked --snapshot first");
    site.done("disk flatten linked");
    for disk in ["plain", "full", "linked"] {
        run("qemu-img", &["compare", text(&site.leaf("vm")), text(&site.leaf(disk))]);
    }
    assert_eq!((bitmaps(&site, "full"), bitmaps(&site, "linked")), (json!({}), json!({})));
    site.refused("snapshot delete vm first").says(21, "QCOW2_UNSUPPORTED", &["1 internal snapshot"]);
}

#[test]
fn a_preallocated_raw_disk_is_the_same_after_its_snapshots() {
    let Some(site) = Site::start() else { return };
    site.done("disk create vm --domain fast --size 16MiB --format raw --preallocate");
    for order in [["first", "second"], ["second", "first"]] {
        for (name, write) in [("first", "write -P 1 0 2M"), ("second", "write -P 2 1M 1M")] {
            site.done(&format!("snapshot create vm {name}"));
            site.guest("vm", &[write]);
        }
        for name in order {
            site.done(&format!("snapshot delete vm {name}"));
            assert_preallocated(&site, "vm", "raw", 16 * MIB);
            site.assert_holds("vm", "1 0 1M");
            site.assert_holds("vm", "2 1M 1M");
        }
    }
    // Raw cannot hold a bitmap, and the bitmap matters more.
    site.done("snapshot create vm first");
    bitmap(&site, "vm", "--add backup");
    site.done("snapshot delete vm first");
    assert_preallocated(&site, "vm", "qcow2", 16 * MIB);
    assert_eq!(bitmaps(&site, "vm"), json!({"backup": ["auto"]}));
    site.done("domain check fast --hash");
}

#[test]
fn a_preallocated_qcow2_file_does_not_grow_when_a_guest_fills_it() {
    let Some(site) = Site::start() else { return };
    site.done("disk create vm --domain fast --size 8MiB --format qcow2 --preallocate");
    assert_preallocated(&site, "vm", "qcow2", 8 * MIB);
    site.done("disk resize vm 16MiB");
    site.done("disk move vm --to bulk");
    assert_preallocated(&site, "vm", "qcow2", 16 * MIB);
    site.done("snapshot create vm first");
    site.done("snapshot delete vm first");
    site.done("disk copy vm copy --preallocate");
    site.done("disk create converted --domain fast --size 16MiB --format raw");
    site.done("disk convert converted --format qcow2 --preallocate");
    site.done("domain check bulk --hash");
    for disk in ["vm", "copy", "converted"] {
        assert_preallocated(&site, disk, "qcow2", 16 * MIB);
        let length = || std::fs::metadata(site.leaf(disk)).expect("the file").len();
        let before = length();
        site.guest(disk, &["write -P 1 0 16M"]);
        assert_eq!((length(), bitmaps(&site, disk)), (before, json!({})));
    }
}

#[test]
fn no_change_of_the_chain_changes_the_size_that_a_guest_sees() {
    let Some(site) = Site::start() else { return };
    site.done("disk create vm --domain fast --size 16MiB --format raw");
    site.done("snapshot create vm base");
    let size = 16 * MIB + 512;
    // `sdm disk resize` would round the size.
    let leaf = site.volumes("vm").remove(1);
    run("qemu-img", &["resize", "-q", text_of(&leaf, "path"), &size.to_string()]);
    site.done(&format!("volume accept {} --reason grown", text_of(&leaf, "id")));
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
        site.done(line);
        assert_eq!(info(&site.leaf(disk))["virtual-size"], size, "{line}");
    }
}
