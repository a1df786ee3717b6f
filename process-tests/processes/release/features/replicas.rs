//! The replica and the increments that the release wrote still work.

use super::UpgradedCluster;
use sdm_test_cluster::names;
use sdm_test_cluster::text_of;
use sdm_test_processes::Need;
use sdm_test_processes::ready;
use sdm_test_processes::until;

/// The source disks of the replica `web`.
const DISKS: [&str; 2] = ["web-root", "web-data"];

/// The names of the replica's points, oldest first.
fn points(upgraded: &UpgradedCluster) -> Vec<String> {
    names(upgraded.done("replica show web")["points"].as_array().expect("a replica has points"))
}

fn each_point_restores(release: &str) {
    let upgraded = UpgradedCluster::start(release);
    let points = points(&upgraded);
    assert_eq!(points.len(), 3, "{points:?}");
    for (number, point) in (1..).zip(&points) {
        upgraded.done(&format!("replica restore web --point {point} --to main --suffix -{number}"));
        for disk in DISKS {
            upgraded.assert_holds(&format!("{disk}-{number}"), &format!("{disk}@point-{number}"));
        }
    }
    // The VM had another firmware state at the later points.
    upgraded.assert_firmware("web-1", "web-root-1", 1);
}

fn the_replica_takes_a_further_sync_and_merges_its_points(release: &str) {
    let upgraded = UpgradedCluster::start(release);
    let point = upgraded.done("replica sync web")["point"].clone();
    // A sync compares once the recording is 30 days old. It must not distrust the anchor for another reason.
    let is_due = point["method_reason"].as_str().is_some_and(|reason| reason.contains("periodic"));
    assert!(point["method"] == "increment" || is_due, "{point}");
    let manifest = upgraded.manifest("web.web-root");
    assert_eq!(names(manifest["points"].as_array().expect("a manifest has points")), points(&upgraded));
    assert_eq!(points(&upgraded).len(), 4);
    assert_eq!(manifest["vm"], upgraded.recorded_vm(3));

    upgraded.done("replica set web --keep 1 --prune");
    until("the points are merged", || {
        let replica = upgraded.done("replica show web");
        if replica["task"].is_null() { Ok(()) } else { Err(replica.to_string()) }
    });
    upgraded.done("replica verify web");
    for disk in DISKS {
        upgraded.assert_holds(&format!("web.{disk}@{}", text_of(&point, "name")), disk);
    }
    upgraded.assert_is_clean("spare");
    upgraded.assert_nothing_is_open();
}

fn a_new_cluster_restores_from_the_directory(release: &str) {
    if !ready("a restore from a replica's directory", &[Need::Tool("qemu-img")]) {
        return;
    }
    let upgraded = UpgradedCluster::start_new_cluster(release);
    let restore = format!("replica restore web --dir {} --to main", upgraded.path("spare"));
    upgraded.done(&restore);
    for disk in DISKS {
        upgraded.assert_holds(&format!("{disk}-restored"), &format!("{disk}@point-3"));
    }
    assert_eq!(upgraded.done("disk show web-data-restored")["format"], "raw");
    upgraded.assert_firmware("web-restored", "web-root-restored", 3);

    let first = upgraded.recorded_text("first-point");
    upgraded.done(&format!("{restore} --point {first} --disks web-root --suffix -1"));
    upgraded.assert_holds("web-root-1", "web-root@point-1");
}

fn the_increments_apply_in_a_new_cluster(release: &str) {
    let upgraded = UpgradedCluster::start_new_cluster(release);
    let file = |day: &str| upgraded.path(&format!("increments/{day}.qcow2"));
    upgraded.done(&format!("disk import {} --name db --domain main", file("mon")));
    upgraded.sdm.refused(&["disk", "import", &file("wed"), "--onto", "db"]).says(5, "WRONG_BASE", &["tue"]);
    for day in ["tue", "wed"] {
        upgraded.done(&format!("disk import {} --onto db", file(day)));
    }
    for image in ["db@mon", "db@tue", "db@wed"] {
        upgraded.assert_holds(image, image);
    }
}

fn a_new_increment_applies_to_the_disk_that_the_release_imported(release: &str) {
    let upgraded = UpgradedCluster::start(release);
    let file = upgraded.path("new.qcow2");
    upgraded.done(&format!("disk export db {file} --snapshot wed --since tue"));
    upgraded.done(&format!("disk import {file} --onto standby"));
    upgraded.assert_holds("standby", "db@wed");
}

for_each_release!(
    [of_0_3: RELEASE_0_3, of_0_4: RELEASE_0_4, of_0_5: RELEASE_0_5],
    each_point_restores,
    the_replica_takes_a_further_sync_and_merges_its_points,
    a_new_cluster_restores_from_the_directory,
    the_increments_apply_in_a_new_cluster,
    a_new_increment_applies_to_the_disk_that_the_release_imported
);
