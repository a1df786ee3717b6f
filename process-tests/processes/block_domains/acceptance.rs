//! Accepts LUNs that have changed outside sdm. A file's WWID is its inode, so a copy has a new one.

use super::Fixture;
use super::damage::await_warning;
use crate::commands::hints::follow;
use crate::luns;
use sdm_test_cluster::Cluster;
use sdm_test_cluster::Topology;
use sdm_test_cluster::items;
use sdm_test_cluster::list;
use sdm_test_cluster::split_arguments;
use sdm_test_cluster::text_of;
use sdm_test_processes::run;
use sdm_test_processes::text;
use sdm_test_processes::until;
use serde_json::Value;
use std::fs::rename;
use std::path::Path;
use std::path::PathBuf;

pub(super) fn copy_of(lun: &Path) -> PathBuf {
    let copy = lun.with_extension("copy");
    run("cp", &[text(lun), text(&copy)]);
    copy
}

pub(super) fn restore(lun: &Path) {
    let copy = lun.with_extension("copy");
    run("dd", &[&format!("if={}", text(&copy)), &format!("of={}", text(lun)), "bs=1M", "conv=notrunc"]);
}

pub(super) fn states(accepted: &Value) -> Vec<String> {
    let disks = accepted["disks"].as_array().expect("disks");
    disks.iter().map(|disk| format!("{} {}", text_of(disk, "name"), text_of(disk, "state"))).collect()
}

fn snapshots(fixture: &Fixture, disk: &str) -> Vec<String> {
    items(&fixture.done(&format!("snapshot list {disk}"))).iter().map(|row| text_of(row, "name").to_owned()).collect()
}

/// The disk `web` has the snapshots `one` and `two`, and the linked clone `a-clone`, whose placement is the older one.
fn with_clone() -> Fixture {
    let fixture = Fixture::start(16);
    fixture.import("web", 2);
    fixture.done("snapshot create web one");
    fixture.done("disk clone web a-clone --snapshot one");
    fixture.done("snapshot create web two");
    fixture.check();
    fixture
}

#[track_caller]
fn await_unreachable(fixture: &Fixture) {
    until("the domain is unreachable", || match fixture.done("domain show san") {
        shown if shown["state"] == "unreachable" => Ok(()),
        shown => Err(shown.to_string()),
    });
}

#[test]
fn copies_replace_the_originals_and_those_are_never_written_again() {
    let mut fixture = with_clone();
    let second = fixture.add_lun(8);
    fixture.import("large", 14);
    let original = fixture.lun.clone();
    fixture.lun = copy_of(&original);
    let first_only = format!("domain accept san --device {}", text(&fixture.lun));
    let accept = format!("{first_only} --device {}", text(&copy_of(&second)));
    fixture.refused(&accept).says(5, "DOMAIN_ACTIVE", &["san"]);
    fixture.done("domain maintenance san");
    assert_eq!(fixture.refused(&first_only).reason(), "LUN_MISSING");
    let before = fixture.lun.metadata().unwrap().modified().unwrap();
    let surveyed = fixture.done(&format!("{accept} --dry-run"));
    assert_eq!(states(&surveyed), ["a-clone same", "large same", "web same"]);
    assert_eq!([&surveyed["disks"][1]["spans_luns"], &surveyed["disks"][2]["spans_luns"]], [true, false]);
    assert_eq!(fixture.lun.metadata().unwrap().modified().unwrap(), before);

    fixture.done(&accept);
    fixture.done("domain activate san");
    fixture.done("snapshot create large later");
    fixture.assert_holds("large", "large");
    fixture.assert_holds("a-clone", "web");
    fixture.check();
    fixture.done("domain check san --hash");

    // The original has a valid label and header, and this cluster as its owner.
    rename(&original, &fixture.lun).unwrap();
    await_unreachable(&fixture);
}

#[test]
fn a_lun_gets_a_path_in_another_directory() {
    let mut fixture = with_clone();
    let renamed = fixture.hidden_path("renamed");
    rename(&fixture.lun, &renamed).unwrap();
    fixture.lun = renamed;
    await_unreachable(&fixture);
    fixture.done(&format!("domain accept san --device {}", text(&fixture.lun)));
    fixture.done("snapshot delete web two");
    fixture.assert_holds("web", "web");
    fixture.check();
}

