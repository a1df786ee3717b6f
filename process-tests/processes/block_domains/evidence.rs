//! An acceptance keeps the checksums of volumes, so damage on the accepted LUNs is found and never built on.

use super::Fixture;
use super::acceptance::copy_of;
use super::acceptance::restore;
use crate::luns::FoundDomain;
use sdm_test_cluster::split_arguments;
use sdm_test_cluster::text_of;

/// Changes one byte in the data of the disk's lowest volume.
fn damage_base(fixture: &Fixture, disk: &str) {
    let id = fixture.done(&format!("disk show {disk}"))["volumes"][0]["id"].clone();
    let found = FoundDomain::read(&fixture.lun);
    let area = &found.volumes.values().find(|volume| id == volume.id).expect("the volume").extents[&1].data;
    let mut bytes = area.read();
    bytes[9] ^= 1;
    area.write(&bytes);
}

#[test]
fn damaged_backup_on_accepted_luns_is_found_by_the_next_sync() {
    let fixture = Fixture::start(24);
    fixture.cluster.make_domain("files");
    fixture.import("db", 3);
    fixture.done("disk move db --to files");
    fixture.done("replica create r --disks db --to san --keep 5");
    fixture.done("replica sync r");
    fixture.done("replica verify r");
    let first = text_of(&fixture.done("disk show r.db")["snapshots"][0], "name").to_owned();
    fixture.check();
    damage_base(&fixture, "r.db");
    fixture.accept();

    // Its exit code reports the damage.
    _ = fixture.sdm.run(&split_arguments("replica sync r"));
    assert_eq!(fixture.done("replica show r")["state"], "damaged");
    fixture.done("replica restore r --to files --suffix -new");
    fixture.assert_holds("db-new", "db");
    let refused = fixture.refused(&format!("replica restore r --to files --suffix -old --point {first}"));
    assert_eq!(refused.reason(), "HASH_MISMATCH");
}

#[test]
fn snapshot_is_verified_before_a_clone_or_a_merge_builds_on_it() {
    let fixture = Fixture::start(24);
    for disk in ["sound", "damaged"] {
        fixture.import(disk, 2);
        fixture.done(&format!("snapshot create {disk} s"));
    }
    fixture.check();
    damage_base(&fixture, "damaged");
    copy_of(&fixture.lun);
    // The acceptance then adopts an older placement of one disk.
    fixture.done("snapshot create damaged later");
    fixture.check();
    restore(&fixture.lun);
    fixture.accept();

    assert_eq!(fixture.refused("snapshot delete sound s --in-place --yes").reason(), "VOLUME_UNCONFIRMED");
    let refused = fixture.refused("disk clone sound a --snapshot s");
    assert!(refused.says(5, "VOLUME_UNCONFIRMED", &["sound"]).hint().ends_with("sdm disk verify sound"));
    // Its exit code says that the leaf has no checksum.
    _ = fixture.sdm.run(&split_arguments("disk verify sound"));
    fixture.done("disk clone sound a --snapshot s");
    let verified = fixture.sdm.run(&split_arguments("disk verify damaged"));
    assert!(verified.code != 0 && verified.stdout.contains("HASH_WRONG"), "{verified:?}");
    assert_eq!(fixture.refused("disk clone damaged b --snapshot s").reason(), "VOLUME_UNCONFIRMED");
    fixture.done("settings set commit_size_min 0");
    assert_eq!(fixture.refused("snapshot delete damaged s --yes").reason(), "HASH_MISMATCH");
}

#[test]
fn disk_that_no_guest_has_written_keeps_its_checksum() {
    let fixture = Fixture::start(12);
    fixture.import("iso", 2);
    fixture.check();
    damage_base(&fixture, "iso");
    fixture.accept();
    let checked = fixture.sdm.run(&split_arguments("domain check san --hash"));
    assert!(checked.code != 0 && checked.stdout.contains("HASH_WRONG"), "{checked:?}");
}

#[test]
fn leaf_without_a_header_is_not_ok_offline() {
    let fixture = Fixture::start(12);
    fixture.import("db", 2);
    fixture.done("snapshot create db s");
    fixture.check();
    let id = fixture.done("disk show db")["volumes"][1]["id"].clone();
    let found = FoundDomain::read(&fixture.lun);
    let area = &found.volumes.values().find(|volume| id == volume.id).expect("the volume").extents[&0].data;
    area.write(&vec![0; area.read().len()]);
    let (lun, rescue) = (fixture.lun.display(), fixture.cluster.path("rescue"));
    let listed = fixture.done(&format!("offline disks --device {lun}"));
    assert!(listed["items"][0]["problems"].to_string().contains("no qcow2 header"), "{listed}");
    let recovered =
        fixture.sdm.run(&split_arguments(&format!("offline recover --device {lun} --to {}", rescue.display())));
    assert_eq!(recovered.code, 8, "{recovered:?}");
}
