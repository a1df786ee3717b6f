//! LUNs that swap or change their paths are found by their WWIDs.

use super::Fixture;
use super::removal::with_two_luns;
use sdm_test_cluster::text_of;
use sdm_test_processes::text;
use sdm_test_processes::until;
use serde_json::json;
use std::fs::rename;

#[track_caller]
pub(super) fn await_other_path(fixture: &Fixture, position: usize, worker: &str) {
    until("a probe has found the LUN", || match fixture.done("domain show san")["block"]["luns"][position].clone() {
        lun if lun["other_path_workers"].as_array().is_some_and(|workers| workers.contains(&json!(worker))) => Ok(()),
        lun => Err(lun.to_string()),
    });
}

#[test]
fn swapped_luns_keep_working_and_are_removed_only_by_wwid() {
    let (fixture, second) = with_two_luns();
    let between = fixture.cluster.path("between");
    for (from, to) in [(&fixture.lun, &between), (&second, &fixture.lun), (&between, &second)] {
        rename(from, to).unwrap();
    }
    // No probe need have seen the swap yet.
    for command in ["reduce --lost", "drain"] {
        fixture.refused(&format!("domain {command} san --device {}", text(&second))).says(
            2,
            "LUN_UNSUITABLE",
            &["WWID"],
        );
    }
    fixture.done("snapshot create first after");
    for disk in ["first", "second"] {
        fixture.assert_holds(disk, disk);
    }
    await_other_path(&fixture, 1, "host-1");
    assert_eq!(fixture.done("domain show san")["block"]["warnings"], json!([]));
    let wwid = text_of(&fixture.done("domain show san")["block"]["luns"][1], "wwid").to_owned();
    fixture.done("disk delete first");
    fixture.done("gc run");
    let drain = format!("domain drain san --device {wwid}");
    // The first LUN is in the directory of the second one.
    fixture.refused(&drain).says(2, "LUN_UNSUITABLE", &["no worker would find"]);
    rename(&second, fixture.lun.with_file_name("beside")).unwrap();
    fixture.done(&drain);
    fixture.assert_holds("second", "second");
    fixture.done("domain check san --hash");
}

#[test]
fn renamed_first_lun_needs_no_acceptance() {
    let fixture = Fixture::start(8);
    fixture.import("web", 2);
    let recorded = &fixture.lun;
    rename(recorded, recorded.with_file_name("renamed")).unwrap();
    fixture.import("new", 2);
    fixture.assert_holds("web", "web");
    await_other_path(&fixture, 0, "host-1");

    crate::luns::append(recorded, 8);
    fixture.refused(&format!("domain extend san --device {}", text(recorded))).says(2, "LUN_UNSUITABLE", &["renamed"]);
    fixture.done("domain check san --hash");
    fixture.done("domain maintenance san");
    fixture.refused("domain delete san --yes").says(5, "LUN_UNSUITABLE", &["no longer at"]);
}
