//! The VM that the release created is kept, and the task that it began is finished.
//!
//! A paused task moves the VM `cloud` from the domain `origin` to `target`.

use super::UpgradedCluster;
use sdm_test_cluster::nothing_is_open;
use sdm_test_cluster::text_of;

fn start(release: &str) -> (UpgradedCluster, String) {
    let upgraded = UpgradedCluster::start(release);
    upgraded.await_reach("origin");
    upgraded.await_reach("target");
    let task = upgraded.recorded_text("task");
    (upgraded, task)
}

fn assert_vm_is_whole(upgraded: &UpgradedCluster, domain: &str) {
    assert_eq!(text_of(&upgraded.done("vm xml cloud"), "xml").trim_end(), upgraded.recorded_text("cloud.xml"));
    assert_eq!(upgraded.done("disk show cloud-disk1")["domain"], domain);
    for disk in ["cloud-disk1", "cloud-seed"] {
        upgraded.assert_holds(disk, disk);
    }
    upgraded.done("gc run");
    upgraded.assert_is_clean("origin");
    upgraded.assert_is_clean("target");
}

fn the_open_task_moves_the_created_vm(release: &str) {
    let (upgraded, task) = start(release);
    assert_eq!(upgraded.done("disk show cloud-disk1")["domain"], "origin");
    upgraded.done(&format!("job limit {task} none"));
    upgraded.done(&format!("job resume {task}"));
    upgraded.done(&format!("txn watch {task}"));
    assert_vm_is_whole(&upgraded, "target");
    nothing_is_open(&upgraded.sdm);
}

fn an_abort_of_the_open_task_leaves_the_created_vm(release: &str) {
    let (upgraded, task) = start(release);
    upgraded.done(&format!("txn abort {task}"));
    nothing_is_open(&upgraded.sdm);
    assert_vm_is_whole(&upgraded, "origin");
}

for_each_release!(
    [of_0_5: RELEASE_0_5],
    the_open_task_moves_the_created_vm,
    an_abort_of_the_open_task_leaves_the_created_vm
);
