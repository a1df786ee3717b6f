//! A guest with lazy refcounts crashes and leaves its image dirty. Every operation still works and keeps its data.

use super::Fixture;
use super::path_of;
use sdm_test_cluster::Topology;
use sdm_test_cluster::text_of;
use sdm_test_processes::run;
use sdm_test_processes::text;
use serde_json::Value;

const FLUSHED: &str = "7 8M 2M";

fn is_dirty(volume: &Value) -> bool {
    let info = run("qemu-img", &["info", "--output=json", text_of(volume, "path")]);
    serde_json::from_str::<Value>(&info).expect("JSON")["dirty-flag"] == true
}

fn crash(fixture: &Fixture, disk: &str) {
    // A guest may switch lazy refcounts on for any leaf.
    let write = format!("write -P {FLUSHED}");
    fixture.guest(disk, &["reopen -o lazy-refcounts=on", &write, "flush", "sigraise 9"]);
    assert!(is_dirty(fixture.volumes(disk).last().expect("a leaf")));
}

#[track_caller]
fn assert_clean(fixture: &Fixture, disk: &str) {
    for volume in fixture.volumes(disk).iter().filter(|volume| volume["format"] == "qcow2") {
        assert!(!is_dirty(volume), "{disk}: {volume}");
        run("qemu-img", &["check", "-q", text(&path_of(volume))]);
    }
    fixture.assert_holds(disk, FLUSHED);
    fixture.assert_holds(disk, "1 0 1M");
}

#[test]
fn domain_check_advises_no_repair_and_the_next_guest_keeps_the_data() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.import("vm", "lazy_refcounts=on");
    crash(&fixture, "vm");
    for options in [&[][..], &["--hash"]] {
        let checked = fixture.sdm.run(&[&["domain", "check", "fast"], options].concat());
        assert!(checked.stdout.contains("NOT_CLOSED") && !checked.stdout.contains("qemu-img"), "{checked:?}");
    }
    fixture.guest("vm", &["write -P 9 32M 1M"]);
    assert_clean(&fixture, "vm");
    fixture.done("domain check fast --hash");
}

#[test]
fn every_operation_that_freezes_or_writes_a_dirty_image_repairs_it() {
    let Some(fixture) = Fixture::start() else { return };
    for (disk, line, result) in [
        ("a", "snapshot create a first", "a"),
        ("b", "disk clone b b2 --linked", "b2"),
        ("c", "disk resize c +64MiB", "c"),
        ("d", "disk convert d --format raw", "d"),
        ("e", "template make e e2", "e2"),
    ] {
        fixture.import(disk, "lazy_refcounts=on");
        crash(&fixture, disk);
        fixture.done(line);
        assert_clean(&fixture, result);
    }
    fixture.done("disk clone e2 e3");
    assert_clean(&fixture, "e3");
    fixture.done("disk delete e");
    for (disk, options) in [("f", ""), ("g", " --in-place")] {
        fixture.import(disk, "lazy_refcounts=on");
        fixture.done(&format!("snapshot create {disk} first"));
        crash(&fixture, disk);
        fixture.done("gc run");
        fixture.done(&format!("snapshot delete {disk} first{options}"));
        assert_clean(&fixture, disk);
    }
    fixture.done("domain check fast --hash");
}

#[test]
fn a_repair_does_not_leave_the_hash_that_a_move_recorded() {
    let topology = Topology::standard().hosts(&[("host-1", &["fast"]), ("host-2", &["bulk"])]);
    let Some(fixture) = Fixture::with_topology(&topology) else { return };
    fixture.import("vm", "lazy_refcounts=on");
    crash(&fixture, "vm");
    fixture.done("disk move vm --to bulk");
    assert!(fixture.volumes("vm")[0]["digest"].is_string());
    // No worker reaches both domains, so the template's bytes are pulled.
    fixture.done("template make vm base --to fast");
    fixture.done("snapshot create vm first");
    fixture.done("disk move vm --to fast");
    assert_clean(&fixture, "base");
    assert_clean(&fixture, "vm");
    fixture.done("domain check fast --hash");
}

#[test]
fn an_image_with_wrong_refcounts_is_neither_frozen_nor_made_a_template() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.import("vm", "lazy_refcounts=on");
    crash(&fixture, "vm");
    // This is what `qemu-img check -r leaks` does to a dirty image: it clears the dirty bit and repairs nothing.
    let file = std::fs::File::options().write(true).open(fixture.leaf("vm")).expect("the leaf");
    std::os::unix::fs::FileExt::write_all_at(&file, &[0], 79).expect("written");
    for line in ["snapshot create vm first", "disk clone vm other --linked", "template make vm base"] {
        let refused = fixture.refused(line);
        refused.says(2, "QCOW2_CORRUPT", &["refcount"]);
        assert!(refused.hint().contains("qemu-img check -r all"), "{refused:?}");
    }
    run("qemu-img", &["check", "-q", "-r", "all", text(&fixture.leaf("vm"))]);
    fixture.done("snapshot create vm first");
    assert_clean(&fixture, "vm");
}
