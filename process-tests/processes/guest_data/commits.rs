//! A stopped disk's snapshot is deleted by a commit into its volume, unless something else needs that volume.

use super::Fixture;
use super::path_of;
use super::restored_clusters::back_up;
use super::restored_clusters::lose_and_restore;
use super::restored_clusters::release;
use super::restored_clusters::states;
use crate::luns::Kind;
use crate::luns::collect_and_check;
use sdm_test_cluster::items;
use sdm_test_cluster::text_of;
use sdm_test_processes::Stopped;
use sdm_test_processes::run;
use sdm_test_processes::text;
use sdm_test_processes::until;
use std::os::unix::fs::MetadataExt;

/// Creates a disk whose snapshot `one` is large enough for a commit, and writes to its leaf.
fn create_large(fixture: &Fixture, disk: &str, format: &str) {
    fixture.done(&format!("disk create {disk} --domain fast --size 40MiB --format {format}"));
    fixture.guest(disk, &["write -P 1 0 34M"]);
    fixture.done(&format!("snapshot create {disk} one"));
    fixture.guest(disk, &["write -P 2 1M 1M"]);
}

fn base_inode(fixture: &Fixture, disk: &str) -> u64 {
    path_of(&fixture.volumes(disk)[0]).metadata().expect("the base").ino()
}

#[test]
fn snapshots_are_deleted_on_a_lun_that_has_no_room_for_a_second_base() {
    let Some(fixture) = Fixture::start() else { return };
    let lun = Kind::Block.make_domain(&fixture.cluster, "san", 60);
    fixture.cluster.await_reach("san", &["host-1"]);
    for disk in ["raw", "qcow2"] {
        create_large(&fixture, disk, disk);
        let two = fixture.done(&format!("snapshot create {disk} two"))["snapshot"]["id"].clone();
        fixture.guest(disk, &["write -z 3M 1M", "write -P 3 35M 2M", "write -P 0 37M 1M"]);
        fixture.done(&format!("disk move {disk} --to san"));
        collect_and_check(&fixture.sdm, "san", &lun).fill_free_extents();
        fixture.done(&format!("snapshot delete {disk} one"));
        assert_eq!(fixture.done(&format!("snapshot show {disk} two"))["id"], two);
        fixture.done(&format!("snapshot delete {disk} two"));
        collect_and_check(&fixture.sdm, "san", &lun);
        fixture.done(&format!("disk move {disk} --to fast"));
        fixture.done("gc run");
        for pattern in ["1 0 1M", "2 1M 1M", "1 2M 1M", "0 3M 1M", "1 4M 30M", "0 34M 1M", "3 35M 2M", "0 37M 3M"] {
            fixture.assert_holds(disk, pattern);
        }
        // The qcow2 volume has grown by clusters that the written zeros did not need.
        let bytes = std::fs::read(fixture.leaf(disk)).expect("the volume");
        assert!(bytes.ends_with(&vec![0; 1 << 20]), "{disk} has bytes of an earlier owner");
    }
    run("qemu-img", &["check", "-q", text(&fixture.leaf("qcow2"))]);
}

#[test]
fn an_aborted_commit_keeps_the_content_and_names_the_command_that_finishes_it() {
    let Some(fixture) = Fixture::start() else { return };
    create_large(&fixture, "web", "qcow2");
    fixture.guest("web", &["write -P 3 31M 6M"]);
    let begun = fixture.done("snapshot delete web one --limit 1MiB/s --no-wait");
    let id = text_of(&begun["transaction"], "id");
    until("the writing has started", || {
        let snapshots = items(&fixture.done("snapshot list web"));
        if snapshots.is_empty() { Ok(()) } else { Err(format!("{snapshots:?}")) }
    });
    let stopped = Stopped::new(vec![fixture.cluster.pid("host-1")]);
    let refused = fixture.refused(&format!("txn abort {id} --reason test"));
    stopped.resume();
    refused.says(5, "ABORT_RECORDED", &["the snapshot no longer exists"]);
    fixture.refused(&format!("txn watch {id}"));
    fixture.assert_holds("web", "3 31M 6M");
    let command = refused.hint().split("; sdm ").find(|part| part.starts_with("snapshot delete")).expect("a command");
    fixture.done(command);
    assert_eq!(fixture.volumes("web").len(), 1);
    for pattern in ["2 1M 1M", "1 2M 29M", "3 31M 6M"] {
        fixture.assert_holds("web", pattern);
    }
}