#[test]
fn restored_lun_is_noticed_and_its_older_disks_come_back() {
    let fixture = Fixture::start(24);
    // An array restores a LUN at once, but `restore` does not, so no check may run during it.
    fixture.done("settings set lun_check_interval 0s");
    fixture.cluster.make_domain("other");
    for disk in ["deleted", "grown", "merged", "moved", "snapshotted"] {
        fixture.import(disk, 1);
    }
    fixture.done("snapshot create merged old");
    fixture.done("snapshot create deleted kept");
    fixture.check();
    copy_of(&fixture.lun);
    fixture.done("disk delete deleted");
    fixture.done("disk resize grown 3MiB");
    fixture.done("snapshot delete merged old");
    fixture.done("disk move moved --to other");
    fixture.done("snapshot create snapshotted new");
    fixture.check();
    fixture.import("created", 2);
    restore(&fixture.lun);
    fixture.done("settings set lun_check_interval 1s");
    let warning = await_warning(&fixture, "LUN_RESTORED");
    fixture.refused("disk create new --domain san --size 1MiB").says(5, "LUN_RESTORED", &["older"]);
    follow(&fixture.sdm, text_of(&warning, "hint"), "sdm domain accept");

    let expected =
        ["created missing", "deleted new", "grown changed", "merged changed", "moved moved", "snapshotted changed"];
    assert_eq!(states(&fixture.done("domain accept san")), expected);
    for disk in ["deleted", "grown", "merged", "moved", "snapshotted"] {
        fixture.assert_holds(disk, disk);
    }
    assert_eq!(
        ["deleted", "merged", "snapshotted"].map(|disk| snapshots(&fixture, disk).concat()),
        ["kept", "old", ""]
    );
    assert_eq!(fixture.done("disk show moved")["domain"], "other");
    assert_eq!(fixture.done("disk show created")["volumes"][0]["legal"], false);
    fixture.done("domain repair san --trust-catalog");
    assert_eq!(fixture.done("disk show created")["volumes"][0]["legal"], false);
    fixture.release_garbage();
    fixture.done("disk delete created");
    fixture.import("new", 4);
    fixture.check();
    fixture.done("domain check san --hash");
}

#[test]
fn luns_from_different_instants_make_the_disks_on_both_illegal() {
    let fixture = Fixture::start(4);
    fixture.done("settings set lun_check_interval 0s");
    fixture.import("whole", 2);
    let second = fixture.add_lun(8);
    copy_of(&second);
    fixture.import("split", 6);
    let consistent = [&fixture.lun, &second].map(|lun| {
        let copy = lun.with_extension("consistent");
        run("cp", &[text(lun), text(&copy)]);
        format!("--device {}", text(&copy))
    });
    restore(&second);
    fixture.done("settings set lun_check_interval 1s");
    await_warning(&fixture, "LUN_RESTORED");
    assert_eq!(states(&fixture.done("domain accept san")), ["split damaged", "whole same"]);
    assert_eq!(fixture.done("disk show split")["volumes"][0]["legal"], false);
    fixture.assert_holds("whole", "whole");
    fixture.done("domain maintenance san");
    fixture.done(&format!("domain accept san {}", consistent.join(" ")));
    fixture.done("domain activate san");
    fixture.assert_holds("split", "split");
}

#[test]
fn clone_beside_its_original_shares_no_id_with_it() {
    let fixture = with_clone();
    let copy = copy_of(&fixture.lun);
    let accept = format!("domain accept test --device {}", text(&copy));
    assert!(fixture.refused(&accept).hint().contains("--clone"));
    let original = format!("domain accept test --clone --device {}", text(&fixture.lun));
    assert_eq!(fixture.refused(&original).reason(), "DOMAIN_PATH_TAKEN");
    let accepted = fixture.done(&format!("{accept} --clone"));
    let [clone, web] = [0, 1].map(|index| text_of(&accepted["recovered"][index], "name"));
    assert_eq!(snapshots(&fixture, web), ["one", "two"]);
    assert!(snapshots(&fixture, clone).is_empty());
    fixture.done("domain check test --hash");
    fixture.done(&format!("snapshot delete {web} two"));
    fixture.done("disk delete a-clone");
    let found = luns::collect_and_check(&fixture.sdm, "test", &copy);
    let originals = fixture.check();
    assert!(found.volumes.values().all(|volume| originals.volumes.values().all(|other| other.id != volume.id)));
    for disk in [web, clone, "web"] {
        fixture.assert_holds(disk, "web");
    }
    assert_eq!(fixture.done("gc audit test --grace 200ms")["findings"], serde_json::json!([]));
}

