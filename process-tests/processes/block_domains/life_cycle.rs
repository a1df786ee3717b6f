//! Creates, extends and deletes block domains, and offers them devices that they must refuse.

use super::Fixture;
use crate::images::noise;
use crate::luns;
use crate::luns::MIB;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::list;
use sdm_test_cluster::names;
use sdm_test_cluster::nothing_is_open;
use sdm_test_cluster::text_of;
use sdm_test_processes::Need;
use sdm_test_processes::Scratch;
use sdm_test_processes::ready;
use sdm_test_processes::run;
use sdm_test_processes::text;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::os::unix::fs::symlink;
use std::path::Path;

#[test]
fn wrong_devices_are_named_and_left_unchanged() {
    if !ready("wrong_devices_are_named_and_left_unchanged", &[Need::Tool("mkfs.ext4"), Need::Tool("blkid")]) {
        return;
    }
    let fixture = Fixture::start(8);
    let sparse = |name: &str, mib: u64| {
        let path = fixture.cluster.path(name);
        File::create_new(&path).and_then(|file| file.set_len(mib * MIB)).unwrap();
        path
    };
    let (empty, tiny, ext4, unsigned) = (sparse("empty", 200), sparse("tiny", 2), sparse("fs", 200), sparse("db", 200));
    run("mkfs.ext4", &["-q", text(&ext4)]);
    File::options().write(true).open(&unsigned).unwrap().write_all_at(b"data", 77 * MIB + 70_000).unwrap();
    let (clone, alias) = (fixture.cluster.path("clone"), fixture.cluster.path("alias"));
    run("cp", &[text(&fixture.lun), text(&clone)]);
    symlink(&empty, &alias).unwrap();
    let (image, directory) =
        (noise(fixture.cluster.scratch().path(), "image", 6), fixture.cluster.scratch().dir("dir"));

    let files = [&empty, &tiny, &ext4, &unsigned, &clone, &image, &fixture.lun];
    let change_times = || files.map(|file| file.metadata().unwrap().modified().unwrap());
    let before = change_times();
    let cases: [(&Path, i32, &str, &str); 8] = [
        (&ext4, 5, "LUN_NOT_EMPTY", "ext4"),
        (&unsigned, 5, "LUN_NOT_EMPTY", "without a known signature"),
        (&image, 5, "LUN_NOT_EMPTY", "without a known signature"),
        (&clone, 5, "LUN_NOT_EMPTY", "a clone"),
        (&tiny, 2, "LUN_UNSUITABLE", "too small"),
        (&directory, 2, "LUN_UNSUITABLE", "neither a block device"),
        (&alias, 2, "BAD_LAYOUT", "the same LUN"),
        (&fixture.cluster.path("absent"), 3, "PATH_MISSING", "does not exist"),
    ];
    // The empty LUN comes first, and must not be written either.
    let create = format!("create new {}", luns::SMALL.join(" "));
    for (device, code, reason, cause) in cases {
        for command in [&create, "extend san"] {
            let refused =
                fixture.refused(&format!("domain {command} --device {} --device {}", text(&empty), text(device)));
            refused.says(code, reason, &[text(device), cause]);
        }
    }
    let own = fixture.refused(&format!("domain {create} --device {}", text(&fixture.lun)));
    assert!(own.message().contains(text(&fixture.lun)), "{own:?}");
    assert_eq!(change_times(), before, "{files:?}");
    assert_eq!(names(&list(&fixture.sdm, "domain")), ["san"]);
    nothing_is_open(&fixture.sdm);

    let refused = fixture.refused(&format!("domain {create} --device {}", text(&ext4)));
    run("sh", &["-c", refused.hint().split_once("erase all of it: ").expect("a command").1]);
    fixture.done(&format!("domain {create} --device {}", text(&ext4)));
}

#[test]
fn domain_grows_by_a_larger_and_by_a_new_lun() {
    let fixture = Fixture::start(8);
    fixture.import("old", 6);
    let import = fixture.import_line("new", 16);
    let refused = fixture.refused(&import);
    assert!(refused.says(7, "NO_SPACE", &["san"]).hint().contains("sdm domain extend san"), "{refused:?}");

    // One of the new MiB holds the owner records.
    luns::append(&fixture.lun, 8);
    fixture.done("domain extend san");
    assert_eq!(fixture.free_extents(), 9);
    let second = fixture.add_lun(8);
    fixture.done(&format!("domain extend san --device {}", text(&second)));
    assert_eq!(fixture.free_extents(), 17);
    assert_eq!(fixture.done("domain show san")["block"]["luns"][1]["path"], text(&second));

    fixture.done(&import);
    for disk in ["old", "new"] {
        fixture.assert_holds(disk, disk);
    }
    assert_eq!(fixture.check().free.len(), 1);
    fixture.done("domain check san --hash");
}

#[test]
fn luns_of_a_deleted_domain_serve_a_new_one() {
    let fixture = Fixture::start(8);
    let second = fixture.add_lun(8);
    fixture.import("old", 12);
    fixture.done("domain maintenance san");
    fixture.refused("domain delete san --yes").says(5, "DOMAIN_IN_USE", &["san"]);
    fixture.done("domain activate san");
    fixture.done("disk delete old");
    fixture.delete_domain();

    luns::create_domain(&fixture.sdm, "san", &fixture.lun, &["--device", text(&second)]);
    fixture.cluster.await_reach("san", &["host-1"]);
    assert_eq!(fixture.check().free.len(), 16);
    fixture.done("disk create new --domain san --size 16MiB --format raw");
    File::create_new(fixture.cluster.path("zeros")).and_then(|file| file.set_len(16 * MIB)).unwrap();
    fixture.assert_holds("new", "zeros");
}

#[test]
fn unsupported_commands_are_refused_with_an_alternative() {
    let fixture = Fixture::start(8);
    assert_eq!(fixture.done("disk create web --domain san --size 1GiB")["disk"]["format"], "qcow2");
    let refused = fixture.refused("disk attach web --host host-1");
    assert!(
        refused.says(5, "VMS_DISABLED", &["host-1", "block volumes"]).hint().contains("sdm host prepare"),
        "{refused:?}"
    );
    fixture.cluster.make_domain("nfs");
    fixture.done("disk move web --to nfs");
    fixture.done("disk attach web --host host-1");

    fixture.refused(&format!("domain attach --device {}", text(&fixture.lun))).says(5, "DOMAIN_NOT_DETACHED", &[]);
    let refused = fixture.refused(&format!("domain attach {} --local", text(&fixture.lun)));
    assert!(refused.hint().contains("--device"), "{refused:?}");
    fixture.refused("domain extend nfs").says(5, "STORAGE_UNSUPPORTED", &["nfs", "file domain"]);
    assert_eq!(text_of(&fixture.done("domain show san"), "type"), "block");
}

#[test]
fn demo_moves_a_disk_to_a_lun() {
    let directory = Scratch::new("demo");
    let demo = Sdm::default().run_for_people(&["demo", "--block", "--size", "64M", "--dir", text(directory.path())]);
    assert!(demo.code == 0 && demo.stdout.contains("the snapshot took 4.0 MiB"), "{}{}", demo.stdout, demo.stderr);
}