#[test]
fn a_hard_link_that_another_program_made_keeps_the_snapshots_data() {
    let Some(fixture) = Fixture::start() else { return };
    create_large(&fixture, "web", "raw");
    let link = fixture.cluster.path("link");
    std::fs::hard_link(path_of(&fixture.volumes("web")[0]), &link).expect("a link");
    fixture.done("snapshot delete web one");
    fixture.assert_holds("web", "2 1M 1M");
    run("qemu-io", &["-r", "-f", "raw", "-c", "read -P 1 0 34M", text(&link)]);
}

#[test]
fn a_replicas_first_anchor_goes_without_a_copy_of_the_disk() {
    let Some(fixture) = Fixture::start() else { return };
    create_large(&fixture, "web", "raw");
    let inode = base_inode(&fixture, "web");
    fixture.done("snapshot delete web one");
    fixture.done("replica create r --disks web --to bulk");
    for pattern in ["3 3M 1M", "4 4M 1M", "5 38M 1M"] {
        fixture.guest("web", &[&format!("write -P {pattern}")]);
        fixture.done("replica sync r");
        assert_eq!(fixture.volumes("web").len(), 2);
        assert_eq!(base_inode(&fixture, "web"), inode);
        fixture.assert_holds("web", pattern);
        run("qemu-img", &["compare", text(&fixture.leaf("web")), text(&fixture.leaf("r.web"))]);
    }
    fixture.done("domain check fast --hash");
}

#[test]
fn a_restored_cluster_does_not_choose_the_chain_from_before_a_commit() {
    let Some(mut fixture) = Fixture::start() else { return };
    create_large(&fixture, "web", "raw");
    back_up(&fixture);
    // The cluster is lost before it has collected the old placement.
    let old = fixture.leaf("web").parent().expect("a directory").to_owned();
    let saved = fixture.cluster.path("saved");
    run("cp", &["-a", text(&old), text(&saved)]);
    fixture.done("snapshot delete web one");
    fixture.guest("web", &["write -P 3 0 2M"]);
    fixture.done("gc run");
    std::fs::rename(saved, old).expect("put back");
    lose_and_restore(&mut fixture);
    assert_eq!(states(&fixture.done("backup reconcile")), ["web adopted"]);
    release(&fixture);
    fixture.assert_holds("web", "3 0 2M");
}

#[test]
fn a_restored_cluster_renames_a_snapshot_that_was_overwritten_without_growing() {
    let Some(mut fixture) = Fixture::start() else { return };
    create_large(&fixture, "web", "raw");
    fixture.done("snapshot create web two");
    let old_id = fixture.done("snapshot show web one")["id"].clone();
    // The backup still has a second user of the volume.
    fixture.done("disk clone web clone --snapshot one");
    back_up(&fixture);
    fixture.done("disk delete clone");
    fixture.done("gc run");
    fixture.done("snapshot delete web one");
    fixture.done("gc run");
    lose_and_restore(&mut fixture);
    fixture.done("backup reconcile");
    let snapshots = items(&fixture.done("snapshot list web"));
    assert!(snapshots.len() == 1 && text_of(&snapshots[0], "name").starts_with("recovered-"), "{snapshots:?}");
    assert_ne!(snapshots[0]["id"], old_id);
    fixture.assert_holds("web", "2 1M 1M");
}

#[test]
fn a_restored_cluster_drops_a_snapshot_whose_commit_never_finished() {
    let Some(mut fixture) = Fixture::start() else { return };
    create_large(&fixture, "web", "raw");
    fixture.guest("web", &["write -P 3 8M 6M"]);
    let metadata = path_of(&fixture.volumes("web")[0]).with_extension("meta");
    back_up(&fixture);
    fixture.done("snapshot delete web one --limit 1MiB/s --no-wait");
    until("the commit is recorded", || {
        let text = std::fs::read_to_string(&metadata).unwrap_or_default();
        if text.contains("SDM_COMMIT") { Ok(()) } else { Err(text) }
    });
    lose_and_restore(&mut fixture);
    assert_eq!(states(&fixture.done("backup reconcile")), ["web adopted"]);
    assert!(states(&fixture.done("backup reconcile")).is_empty());
    assert!(items(&fixture.done("snapshot list web")).is_empty());
    fixture.assert_holds("web", "3 8M 6M");
}
