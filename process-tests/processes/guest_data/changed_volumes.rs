//! A volume that was changed outside sdm no longer matches its hash until an operator accepts it.

use super::Fixture;
use crate::membership::scheduled_backups::await_check;
use sdm_test_cluster::text_of;
use sdm_test_cluster::txn_history;
use sdm_test_processes::run;
use sdm_test_processes::text;
use serde_json::Value;

fn overwrite(volume: &Value) {
    run("qemu-io", &["-f", "qcow2", "-c", "write -P 6 4k 4k", text_of(volume, "path")]);
}

fn accept(fixture: &Fixture, volume: &Value) -> Value {
    fixture.done(&format!("volume accept {} --reason on-purpose", text_of(volume, "id")))
}

#[test]
fn no_merge_or_conversion_replaces_a_mismatch_with_a_fresh_hash() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.import("vm", "compat=1.1");
    let recorded = fixture.volumes("vm").remove(0);
    overwrite(&recorded);
    let refuse = |lines: &[&str]| {
        for line in lines {
            let refused = fixture.refused(line);
            refused.says(5, "HASH_MISMATCH", &[text_of(&recorded, "id")]);
            assert!(refused.hint().contains("sdm volume accept"), "{line}: {refused:?}");
        }
    };
    refuse(&["disk convert vm --format raw", "disk copy vm other --format raw"]);
    fixture.done("snapshot create vm first");
    fixture.done("disk clone vm linked --snapshot first");
    fixture.done("gc run");
    refuse(&[
        "snapshot delete vm first",
        "snapshot delete vm first --in-place",
        "disk flatten linked",
        "disk copy vm other --collapse",
        "template make vm other",
        &format!("disk export vm {} --collapse", text(&fixture.cluster.path("exported"))),
    ]);
    let checked = fixture.sdm.run(&["domain", "check", "fast", "--hash"]);
    assert!(checked.stdout.contains(&format!("sdm volume accept {}", text_of(&recorded, "id"))), "{checked:?}");

    fixture.refused(&format!("volume accept {}", text_of(&recorded, "id"))).says(2, "REASON_MISSING", &[]);
    let accepted = accept(&fixture, &recorded);
    let (txn, history) = txn_history(&fixture.sdm, text_of(&accepted["transaction"], "id"));
    let hashes = [text_of(&recorded, "digest").to_owned(), text_of(&fixture.volumes("vm")[0], "digest").to_owned()];
    assert!(history.iter().any(|line| hashes.iter().all(|hash| line.contains(hash))), "{history:?}");
    assert_eq!((text_of(&txn, "kind"), text_of(&txn, "reason")), ("volume-accept", "on-purpose"));
    fixture.done("domain check fast --hash");
    fixture.done("snapshot delete vm first");
    fixture.assert_holds("vm", "6 4k 4k");
}

#[test]
fn a_merge_in_place_verifies_the_volume_that_it_writes() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.import("vm", "compat=1.1");
    fixture.done("snapshot create vm first");
    fixture.done("disk move vm --to bulk");
    let leaf = fixture.volumes("vm").remove(1);
    overwrite(&leaf);
    for _ in 0..2 {
        fixture.refused("snapshot delete vm first --in-place").says(5, "HASH_MISMATCH", &[text_of(&leaf, "id")]);
    }
    accept(&fixture, &leaf);
    fixture.done("snapshot delete vm first --in-place");
    fixture.assert_holds("vm", "6 4k 4k");
}

#[test]
fn a_disk_can_be_moved_after_its_hint_to_remove_a_bitmap_was_followed() {
    let Some(fixture) = Fixture::start() else { return };
    let file = fixture.cluster.path("image");
    run("qemu-img", &["create", "-q", "-f", "qcow2", text(&file), "64M"]);
    run("qemu-img", &["bitmap", "--add", text(&file), "backup-1"]);
    fixture.done(&format!("disk import {} --name vm --domain fast --format qcow2", text(&file)));
    // An export loses nothing, because the disk keeps its bitmap.
    fixture.done(&format!("disk export vm {} --collapse", text(&fixture.cluster.path("exported"))));

    let refused = fixture.refused("disk convert vm --format raw");
    let hint = refused.hint();
    assert!(hint.contains("qemu-img bitmap --remove") && hint.contains("sdm volume accept"), "{hint}");
    let base = fixture.volumes("vm").remove(0);
    run("qemu-img", &["bitmap", "--remove", text_of(&base, "path"), "backup-1"]);
    accept(&fixture, &base);
    fixture.done("disk move vm --to bulk");
    fixture.done("disk convert vm --format raw");
}

#[test]
fn an_accepted_leaf_may_have_grown_but_not_shrunk_or_broken() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.import("vm", "compat=1.1");
    let leaf = fixture.volumes("vm").remove(0);
    let (path, line) = (text_of(&leaf, "path"), format!("volume accept {} --reason why", text_of(&leaf, "id")));
    run("qemu-img", &["resize", "-q", "--shrink", path, "32M"]);
    fixture.refused(&line).says(5, "SIZE_MISMATCH", &["shrunk"]);
    run("qemu-img", &["resize", "-q", path, "128M"]);
    assert_eq!(fixture.done(&line)["disk"]["virtual_size"], 128 << 20);
    run("qemu-img", &["rebase", "-u", "-b", "elsewhere", "-F", "raw", path]);
    fixture.refused(&line).says(2, "QCOW2_BACKING_FILE", &["elsewhere"]);
}

#[test]
fn the_status_shows_a_loss_that_an_audit_has_found_and_an_audit_that_has_failed() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.import("web", "compat=1.1");
    let directory = fixture.leaf("web").parent().expect("a directory").to_owned();
    std::fs::rename(&directory, fixture.cluster.path("web.away")).expect("it is moved");
    fixture.done("gc audit fast --grace 1s");
    await_check(&fixture.sdm, "VOLUME_MISSING", true);
    std::fs::remove_dir(directory.parent().expect("the images")).expect("it is empty");
    fixture.done("settings set audit_interval 5s");
    await_check(&fixture.sdm, "AUDIT_FAILED", true);
}