#[test]
fn new_cluster_takes_a_domain_over_and_the_old_one_stops_writing() {
    let old = with_clone();
    let cluster = Cluster::start(&Topology::standard());
    let fixture = Fixture { sdm: cluster.sdm(), lun: cluster.path("lun"), cluster };
    // Its own block domain has the same tokens as that of the old cluster.
    luns::Kind::Block.make_domain(&fixture.cluster, "own", 4);
    for disk in ["a", "b", "c"] {
        fixture.done(&format!("disk create {disk} --domain own --size 1MiB"));
    }
    std::fs::hard_link(&old.lun, &fixture.lun).unwrap();
    std::fs::hard_link(old.cluster.path("web"), fixture.cluster.path("web")).unwrap();
    let accept = format!("domain accept san --device {}", text(&fixture.lun));
    assert_eq!(fixture.refused(&format!("{accept} --clone")).reason(), "OTHER_CLUSTERS_DOMAIN");
    let refused = fixture.refused(&accept);
    assert!(refused.blockers().concat().contains("web"), "{refused:?}");
    let (_, option) = refused.hint().split_once("add: ").expect("the option");
    assert_eq!(states(&fixture.done(&format!("{accept} {option}"))), ["a-clone new", "web new"]);
    await_unreachable(&old);
    assert_ne!(old.sdm.run(&split_arguments("disk create late --domain san --size 1MiB")).code, 0);

    assert_eq!(fixture.done("disk show web")["id"], old.done("disk show web")["id"]);
    assert_eq!(snapshots(&fixture, "web"), ["one", "two"]);
    fixture.done("snapshot create web three");
    fixture.assert_holds("a-clone", "web");
    fixture.check();
    fixture.done("domain check san --hash");

    // The domain returns with what the other cluster has done.
    fixture.done("domain maintenance san");
    let refused = old.refused("domain accept san");
    let (_, option) = refused.hint().split_once("add: ").expect("the option");
    old.done(&format!("domain accept san {option}"));
    assert_eq!(snapshots(&old, "web"), ["one", "two", "three"]);
    old.assert_holds("web", "web");
    old.check();
}

#[test]
fn collector_keeps_the_only_placement_of_a_restored_disk() {
    let fixture = Fixture::start(8);
    fixture.done("settings set lun_check_interval 0s");
    fixture.import("web", 2);
    // The hold keeps the garbage until the restore, unless the collector was quicker.
    let garbage = until("the old placement is held", || {
        fixture.check();
        copy_of(&fixture.lun);
        fixture.done(&format!("snapshot create web s{}", snapshots(&fixture, "web").len()));
        let id = text_of(list(&fixture.sdm, "gc").first().ok_or("it is collected")?, "id").to_owned();
        let held = fixture.sdm.run(&["gc", "hold", &id, "--reason", "test"]);
        if held.code == 0 { Ok(id) } else { Err(held.stderr) }
    });
    restore(&fixture.lun);
    fixture.done(&format!("gc unhold {garbage} --yes"));
    let _collection = fixture.sdm.start(&["gc", "run"]);
    until("the deletion is refused", || {
        let shown = fixture.done("gc list").to_string();
        if shown.contains("the LUNs lack placement") { Ok(()) } else { Err(shown) }
    });
    fixture.done("domain maintenance san");
    fixture.done("domain accept san");
    fixture.done("domain activate san");
    fixture.assert_holds("web", "web");
}

#[test]
fn copy_of_the_first_lun_is_accepted_without_the_other_original_but_not_with_it() {
    let mut fixture = Fixture::start(4);
    fixture.import("whole", 2);
    fixture.import("trashed", 1);
    let second = fixture.add_lun(8);
    fixture.import("split", 6);
    let copy = copy_of(&fixture.lun);
    fixture.done("domain set san --retention 1d");
    fixture.done("snapshot create trashed later");
    fixture.done("disk delete trashed");
    std::fs::remove_file(&fixture.lun).unwrap();
    fixture.lun = copy;
    await_unreachable(&fixture);
    let accept = format!("domain accept san --device {}", text(&fixture.lun));
    assert_eq!(fixture.refused(&format!("{accept} --device {}", text(&second))).reason(), "LUN_CLONED");
    assert!(fixture.refused(&accept).hint().ends_with("--lost"));
    assert_eq!(states(&fixture.done(&format!("{accept} --lost"))), ["split damaged", "trashed new", "whole same"]);
    for disk in ["whole", "trashed"] {
        fixture.assert_holds(disk, disk);
    }
    fixture.done("domain set san --retention 0");
    fixture.done("disk delete split");
    fixture.release_garbage();
    fixture.check();
    fixture.done("domain check san --hash");
}

#[test]
fn disk_with_two_placements_is_reported_until_it_is_decided() {
    let fixture = Fixture::start(16);
    fixture.import("web", 1);
    let mut formats = ["qcow2", "raw"].into_iter().cycle();
    let copy = until("a copy has both placements", || {
        fixture.done(&format!("disk convert web --format {}", formats.next().expect("a format")));
        let copy = copy_of(&fixture.lun);
        let garbage = list(&fixture.sdm, "gc");
        if garbage.iter().any(|row| row["attempts"] == 0) { Ok(copy) } else { Err(format!("{garbage:?}")) }
    });
    assert_eq!(fixture.sdm.run(&["domain", "accept", "test", "--clone", "--device", text(&copy)]).code, 5);
    await_warning(&fixture, "NOT_RECONCILED");
    let candidates = fixture.done("backup reconcile --dry-run")["disks"][0]["candidates"].clone();
    let adopted = fixture.done(&format!("backup reconcile --adopt {}", text_of(&candidates[1], "placement_id")));
    fixture.assert_holds(text_of(&adopted["disks"][0], "name"), "web");
    assert!(!fixture.done("status").to_string().contains("NOT_RECONCILED"));
}

