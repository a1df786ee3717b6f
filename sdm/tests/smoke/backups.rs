//! A schedule makes incremental backups, which restore without their cluster.

use crate::site::Site;
use sdm_test_cluster::Topology;
use sdm_test_cluster::text_of;
use sdm_test_processes::Need;
use sdm_test_processes::ready;
use sdm_test_processes::text;
use sdm_test_processes::until;

/// Leaves the replica `nightly` of the disk `web` in the domain `slow`, with a full point and an increment.
fn site_with_backups() -> Site {
    let site = Site::start(&Topology::standard());
    site.import("web");
    site.done("replica create nightly --disks web --to slow --keep 7");
    site.done("replica sync nightly");
    let second = site.done("replica sync nightly");
    assert_eq!(text_of(&second["point"], "method"), "increment", "{second}");
    site
}

#[test]
fn a_scheduled_backup_restores_a_disk() {
    let site = site_with_backups();
    site.done("replica set nightly --every 1s");
    until("the schedule has added a point", || {
        let points = site.done("replica show nightly")["points"].take();
        if points[2].is_object() { Ok(()) } else { Err(points.to_string()) }
    });
    site.done("replica set nightly --every none");
    site.done("replica restore nightly --to fast");
    site.assert_holds_image("web-restored");
}

#[test]
fn another_cluster_restores_from_the_files_alone() {
    if !ready("a restore from a directory", &[Need::Tool("qemu-img")]) {
        return;
    }
    let mut lost = site_with_backups();
    lost.cluster.kill("host-1");
    lost.cluster.kill_members();

    let site = Site::start(&Topology::standard());
    site.done(&format!("replica restore nightly --dir {} --to fast", text(&lost.cluster.path("slow"))));
    site.assert_holds_image("web-restored");
}
