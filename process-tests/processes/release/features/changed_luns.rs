//! The domain from which the release drained a LUN, and the one that it accepted on a copy, still work.

use super::UpgradedCluster;
use sdm_test_cluster::items;
use sdm_test_cluster::names;
use sdm_test_cluster::text_of;
use std::fs::File;

/// The paths of a domain's LUNs.
fn luns(upgraded: &UpgradedCluster, domain: &str) -> Vec<String> {
    let shown = upgraded.done(&format!("domain show {domain}"));
    let luns = shown["block"]["luns"].as_array().expect("a block domain has LUNs");
    luns.iter().map(|lun| text_of(lun, "path").to_owned()).collect()
}

fn the_drained_disk_has_its_bytes_and_a_further_lun_is_added_and_drained(release: &str) {
    let upgraded = UpgradedCluster::start(release);
    assert_eq!(luns(&upgraded, "san").len(), 1);
    upgraded.assert_holds("drained", "drained");

    // The header has kept the extents of the removed LUN, so those of the next LUN follow a gap.
    let free_bytes = upgraded.done("domain show san")["free_bytes"].clone();
    upgraded.done(&format!("disk create filler --domain san --size {free_bytes} --format raw"));
    let lun = upgraded.path("new.lun");
    File::create(&lun).and_then(|file| file.set_len(32 << 20)).expect("the LUN is created");
    upgraded.done(&format!("domain extend san --device {lun}"));
    upgraded.done("disk copy drained copy");
    upgraded.done("disk delete filler");
    upgraded.done("gc run");
    let drain = upgraded.done(&format!("domain drain san --device {lun}"));
    assert_eq!(names(drain["moved"].as_array().expect("a drain lists its disks")), ["copy"]);

    assert_eq!(luns(&upgraded, "san").len(), 1);
    for disk in ["drained", "copy"] {
        upgraded.assert_holds(disk, "drained");
    }
    upgraded.assert_is_clean("san");
    upgraded.assert_nothing_is_open();
}

/// After an acceptance, the cluster's state names the WWID, so `wwid` cannot make the unpacked LUN pass for the recorded
/// one. It is another copy, and a second acceptance compares it with the catalog that the first one left.
fn the_accepted_domain_agrees_with_its_lun_and_can_be_changed(release: &str) {
    let upgraded = UpgradedCluster::start(release);
    let paths = luns(&upgraded, "failover");
    assert!(paths.len() == 1 && paths[0].ends_with("/accepted.lun"), "{paths:?}");
    // The copy was made before the snapshot `wed`.
    assert_eq!(names(&items(&upgraded.done("snapshot list accepted"))), ["mon", "tue"]);

    upgraded.done("domain maintenance failover");
    let disks = upgraded.done("domain accept failover")["disks"].clone();
    assert_eq!(names(disks.as_array().expect("an acceptance lists its disks")), ["accepted"]);
    assert_eq!(disks[0]["state"], "same", "{disks}");
    upgraded.done("domain activate failover");
    upgraded.await_reach("failover");
    upgraded.assert_holds("accepted@mon", "db@mon");
    upgraded.assert_holds("accepted", "db@tue");

    upgraded.done("snapshot delete accepted mon --yes");
    upgraded.assert_holds("accepted@tue", "db@tue");
    upgraded.assert_is_clean("failover");
}

for_each_release!(
    [of_0_4: RELEASE_0_4, of_0_5: RELEASE_0_5],
    the_drained_disk_has_its_bytes_and_a_further_lun_is_added_and_drained,
    the_accepted_domain_agrees_with_its_lun_and_can_be_changed
);
