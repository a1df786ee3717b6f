//! Tests that a live merge keeps, or refuses for, what a merge of a detached disk does: bitmaps, internal snapshots,
//! checksums and holes.

use sdm_test_cluster::rig::DISK_BYTES;
use sdm_test_cluster::rig::DOMAIN_1;
use sdm_test_cluster::rig::HOST_1;
use sdm_test_cluster::rig::Layout;
use sdm_test_cluster::rig::Rig;
use sdm_test_cluster::text_of;
use sdm_test_processes::run;
use sdm_test_processes::text;
use serde_json::Value;
use std::os::unix::fs::MetadataExt;

fn create_disk(rig: &Rig, disk: &str, format: &str) {
    rig.sdm.done(&[
        "disk",
        "create",
        disk,
        "--domain",
        DOMAIN_1,
        "--size",
        &DISK_BYTES.to_string(),
        "--format",
        format,
    ]);
}

fn volumes(rig: &Rig, disk: &str) -> Vec<Value> {
    rig.sdm.done(&["disk", "show", disk])["volumes"].as_array().expect("a disk has volumes").clone()
}

fn leaf_path(rig: &Rig, disk: &str) -> String {
    text_of(&volumes(rig, disk).pop().expect("a leaf"), "path").to_owned()
}

fn snapshot(rig: &Rig, disk: &str, name: &str) {
    rig.sdm.done(&["snapshot", "create", disk, name]);
}

#[test]
fn a_merge_that_would_lose_something_is_refused_and_keeps_the_snapshot() {
    let Some(rig) = Rig::start(Layout::default()) else { return };
    for (disk, change) in
        [("bitmap", ["bitmap", "--add", "PATH", "cp1"]), ("internal", ["snapshot", "-c", "s", "PATH"])]
    {
        create_disk(&rig, disk, "raw");
        snapshot(&rig, disk, "a");
        let path = leaf_path(&rig, disk);
        run("qemu-img", &change.map(|word| if word == "PATH" { &path } else { word }));
        snapshot(&rig, disk, "b");
    }
    let image = rig.cluster.path("image.raw");
    std::fs::File::create(&image).and_then(|file| file.set_len(DISK_BYTES)).expect("it is created");
    rig.sdm.done(&["disk", "import", text(&image), "--name", "changed", "--domain", DOMAIN_1, "--format", "raw"]);
    run("qemu-io", &["-f", "raw", "-c", "write -P 1 48M 4k", &leaf_path(&rig, "changed")]);
    snapshot(&rig, "changed", "a");
    let vm = rig.vm("web", &["bitmap", "internal", "changed"]);
    rig.host(HOST_1).start_vm(&vm);
    for (disk, reason) in
        [("bitmap", "QCOW2_UNSUPPORTED"), ("internal", "QCOW2_UNSUPPORTED"), ("changed", "HASH_MISMATCH")]
    {
        // The second refusal shows that the name and the checksum are still there.
        for _ in 0..2 {
            assert_eq!(rig.sdm.refused(&["snapshot", "delete", disk, "a"]).reason(), reason, "{disk}");
        }
    }
    rig.verify_writes(&vm);
}

#[test]
fn a_merge_with_the_leaf_takes_the_way_that_keeps_the_bitmaps() {
    let Some(rig) = Rig::start(Layout::default()) else { return };
    create_disk(&rig, "raw", "raw");
    snapshot(&rig, "raw", "a");
    run("qemu-img", &["bitmap", "--add", &leaf_path(&rig, "raw"), "cp1"]);
    // The snapshot is smaller than the leaf, for which sdm would pull.
    create_disk(&rig, "qcow2", "qcow2");
    run("qemu-img", &["bitmap", "--add", &leaf_path(&rig, "qcow2"), "cp1"]);
    snapshot(&rig, "qcow2", "a");
    run("qemu-io", &["-f", "qcow2", "-c", "write 32M 16M", &leaf_path(&rig, "qcow2")]);
    let vm = rig.vm("web", &["raw", "qcow2"]);
    rig.host(HOST_1).start_vm(&vm);
    for (disk, kept) in [("raw", 1), ("qcow2", 0)] {
        let kept = volumes(&rig, disk)[kept]["id"].clone();
        rig.sdm.done(&["snapshot", "delete", disk, "a"]);
        assert_eq!(volumes(&rig, disk).iter().map(|volume| &volume["id"]).collect::<Vec<_>>(), [&kept]);
        assert!(run("qemu-img", &["info", "--force-share", &leaf_path(&rig, disk)]).contains("cp1"), "{disk}");
    }
    rig.verify(&[&vm]);
}

#[test]
fn a_commit_of_trimmed_ranges_leaves_the_disk_thin() {
    let Some(rig) = Rig::start(Layout::default()) else { return };
    let disks = ["raw", "qcow2"];
    for disk in disks {
        create_disk(&rig, disk, disk);
        run("qemu-io", &["-f", disk, "-c", "write -P 1 31M 2M", &leaf_path(&rig, disk)]);
        snapshot(&rig, disk, "a");
        let trim = ["-c", "write -z 32M 32M", "-c", "write -P 2 40M 64k"];
        run("qemu-io", &[&["-f", "qcow2"][..], &trim, &[&leaf_path(&rig, disk)]].concat());
        snapshot(&rig, disk, "b");
    }
    let vm = rig.vm("web", &disks).confined_to(31 << 20);
    rig.host(HOST_1).start_vm(&vm);
    for disk in disks {
        rig.sdm.done(&["snapshot", "delete", disk, "a"]);
        let base = text_of(&volumes(&rig, disk)[0], "path").to_owned();
        let allocated = std::fs::metadata(&base).expect("it exists").blocks() * 512;
        assert!(allocated < 8 << 20, "{disk} takes {allocated} bytes");
        for read in ["read -P 1 31M 1M", "read -P 0 32M 8M", "read -P 2 40M 64k"] {
            assert!(!run("qemu-io", &["-r", "-f", disk, "-c", read, &base]).contains("failed"), "{disk}: {read}");
        }
    }
    rig.verify(&[&vm]);
}
