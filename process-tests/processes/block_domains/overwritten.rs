//! Another program overwrites records on a LUN. sdm says what it knows, and a repair says what it has achieved.

use super::Fixture;
use super::acceptance::states;
use super::damage::await_warning;
use crate::commands::hints::follow;
use crate::luns::FoundDomain;
use sdm_test_cluster::split_arguments;
use sdm_test_cluster::text_of;
use sdm_test_processes::until;
use std::fs::File;
use std::os::unix::fs::FileExt;

const DISKS: [&str; 2] = ["db", "web"];

/// Zeroes the blocks that have records of these kinds, which begin a sector.
fn erase(fixture: &Fixture, kinds: &[&str]) {
    let lun = File::options().write(true).open(&fixture.lun).unwrap();
    for (block, offset) in std::fs::read(&fixture.lun).unwrap().chunks(4096).zip((0..).step_by(4096)) {
        if block.chunks(512).any(|sector| kinds.iter().any(|kind| sector.starts_with(kind.as_bytes()))) {
            lun.write_all_at(&[0; 4096], offset).unwrap();
        }
    }
}

fn without_records() -> Fixture {
    let fixture = Fixture::start(12);
    fixture.done("settings set lun_check_interval 0s");
    for disk in DISKS {
        fixture.import(disk, 2);
    }
    fixture.done("snapshot create db s");
    fixture.check();
    erase(&fixture, &["SDM_VOLM", "SDM_EXTN", "SDM_MARK"]);
    assert!(FoundDomain::read(&fixture.lun).volumes.is_empty());
    fixture
}

fn await_suspicion(fixture: &Fixture, words: &str) {
    until(&format!("the warning says {words:?}"), || {
        let warning = await_warning(fixture, "LUN_RESTORED");
        if text_of(&warning, "message").contains(words) { Ok(()) } else { Err(warning.to_string()) }
    });
}

#[track_caller]
fn assert_repaired(fixture: &Fixture) {
    fixture.done("domain check san --hash");
    for disk in DISKS {
        fixture.assert_holds(disk, disk);
    }
    assert_eq!(fixture.check().free.len(), 7);
    fixture.import("new", 2);
}

#[test]
fn operator_decides_that_luns_without_records_were_overwritten() {
    let fixture = without_records();
    fixture.done("settings set lun_check_interval 1s");
    let warning = await_warning(&fixture, "LUN_RESTORED");
    assert!(text_of(&warning, "message").contains("cannot tell"), "{warning}");
    for repair in ["domain repair san", "volume repair db"] {
        assert_eq!(fixture.refused(repair).reason(), "LUN_RESTORED");
    }
    follow(&fixture.sdm, text_of(&warning, "hint"), "sdm domain repair");
    assert_repaired(&fixture);
}

#[test]
fn lost_label_shows_that_the_records_were_overwritten() {
    let fixture = without_records();
    erase(&fixture, &["SDM_LUN"]);
    fixture.done("settings set lun_check_interval 1s");
    // No worker's probe may have reported the label yet.
    await_warning(&fixture, "LUN_RESTORED");
    fixture.done("domain repair san");
    assert_repaired(&fixture);
}

#[test]
fn label_that_has_returned_no_longer_shows_that_the_catalog_is_right() {
    let fixture = without_records();
    let earlier = std::fs::read(&fixture.lun).unwrap();
    erase(&fixture, &["SDM_LUN"]);
    fixture.done("settings set lun_check_interval 1s");
    await_suspicion(&fixture, "have lost a label");

    // The array restores the LUN.
    File::options().write(true).open(&fixture.lun).unwrap().write_all_at(&earlier, 0).unwrap();
    await_suspicion(&fixture, "cannot tell");
    assert_eq!(fixture.refused("domain repair san").reason(), "LUN_RESTORED");
}

#[test]
fn wrong_acceptance_frees_nothing_and_is_taken_back() {
    let fixture = without_records();
    let accepted = fixture.accept();
    assert_eq!(states(&accepted), ["db missing", "web missing"]);
    assert!(accepted["disks"].as_array().unwrap().iter().all(|disk| disk["illegal"] == true), "{accepted}");
    assert_eq!(fixture.free_extents(), 7);
    fixture.done("gc run");
    fixture.done("domain discard san");
    fixture.done("domain repair san --trust-catalog");
    assert_repaired(&fixture);
}

#[test]
fn failed_repair_says_so_and_hides_no_finding() {
    let fixture = without_records();
    let refused = fixture.refused("volume repair db");
    refused.says(5, "REPAIR_FAILED", &["db"]);
    let check = fixture.sdm.run(&split_arguments("domain check san"));
    let report: serde_json::Value = serde_json::from_str(&check.stdout).unwrap();
    assert!(report["findings"].as_array().unwrap().iter().any(|found| found["disk"] == "db"), "{check:?}");
    follow(&fixture.sdm, refused.hint(), "sdm domain repair");
    assert_repaired(&fixture);
}

#[test]
fn check_reports_what_a_pending_repair_has_not_fixed() {
    let fixture = Fixture::start(4);
    fixture.done("settings set lun_check_interval 0s");
    fixture.import("db", 2);
    fixture.check().volumes.values().for_each(|volume| volume.extents[&1].record.fill(0));
    erase(&fixture, &["SDM_VOLM"]);
    assert_eq!(fixture.refused("volume repair db").reason(), "REPAIR_FAILED");
    let check = fixture.sdm.run(&split_arguments("domain check san"));
    assert!(check.code == 8 && check.stdout.contains("the pending rewrite has failed"), "{check:?}");
}

#[test]
fn disk_without_its_slot_is_illegal_as_predicted_until_the_catalog_is_trusted() {
    let fixture = Fixture::start(4);
    fixture.done("settings set lun_check_interval 0s");
    fixture.import("db", 2);
    erase(&fixture, &["SDM_VOLM", "CAP="]);
    fixture.done("domain maintenance san");
    assert_eq!(fixture.done("domain accept san --dry-run")["disks"][0]["illegal"], true);
    let accepted = fixture.sdm.run(&split_arguments("domain accept san"));
    assert!(accepted.stderr.contains("--trust-catalog") && !accepted.stdout.contains("--discard"), "{accepted:?}");
    assert_eq!(fixture.done("disk show db")["volumes"][0]["legal"], false);
    fixture.done("domain activate san");
    fixture.done("domain repair san --trust-catalog");
    fixture.assert_holds("db", "db");
}
