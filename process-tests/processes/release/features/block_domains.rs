//! The block domains, the detached volume group and the SCSI keys that the release wrote still work.

use super::UpgradedCluster;
use sdm_test_cluster::items;
use sdm_test_cluster::names;
use sdm_test_cluster::text_of;
use serde_json::json;
use std::path::Path;

fn disks_on_the_lun_have_their_bytes_and_can_be_changed(release: &str) {
    let upgraded = UpgradedCluster::start(release);
    for image in ["db", "db@mon", "db@tue", "db@wed"] {
        upgraded.assert_holds(image, image);
    }
    upgraded.assert_holds("plain@late", "plain");
    upgraded.assert_is_clean("san");

    // These operations free recorded extents, and allocate others between those that are in use.
    upgraded.done("snapshot delete db wed --yes");
    upgraded.done("gc run");
    upgraded.done("disk move standby --to san");
    upgraded.assert_holds("db", "db");
    upgraded.assert_holds("linked", "db@mon");
    upgraded.assert_holds("standby", "db@tue");
    upgraded.assert_is_clean("san");
    upgraded.assert_nothing_is_open();
}

fn a_disk_is_recovered_from_the_lun_without_a_cluster(release: &str) {
    let upgraded = UpgradedCluster::unpack(release);
    let target = upgraded.fixture.cluster.scratch().dir("recovered");
    let lun = upgraded.path("san.lun");
    let recovered =
        items(&upgraded.done(&format!("offline recover --device {lun} --disk plain --to {}", target.display())));
    // The raw volume is the base of the chain.
    let directory = Path::new(text_of(&recovered[0], "leaf")).parent().expect("a directory");
    let expected = upgraded.recorded("plain");
    let mut files = std::fs::read_dir(directory).expect("the directory is readable");
    let is_found = files.any(|file| std::fs::read(file.expect("an entry").path()).expect("a file") == expected);
    assert!(is_found, "no file in {} has the guest data", directory.display());
}

fn the_detached_volume_group_attaches_to_another_cluster(release: &str) {
    let upgraded = UpgradedCluster::start_new_cluster(release);
    upgraded.done(&format!("domain attach --device {} --no-sanlock", upgraded.path("shelf.lun")));
    upgraded.await_reach("shelf");
    assert_eq!(upgraded.done("disk show archive")["labels"], json!({"env": "prod"}));
    assert_eq!(names(&items(&upgraded.done("snapshot list archive"))), ["mon", "tue"]);
    upgraded.assert_holds("archive@mon", "db@mon");
    upgraded.assert_holds("archive", "db@tue");

    // Its catalog has kept what identifies the base of the next increment.
    upgraded.done(&format!("disk import {} --onto archive", upgraded.path("increments/wed.qcow2")));
    upgraded.assert_holds("archive", "db@wed");
    upgraded.assert_is_clean("shelf");
}

/// No test has a SCSI device, so this follows the key only in the cluster's state.
fn the_scsi_key_is_kept_and_is_revoked_when_its_host_is_down(release: &str) {
    let mut upgraded = UpgradedCluster::unpack(release);
    let recorded = upgraded.recorded_text("scsi-key");
    let assert_key = |upgraded: &UpgradedCluster, state: &str| {
        let fencing = upgraded.done("domain show fenced")["block"]["fencing"].clone();
        let key = &fencing["keys"][0];
        assert_eq!(fencing["state"], "on", "{fencing}");
        assert_eq!(key["worker"], "host-1", "{fencing}");
        assert_eq!(key["key"], recorded, "{fencing}");
        assert_eq!(key["state"], state, "{fencing}");
    };
    upgraded.fixture.start_member();
    assert_key(&upgraded, "registered");

    let worker = upgraded.done("worker show host-1");
    upgraded.done(&format!("worker confirm-down host-1 --session {} --reason off", text_of(&worker, "session_id")));
    assert_key(&upgraded, "revoking");

    // The log now has entries of both builds.
    upgraded.fixture.cluster.kill("node-a");
    upgraded.fixture.start_member();
    assert_key(&upgraded, "revoking");
}

for_each_release!(
    [of_0_3: RELEASE_0_3, of_0_4: RELEASE_0_4, of_0_5: RELEASE_0_5],
    disks_on_the_lun_have_their_bytes_and_can_be_changed,
    a_disk_is_recovered_from_the_lun_without_a_cluster,
    the_detached_volume_group_attaches_to_another_cluster,
    the_scsi_key_is_kept_and_is_revoked_when_its_host_is_down
);
