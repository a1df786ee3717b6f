//! Loses the cluster, and gets the disks back from the records on the LUNs.

use super::Site;
use crate::backup::await_reach;
use crate::backup::await_worker;
use crate::backup::restore;
use crate::cluster::Sdm;
use crate::cluster::items;
use crate::cluster::list;
use crate::cluster::names;
use crate::cluster::split_arguments;
use crate::cluster::text_of;
use crate::host::Need;
use crate::host::ready;
use crate::host::run;
use crate::host::text;

#[test]
fn restore_from_an_old_backup_reads_the_maps_from_the_luns() {
    let mut site = Site::start(12);
    for disk in ["kept", "changed", "gone"] {
        site.import(disk, 4);
    }
    let backup = site.cluster.path("state.backup");
    site.done(&format!("backup create {}", text(&backup)));
    site.done("disk delete gone");
    site.done("gc run");
    site.import("reuser", 4);
    site.add_lun(12);
    site.done("snapshot create changed first");
    site.done("disk clone changed clone --snapshot first");
    site.import("late", 4);
    site.check();

    site.cluster.kill_members();
    site.cluster.kill("host-1");
    let id = restore(&mut site.cluster, text(&backup), "node-r");
    site.cluster.readmit("host-1", "node-r", &id);
    site.cluster.start_node("host-1");
    site.sdm = site.cluster.sdm_at(&["node-r"]);
    await_worker(&site.sdm, "host-1");
    assert_eq!(site.done("domain show san")["block"]["mapped"], false);
    assert_eq!(site.done("backup reconcile")["illegal_disks"], 1);
    site.done("backup reconcile --release");
    await_reach(&site.sdm, "san", true);
    assert_eq!(names(&list(&site.sdm, "disk")), ["changed", "clone", "gone", "kept", "late", "reuser"]);

    // The backup's map of this disk names the extents of another one.
    site.refused(&site.export_line("gone")).says(5, "DISK_ILLEGAL", &["gone"]);
    site.done("disk delete gone");
    assert_eq!(site.check().free.len(), 6);
    site.import("new", 6);
    for disk in ["kept", "changed", "reuser", "late", "new"] {
        site.assert_holds(disk, disk);
    }
    site.done("disk delete changed");
    site.check();
    site.assert_holds("clone", "changed");
    site.done("domain check san --hash");
}

#[test]
fn every_disk_is_recovered_without_a_cluster() {
    if !ready("every_disk_is_recovered_without_a_cluster", &[Need::Tool("qemu-img")]) {
        return;
    }
    let mut site = Site::start(8);
    site.import("db", 2);
    let second = site.add_lun(12);
    site.import("web", 10);
    for lun in [&site.lun, &second] {
        site.refused(&format!("disk export db {} --overwrite", text(lun))).says(5, "LUN_IN_USE", &[text(lun)]);
    }
    site.done("snapshot create web first");
    site.done("template make db base");
    site.done("disk clone base clone");
    site.check();
    let disks = list(&site.sdm, "disk");
    site.cluster.kill_members();
    site.cluster.kill("host-1");

    // The second LUN is no longer where the domain expects it.
    let (moved, target) = (site.cluster.path("moved"), site.cluster.scratch().dir("recovered"));
    std::fs::rename(&second, &moved).unwrap();
    let change_times = || [&site.lun, &moved].map(|lun| lun.metadata().unwrap().modified().unwrap());
    let before = change_times();
    let offline =
        |line: &str| Sdm::default().run(&split_arguments(&format!("offline {line} --device {}", text(&site.lun))));
    offline("disks").refusal().says(5, "LUN_MISSING", &[text(&second)]);
    let partly = site.cluster.scratch().dir("partly");
    let recover = |disk| offline(&format!("recover --allow-missing --disk {disk} --to {}", text(&partly)));
    assert_eq!(recover("web").code, 8);
    let db = recover("db").result();
    run("cmp", &[text_of(&db["items"][0], "leaf"), text(&site.cluster.path("db"))]);
    let listed = items(&offline(&format!("disks --device {}", text(&moved))).result());
    assert_eq!(names(&listed), ["base", "clone", "db", "web"]);
    offline(&format!("recover --device {} --to {}", text(&moved), text(&target))).result();
    for (disk, original) in disks.iter().zip(["db", "db", "db", "web"]) {
        let directory = target.join(format!("{}-{}", text_of(disk, "name"), text_of(disk, "placement_id")));
        let leaf = disk["volumes"].as_array().and_then(|volumes| volumes.last()).expect("a leaf");
        let (file, original) = (directory.join(text_of(leaf, "id")), site.cluster.path(original));
        run("qemu-img", &["compare", "-f", text_of(leaf, "format"), "-F", "raw", text(&file), text(&original)]);
    }
    assert_eq!((disks.len(), change_times()), (4, before));
}