#[test]
fn empty_lun_that_another_cluster_has_taken_over_is_not_added() {
    let old = Fixture::start(4);
    let [first, second] = [&old.lun, &old.add_lun(4)].map(|lun| copy_of(lun));
    let cluster = Cluster::start(&Topology::standard());
    let new = Fixture { sdm: cluster.sdm(), lun: first.clone(), cluster };
    let accept = format!("domain accept san --device {} --device {}", text(&first), text(&second));
    let refused = new.refused(&accept);
    new.done(&format!("{accept} {}", refused.hint().split_once("add: ").expect("the option").1));
    old.refused(&format!("domain extend san --device {}", text(&second))).says(5, "LUN_NOT_EMPTY", &["another one"]);
    new.import("web", 8);
}

#[test]
fn placement_that_is_newer_than_the_catalogs_is_not_discarded() {
    let fixture = Fixture::start(16);
    fixture.done("settings set lun_check_interval 0s");
    fixture.import("web", 1);
    let later = fixture.lun.with_extension("later");
    let mut formats = ["qcow2", "raw"].into_iter().cycle();
    let newer = until("the later copy has both placements", || {
        fixture.check();
        copy_of(&fixture.lun);
        fixture.done(&format!("disk convert web --format {}", formats.next().expect("a format")));
        run("cp", &[text(&fixture.lun), text(&later)]);
        let garbage = list(&fixture.sdm, "gc");
        if !garbage.iter().any(|row| row["attempts"] == 0) {
            return Err(format!("{garbage:?}"));
        }
        Ok(text_of(&list(&fixture.sdm, "disk")[0], "placement_id").to_owned())
    });
    fixture.check();
    restore(&fixture.lun);
    fixture.accept();

    fixture.done("domain maintenance san");
    rename(&later, fixture.lun.with_extension("copy")).unwrap();
    restore(&fixture.lun);
    assert_eq!(states(&fixture.done("domain accept san --dry-run")), ["web changed"]);
    assert_eq!(fixture.sdm.run(&["domain", "accept", "san"]).code, 5);
    fixture.done("domain activate san");
    fixture.done(&format!("backup reconcile --adopt {newer}"));
    fixture.assert_holds("web", "web");
}

#[test]
fn lun_that_is_present_cannot_be_given_up() {
    let fixture = Fixture::start(4);
    let second = fixture.add_lun(8);
    fixture.import("split", 6);
    fixture.done("domain maintenance san");
    let refused = fixture.refused(&format!("domain accept san --lost --device {}", text(&fixture.lun)));
    let hint = refused.says(5, "LUN_MISSING", &[text(&second)]).hint().to_owned();
    let (_, options) = hint.split_once("storage: ").expect("the options");
    assert_eq!(states(&fixture.done(&format!("domain accept san {options}"))), ["split same"]);
}

#[test]
fn restore_to_before_an_extension_is_noticed() {
    let fixture = Fixture::start(4);
    fixture.done("settings set lun_check_interval 0s");
    copy_of(&fixture.lun);
    fixture.add_lun(8);
    restore(&fixture.lun);
    fixture.done("settings set lun_check_interval 1s");
    await_warning(&fixture, "LUN_RESTORED");
    fixture.accept();
    fixture.import("web", 2);
}

#[test]
fn disk_from_the_trash_gets_its_older_size_from_the_acceptance_that_the_check_names() {
    let fixture = Fixture::start(8);
    fixture.done("settings set lun_check_interval 0s");
    fixture.done("domain set san --retention 1d");
    fixture.import("web", 1);
    fixture.check();
    copy_of(&fixture.lun);
    fixture.done("disk resize web 3MiB");
    fixture.done("disk delete web");
    until("the deletion is written to the LUN", || {
        let found = fixture.done(&format!("offline disks --device {}", text(&fixture.lun)));
        if found["items"][0]["illegal"] == true { Ok(()) } else { Err(found.to_string()) }
    });
    restore(&fixture.lun);
    fixture.accept();
    fixture.done("gc trash restore web");
    let check = fixture.sdm.run(&split_arguments("domain check san"));
    assert!(check.stdout.contains("while the disk was in the trash: sdm domain accept san"), "{check:?}");
    fixture.accept();
    assert_eq!(fixture.done("disk show web")["virtual_size"], 1 << 20);
}
