//! Loses the cluster, and gets the disks back from the records on the LUNs.

use super::Fixture;
use crate::membership::backup::await_reach;
use crate::membership::backup::await_worker;
use crate::membership::backup::restore;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::items;
use sdm_test_cluster::list;
use sdm_test_cluster::names;
use sdm_test_cluster::split_arguments;
use sdm_test_cluster::text_of;
use sdm_test_processes::Need;
use sdm_test_processes::ready;
use sdm_test_processes::run;
use sdm_test_processes::text;

#[test]
fn restore_from_an_old_backup_reads_the_maps_from_the_luns() {
    let mut fixture = Fixture::start(12);
    for disk in ["kept", "changed", "gone"] {
        fixture.import(disk, 4);
    }
    let backup = fixture.cluster.path("state.backup");
    fixture.done(&format!("backup create {}", text(&backup)));
    fixture.done("disk delete gone");
    fixture.done("gc run");
    fixture.import("reuser", 4);
    fixture.add_lun(12);
    fixture.done("snapshot create changed first");
    fixture.done("disk clone changed clone --snapshot first");
    fixture.import("late", 4);
    fixture.check();

    fixture.cluster.kill_members();
    fixture.cluster.kill("host-1");
    let id = restore(&mut fixture.cluster, text(&backup), "node-r");
    fixture.cluster.readmit("host-1", "node-r", &id);
    fixture.cluster.start_node("host-1");
    fixture.sdm = fixture.cluster.sdm_at(&["node-r"]);
    await_worker(&fixture.sdm, "host-1");
    assert_eq!(fixture.done("domain show san")["block"]["mapped"], false);
    assert_eq!(fixture.done("backup reconcile")["illegal_disks"], 1);
    fixture.done("backup reconcile --release");
    await_reach(&fixture.sdm, "san", true);
    assert_eq!(names(&list(&fixture.sdm, "disk")), ["changed", "clone", "gone", "kept", "late", "reuser"]);

    // The backup's map of this disk names the extents of another one.
    fixture.refused(&fixture.export_line("gone")).says(5, "DISK_ILLEGAL", &["gone"]);
    fixture.done("disk delete gone");
    assert_eq!(fixture.check().free.len(), 6);
    fixture.import("new", 6);
    for disk in ["kept", "changed", "reuser", "late", "new"] {
        fixture.assert_holds(disk, disk);
    }
    fixture.done("disk delete changed");
    fixture.check();
    fixture.assert_holds("clone", "changed");
    fixture.done("domain check san --hash");
}

#[test]
fn every_disk_is_recovered_without_a_cluster() {
    if !ready("every_disk_is_recovered_without_a_cluster", &[Need::Tool("qemu-img")]) {
        return;
    }
    let mut fixture = Fixture::start(8);
    fixture.import("db", 2);
    let second = fixture.add_lun(12);
    fixture.import("web", 10);
    for lun in [&fixture.lun, &second] {
        fixture.refused(&format!("disk export db {} --overwrite", text(lun))).says(5, "LUN_IN_USE", &[text(lun)]);
    }
    fixture.done("snapshot create web first");
    fixture.done("template make db base");
    fixture.done("disk clone base clone");
    fixture.check();
    let disks = list(&fixture.sdm, "disk");
    fixture.cluster.kill_members();
    fixture.cluster.kill("host-1");

    // The second LUN is no longer where the domain expects it.
    let (moved, target) = (fixture.cluster.path("moved"), fixture.cluster.scratch().dir("recovered"));
    std::fs::rename(&second, &moved).unwrap();
    let change_times = || [&fixture.lun, &moved].map(|lun| lun.metadata().unwrap().modified().unwrap());
    let before = change_times();
    let offline =
        |line: &str| Sdm::default().run(&split_arguments(&format!("offline {line} --device {}", text(&fixture.lun))));
    offline("disks").refusal().says(5, "LUN_MISSING", &[text(&second)]);
    let partly = fixture.cluster.scratch().dir("partly");
    let recover = |disk| offline(&format!("recover --allow-missing --disk {disk} --to {}", text(&partly)));
    assert_eq!(recover("web").code, 8);
    let db = recover("db").result();
    run("cmp", &[text_of(&db["items"][0], "leaf"), text(&fixture.cluster.path("db"))]);
    let listed = items(&offline(&format!("disks --device {}", text(&moved))).result());
    assert_eq!(names(&listed), ["base", "clone", "db", "web"]);
    offline(&format!("recover --device {} --to {}", text(&moved), text(&target))).result();
    for (disk, original) in disks.iter().zip(["db", "db", "db", "web"]) {
        let directory = target.join(format!("{}-{}", text_of(disk, "name"), text_of(disk, "placement_id")));
        let leaf = disk["volumes"].as_array().and_then(|volumes| volumes.last()).expect("a leaf");
        let (file, original) = (directory.join(text_of(leaf, "id")), fixture.cluster.path(original));
        run("qemu-img", &["compare", "-f", text_of(leaf, "format"), "-F", "raw", text(&file), text(&original)]);
    }
    assert_eq!((disks.len(), change_times()), (4, before));
}
