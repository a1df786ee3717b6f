//! The block domains, the detached volume group and the SCSI keys that the release wrote still work.

use super::Site;
use crate::cluster::items;
use crate::cluster::names;
use crate::cluster::nothing_is_open;
use crate::cluster::text_of;
use serde_json::json;
use std::path::Path;

#[test]
fn disks_on_the_lun_have_their_bytes_and_can_be_changed() {
    let site = Site::start();
    for image in ["db", "db@mon", "db@tue", "db@wed"] {
        site.assert_holds(image, image);
    }
    site.assert_holds("plain@late", "plain");
    site.assert_is_clean("san");

    // These operations free recorded extents, and allocate others between those that are in use.
    site.done("snapshot delete db wed --yes");
    site.done("gc run");
    site.done("disk move standby --to san");
    site.assert_holds("db", "db");
    site.assert_holds("linked", "db@mon");
    site.assert_holds("standby", "db@tue");
    site.assert_is_clean("san");
    nothing_is_open(&site.sdm);
}

#[test]
fn a_disk_is_recovered_from_the_lun_without_a_cluster() {
    let site = Site::unpack();
    let target = site.fixture.cluster.scratch().dir("recovered");
    let lun = site.path("san.lun");
    let recovered =
        items(&site.done(&format!("offline recover --device {lun} --disk plain --to {}", target.display())));
    // The raw volume is the base of the chain.
    let directory = Path::new(text_of(&recovered[0], "leaf")).parent().expect("a directory");
    let expected = site.recorded("plain");
    let mut files = std::fs::read_dir(directory).expect("the directory is readable");
    let is_found = files.any(|file| std::fs::read(file.expect("an entry").path()).expect("a file") == expected);
    assert!(is_found, "no file in {} has the guest data", directory.display());
}

#[test]
fn the_detached_volume_group_attaches_to_another_cluster() {
    let site = Site::start_new_cluster();
    site.done(&format!("domain attach --device {} --no-sanlock", site.path("shelf.lun")));
    site.await_reach("shelf");
    assert_eq!(site.done("disk show archive")["labels"], json!({"env": "prod"}));
    assert_eq!(names(&items(&site.done("snapshot list archive"))), ["mon", "tue"]);
    site.assert_holds("archive@mon", "db@mon");
    site.assert_holds("archive", "db@tue");

    // Its catalog has kept what identifies the base of the next increment.
    site.done(&format!("disk import {} --onto archive", site.path("increments/wed.qcow2")));
    site.assert_holds("archive", "db@wed");
    site.assert_is_clean("shelf");
}

/// No test has a SCSI device, so this follows the key only in the cluster's state.
#[test]
fn the_scsi_key_is_kept_and_is_revoked_when_its_host_is_down() {
    let mut site = Site::unpack();
    let recorded = site.recorded_text("scsi-key");
    let assert_key = |site: &Site, state: &str| {
        let fencing = site.done("domain show fenced")["block"]["fencing"].clone();
        let key = &fencing["keys"][0];
        assert_eq!(fencing["state"], "on", "{fencing}");
        assert_eq!(key["worker"], "host-1", "{fencing}");
        assert_eq!(key["key"], recorded, "{fencing}");
        assert_eq!(key["state"], state, "{fencing}");
    };
    site.fixture.start_member();
    assert_key(&site, "registered");

    let worker = site.done("worker show host-1");
    site.done(&format!("worker confirm-down host-1 --session {} --reason off", text_of(&worker, "session_id")));
    assert_key(&site, "revoking");

    // The log now has entries of both builds.
    site.fixture.cluster.kill("node-a");
    site.fixture.start_member();
    assert_key(&site, "revoking");
}
