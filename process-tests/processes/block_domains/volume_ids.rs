//! One volume id has one content, also after an array has restored a LUN.

use super::Fixture;
use super::acceptance::copy_of;
use super::acceptance::restore;
use crate::commands::hints::follow;
use crate::luns::FoundDomain;
use sdm_test_cluster::text_of;
use std::os::unix::fs::MetadataExt;

fn volume_ids(fixture: &Fixture, disk: &str) -> Vec<String> {
    let shown = fixture.done(&format!("disk show {disk}"));
    shown["volumes"].as_array().expect("volumes").iter().map(|volume| text_of(volume, "id").to_owned()).collect()
}

/// The disk `db` has the snapshot `old`, and the array has a snapshot of its LUN.
fn with_array_snapshot() -> Fixture {
    let fixture = Fixture::start(24);
    fixture.cluster.make_domain("files");
    fixture.done("domain set files --retention 1d");
    fixture.done("settings set commit_size_min 0");
    fixture.import("db", 2);
    fixture.done("snapshot create db old");
    fixture.check();
    copy_of(&fixture.lun);
    fixture
}

fn move_clone_and_restore(fixture: &Fixture) {
    fixture.done("snapshot create db new");
    fixture.done("disk clone db test --snapshot new");
    fixture.done("disk move test --to files --keep-sharing");
    fixture.check();
    restore(&fixture.lun);
}

#[test]
fn restored_leaf_gets_a_new_id_and_its_unchanged_base_stays_shared() {
    let fixture = with_array_snapshot();
    move_clone_and_restore(&fixture);
    let surveyed = &fixture.accept()["disks"][0];
    assert!(text_of(surveyed, "note").contains("new ids for 1 volume") && surveyed["illegal"] == false, "{surveyed}");
    let [db, test] = ["db", "test"].map(|disk| volume_ids(&fixture, disk));
    assert!(db[0] == test[0] && db[1] != test[1], "{db:?} {test:?}");
    fixture.done("domain check san --hash");
    fixture.done("snapshot create db again");
    for disk in ["db", "test"] {
        fixture.assert_holds(disk, "db");
    }
}

#[test]
fn volume_from_before_a_commit_gets_a_new_id_even_if_its_other_user_is_in_the_trash() {
    let fixture = with_array_snapshot();
    fixture.done("snapshot delete db old --yes");
    move_clone_and_restore(&fixture);
    let test = volume_ids(&fixture, "test");
    fixture.done("disk delete test");
    fixture.accept();
    assert!(volume_ids(&fixture, "db").iter().all(|id| !test.contains(id)));
    assert_eq!(fixture.done("disk show db")["snapshots"][0]["name"], "old");
    fixture.done("domain check san --hash");
    fixture.release_garbage();
    fixture.done("domain drain san --to files");
    fixture.done("gc trash restore test");
    for disk in ["db", "test"] {
        fixture.assert_holds(disk, "db");
    }
    fixture.done("domain check files --hash");
}

#[test]
fn move_links_the_file_that_a_disk_in_the_trash_has() {
    let fixture = with_array_snapshot();
    fixture.done("disk clone db test --snapshot old");
    fixture.done("disk move test --to files --keep-sharing");
    fixture.done("disk delete test");
    fixture.done("disk move db --to files --keep-sharing");
    fixture.done("gc trash restore test");
    let [db, test] = ["db", "test"].map(|disk| {
        let shown = fixture.done(&format!("disk show {disk}"));
        std::fs::metadata(text_of(&shown["volumes"][0], "path")).unwrap().ino()
    });
    assert_eq!(db, test);
}

#[test]
fn damaged_copy_of_a_template_does_not_bar_the_clones_of_the_other_copy() {
    let fixture = Fixture::start(16);
    fixture.cluster.make_domain("files");
    fixture.import("source", 2);
    fixture.done("template make source gold");
    fixture.done("disk delete source");
    fixture.done("disk clone gold away");
    fixture.done("disk move away --to files --keep-sharing");
    fixture.check();
    let record = FoundDomain::read(&fixture.lun).volumes.into_values().next().unwrap().extents[&1].record.clone();
    let intact = record.read();
    record.fill(0);
    fixture.accept();
    fixture.assert_holds("away", "source");

    fixture.done("domain maintenance san");
    let detach = fixture.sdm.run(&["domain", "detach", "san", "--yes"]);
    assert!(detach.code == 5 && detach.stderr.contains("whose copy is damaged"), "{detach:?}");
    fixture.done("domain activate san");

    let refused = fixture.refused("disk clone gold near");
    record.write(&intact);
    follow(&fixture.sdm, refused.says(5, "DISK_ILLEGAL", &["gold"]).hint(), "sdm volume set-legal");
    fixture.done("domain check san --hash");
    fixture.done("disk clone gold near");
    fixture.assert_holds("near", "source");
}
