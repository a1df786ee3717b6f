//! The replica and the increments that the release wrote still work.

use super::Site;
use crate::cluster::names;
use crate::cluster::nothing_is_open;
use crate::cluster::text_of;
use crate::host::Need;
use crate::host::ready;
use crate::host::until;

/// The source disks of the replica `web`.
const DISKS: [&str; 2] = ["web-root", "web-data"];

/// The names of the replica's points, oldest first.
fn points(site: &Site) -> Vec<String> {
    names(site.done("replica show web")["points"].as_array().expect("a replica has points"))
}

#[test]
fn each_point_restores() {
    let site = Site::start();
    let points = points(&site);
    assert_eq!(points.len(), 3, "{points:?}");
    for (number, point) in (1..).zip(&points) {
        site.done(&format!("replica restore web --point {point} --to main --suffix -{number}"));
        for disk in DISKS {
            site.assert_holds(&format!("{disk}-{number}"), &format!("{disk}@point-{number}"));
        }
    }
    // The VM had another firmware state at the later points.
    site.assert_firmware("web-1", "web-root-1", 1);
}

#[test]
fn the_replica_takes_a_further_sync_and_merges_its_points() {
    let site = Site::start();
    let point = site.done("replica sync web")["point"].clone();
    // A sync compares once the recording is 30 days old. It must not distrust the anchor for another reason.
    let is_due = point["method_reason"].as_str().is_some_and(|reason| reason.contains("periodic"));
    assert!(point["method"] == "increment" || is_due, "{point}");
    let manifest = site.manifest("web.web-root");
    assert_eq!(names(manifest["points"].as_array().expect("a manifest has points")), points(&site));
    assert_eq!(points(&site).len(), 4);
    assert_eq!(manifest["vm"], site.recorded_vm(3));

    site.done("replica set web --keep 1 --prune");
    until("the points are merged", || {
        let replica = site.done("replica show web");
        if replica["task"].is_null() { Ok(()) } else { Err(replica.to_string()) }
    });
    site.done("replica verify web");
    for disk in DISKS {
        site.assert_holds(&format!("web.{disk}@{}", text_of(&point, "name")), disk);
    }
    site.assert_is_clean("spare");
    nothing_is_open(&site.sdm);
}

#[test]
fn a_new_cluster_restores_from_the_directory() {
    if !ready("a restore from a replica's directory", &[Need::Tool("qemu-img")]) {
        return;
    }
    let site = Site::start_new_cluster();
    let restore = format!("replica restore web --dir {} --to main", site.path("spare"));
    site.done(&restore);
    for disk in DISKS {
        site.assert_holds(&format!("{disk}-restored"), &format!("{disk}@point-3"));
    }
    assert_eq!(site.done("disk show web-data-restored")["format"], "raw");
    site.assert_firmware("web-restored", "web-root-restored", 3);

    let first = site.recorded_text("first-point");
    site.done(&format!("{restore} --point {first} --disks web-root --suffix -1"));
    site.assert_holds("web-root-1", "web-root@point-1");
}

#[test]
fn the_increments_apply_in_a_new_cluster() {
    let site = Site::start_new_cluster();
    let file = |day: &str| site.path(&format!("increments/{day}.qcow2"));
    site.done(&format!("disk import {} --name db --domain main", file("mon")));
    site.sdm.refused(&["disk", "import", &file("wed"), "--onto", "db"]).says(5, "WRONG_BASE", &["tue"]);
    for day in ["tue", "wed"] {
        site.done(&format!("disk import {} --onto db", file(day)));
    }
    for image in ["db@mon", "db@tue", "db@wed"] {
        site.assert_holds(image, image);
    }
}

#[test]
fn a_new_increment_applies_to_the_disk_that_the_release_imported() {
    let site = Site::start();
    let file = site.path("new.qcow2");
    site.done(&format!("disk export db {file} --snapshot wed --since tue"));
    site.done(&format!("disk import {file} --onto standby"));
    site.assert_holds("standby", "db@wed");
}
