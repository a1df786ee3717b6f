//! A missing LUN stops only its own disks, and an empty or lost one leaves its domain.

use super::Fixture;
use super::damage::await_warning;
use crate::commands::hints::follow;
use crate::luns;
use sdm_test_cluster::text_of;
use sdm_test_processes::text;
use sdm_test_processes::until;
use std::fs::rename;
use std::path::PathBuf;

/// The disk `first` is on the first LUN, which has 4 free extents, and the disk `second` is on the second one.
pub(super) fn with_two_luns() -> (Fixture, PathBuf) {
    let fixture = Fixture::start(6);
    fixture.import("first", 2);
    fixture.import("filler", 4);
    let second = fixture.add_lun(4);
    fixture.import("second", 3);
    fixture.done("disk delete filler");
    fixture.check();
    (fixture, second)
}

#[test]
fn missing_lun_stops_only_its_disks_until_it_returns() {
    let (fixture, second) = with_two_luns();
    let away = fixture.hidden_path("away");
    rename(&second, &away).unwrap();
    let warning = await_warning(&fixture, "LUN_MISSING");
    assert!(text_of(&warning, "message").contains(text(&second)), "{warning}");
    assert_eq!(fixture.done("domain show san")["block"]["luns"][1]["disks"][0], "second");
    assert_eq!(fixture.free_extents(), 4);
    fixture.assert_holds("first", "first");
    fixture.done("snapshot create first meanwhile");
    fixture.import("new", 3);
    fixture.refused(&fixture.export_line("second")).says(5, "LUN_MISSING", &["second"]);

    rename(&away, &second).unwrap();
    until("the LUN is back", || if fixture.free_extents() == 1 { Ok(()) } else { Err(String::new()) });
    fixture.assert_holds("second", "second");
    fixture.check();
}

#[test]
fn lost_lun_is_removed_and_its_disks_can_be_deleted() {
    let (fixture, second) = with_two_luns();
    let reduce = format!("domain reduce san --device {}", text(&second));
    fixture.refused(&format!("{reduce} --lost")).says(5, "DOMAIN_IN_USE", &["in use"]);
    std::fs::remove_file(&second).unwrap();
    let refused = fixture.refused(&reduce);
    assert!(refused.blockers().concat().contains("second"), "{refused:?}");
    follow(&fixture.sdm, refused.hint(), "sdm domain reduce");
    assert_eq!(fixture.done("disk show second")["volumes"][0]["legal"], false);
    fixture.done("disk delete second");
    assert_eq!(fixture.check().free.len(), 4);
    fixture.done("domain check san --hash");
}

#[test]
fn later_luns_keep_their_data_when_one_is_removed_and_added_again() {
    let (fixture, second) = with_two_luns();
    let third = fixture.cluster.path("third-lun");
    luns::append(&third, 9);
    fixture.import("rest", 5);
    fixture.done(&format!("domain extend san --device {}", text(&third)));
    fixture.import("third", 5);
    fixture.done("disk delete second");
    fixture.done("disk delete rest");
    fixture.check();
    let refused = fixture.refused(&format!("domain reduce san --device {}", text(&fixture.lun)));
    assert!(refused.hint().contains("--to"), "{refused:?}");
    fixture.done(&format!("domain reduce san --device {}", text(&second)));
    assert_eq!(fixture.check().free.len(), 5);
    fixture.done(&format!("domain extend san --device {}", text(&second)));
    fixture.import("new", 9);
    fixture.done("domain check san --hash");
    let devices = [&second, &third, &fixture.lun].map(|lun| format!("--device {}", text(lun))).join(" ");
    assert_eq!(fixture.done(&format!("offline disks {devices}"))["items"].as_array().map(Vec::len), Some(3));
    for disk in ["first", "third", "new"] {
        fixture.assert_holds(disk, disk);
        fixture.done(&format!("disk delete {disk}"));
    }
    fixture.delete_domain();
}

#[test]
fn snapshot_beneath_a_lost_leaf_outlasts_an_acceptance_and_is_reverted_to() {
    let (fixture, second) = with_two_luns();
    // The leaf gets the shortest free run, which is on the second LUN.
    fixture.done("snapshot create first intact");
    std::fs::remove_file(&second).unwrap();
    let reduced = fixture.done(&format!("domain reduce san --device {} --lost", text(&second)));
    assert!(
        text_of(&reduced["transaction"], "summary").contains("give up the disks that have data on it (2)"),
        "{reduced}"
    );
    for step in ["maintenance", "accept", "activate"] {
        fixture.done(&format!("domain {step} san"));
    }
    fixture.done("snapshot revert first intact");
    fixture.assert_holds("first", "first");
}

#[test]
fn lost_lun_that_returns_is_not_taken_with_its_volumes() {
    let (fixture, second) = with_two_luns();
    let volume = text_of(&fixture.done("disk show second")["volumes"][0], "id").to_owned();
    let away = fixture.hidden_path("away");
    rename(&second, &away).unwrap();
    fixture.done(&format!("domain reduce san --device {} --lost", text(&second)));
    rename(&away, &second).unwrap();
    fixture.refused(&format!("domain extend san --device {}", text(&second))).says(5, "LUN_NOT_EMPTY", &[&volume]);
}
