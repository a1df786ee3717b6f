//! Replaces and shrinks LUNs, and damages their records. Each gives a clear error, and no disk is lost.

use super::Fixture;
use crate::commands::hints::follow;
use crate::images::differing_bytes;
use crate::luns::MARKER;
use crate::luns::MIB;
use sdm_test_cluster::list;
use sdm_test_cluster::split_arguments;
use sdm_test_cluster::text_of;
use sdm_test_processes::run;
use sdm_test_processes::text;
use sdm_test_processes::until;
use serde_json::Value;
use std::fs::File;
use std::fs::rename;
use std::os::unix::fs::FileExt;

/// Waits until the domain is unreachable for a cause that has these words, and checks that work is refused with them.
#[track_caller]
fn await_unreachable(fixture: &Fixture, words: &[&str]) {
    let has_words = |cause: &str| words.iter().all(|word| cause.contains(word));
    until(&format!("the domain is unreachable: {words:?}"), || match fixture.done("domain show san") {
        shown if shown["state"] == "unreachable" && has_words(text_of(&shown, "state_reason")) => Ok(()),
        shown => Err(shown.to_string()),
    });
    let refused = fixture.refused("snapshot create web refused");
    assert!(has_words(&refused.says(5, "DOMAIN_UNREACHABLE", &["san"]).blockers().concat()), "{refused:?}");
}

#[track_caller]
fn assert_recovers(fixture: &Fixture) {
    fixture.cluster.await_reach("san", &["host-1"]);
    fixture.assert_holds("web", "web");
    fixture.done("snapshot create web later");
    fixture.check();
}

#[test]
fn cloned_lun_is_never_written() {
    let fixture = Fixture::start(8);
    fixture.import("web", 4);
    let [clone, original] = ["clone", "original"].map(|name| fixture.hidden_path(name));
    run("cp", &[text(&fixture.lun), text(&clone)]);
    let change_time = clone.metadata().unwrap().modified().unwrap();
    std::fs::hard_link(&fixture.lun, &original).unwrap();
    rename(&clone, &fixture.lun).unwrap();
    // This usually reaches the worker before its next probe, and then waits for the original.
    let early = fixture.sdm.start(&split_arguments("disk create early --domain san --size 1MiB"));
    await_unreachable(&fixture, &[text(&fixture.lun), "is a clone"]);
    assert_eq!(fixture.lun.metadata().unwrap().modified().unwrap(), change_time);
    rename(&original, &fixture.lun).unwrap();
    let early = early.finish();
    assert!(early.code == 0 || early.stderr.contains("is a clone"), "{early:?}");
    assert_recovers(&fixture);
}

#[test]
fn shrunken_lun_is_named_and_not_enlarged() {
    let fixture = Fixture::start(8);
    fixture.import("web", 6);
    let lun = File::options().read(true).write(true).open(&fixture.lun).unwrap();
    let (size, mut end) = (lun.metadata().unwrap().len() - 4 * MIB, vec![0; 4 << 20]);
    lun.read_exact_at(&mut end, size).unwrap();
    lun.set_len(size).unwrap();
    await_unreachable(&fixture, &[text(&fixture.lun), &format!("has only {size} bytes")]);
    assert_eq!(lun.metadata().unwrap().len(), size);
    lun.write_all_at(&end, size).unwrap();
    assert_recovers(&fixture);
}

/// The only finding of a check that fails.
#[track_caller]
fn finding_of_check(fixture: &Fixture) -> Value {
    let check = fixture.sdm.run(&split_arguments("domain check san"));
    let report: Value = serde_json::from_str(&check.stdout).unwrap_or_else(|_| panic!("{check:?}"));
    assert_eq!((check.code, report["findings"].as_array().map(Vec::len)), (8, Some(1)), "{check:?}");
    report["findings"][0].clone()
}

#[track_caller]
fn audit_findings(fixture: &Fixture) -> Vec<Value> {
    fixture.done("gc audit san --grace 200ms")["findings"].as_array().expect("a list").clone()
}

#[test]
fn damaged_owner_record_is_found_and_repaired() {
    let fixture = Fixture::start(8);
    fixture.import("web", 4);
    let found = fixture.check();
    fixture.done("domain check san --hash");
    assert_eq!(audit_findings(&fixture), Vec::<Value>::new());
    for volume in found.volumes.values() {
        volume.extents[&2].record.fill(MARKER);
    }

    let refused = fixture.refused(&fixture.export_line("web"));
    refused.says(5, "DOMAIN_CORRUPT", &["owner record", "damaged"]);
    assert!(refused.hint().contains("sdm volume repair"), "{refused:?}");
    let (checked, audited) = (finding_of_check(&fixture), audit_findings(&fixture));
    assert_eq!([&checked["disk"], &audited[0]["disk"]], ["web"; 2], "{checked} {audited:?}");
    assert!(!fixture.sdm.run(&split_arguments("domain check san --hash")).stdout.contains("too old"));
    // The data is intact, so no hint may lead to its deletion first.
    assert!(text_of(&audited[0], "hint").contains("sdm volume repair web"), "{audited:?}");
    follow(&fixture.sdm, text_of(&checked, "hint"), "sdm volume repair");
    fixture.check();
    fixture.assert_holds("web", "web");
    fixture.done("domain check san --hash");
}

#[test]
fn record_on_free_space_is_found_and_collected() {
    let fixture = Fixture::start(8);
    fixture.import("gone", 1);
    let extent = fixture.check().volumes.into_values().next().expect("a volume").extents[&0].clone();
    let record = extent.record.read();
    fixture.done("disk delete gone");
    fixture.check();
    // As a late write would.
    extent.record.write(&record);

    assert_eq!(finding_of_check(&fixture)["reason"], "RECORD_WRONG");
    let audited = audit_findings(&fixture);
    assert_eq!(audited.iter().map(|finding| text_of(finding, "kind")).collect::<Vec<_>>(), ["orphan"]);
    assert_eq!(fixture.done("gc audit san --grace 200ms --apply")["adopted"], 1);
    assert_eq!(fixture.check().free.len(), 8);
    fixture.import("web", 8);
    fixture.done("domain check san --hash");
}

#[track_caller]
pub(super) fn await_warning(fixture: &Fixture, code: &str) -> Value {
    until(&format!("the status has {code}"), || {
        let status = fixture.done("status");
        let found = status["checks"].as_array().into_iter().flatten().find(|check| check["code"] == code);
        found.cloned().ok_or_else(|| status["checks"].to_string())
    })
}

/// Asserts that `sdm offline recover` yields the disk `web` from these LUNs.
#[track_caller]
fn assert_recovered_offline(fixture: &Fixture, devices: &str) {
    let directory = tempfile::tempdir_in(fixture.cluster.scratch().path()).unwrap();
    let recovered = fixture.done(&format!("offline recover {devices} --to {}", text(directory.path())));
    let leaf = text_of(&recovered["items"][0], "leaf");
    assert_eq!(differing_bytes(&fixture.cluster.path("web"), leaf.as_ref()), None);
}

#[test]
fn lost_first_sectors_cost_no_disk_and_are_repaired() {
    let fixture = Fixture::start(4);
    let second = fixture.add_lun(8);
    fixture.import("web", 6);
    let devices = format!("--device {} --device {}", text(&second), text(&fixture.lun));
    for damaged in [&[&fixture.lun][..], &[&second], &[&fixture.lun, &second]] {
        for lun in damaged {
            File::options().write(true).open(lun).unwrap().write_all_at(&vec![0xee; MIB as usize], 0).unwrap();
        }
        let warning = await_warning(&fixture, "LUN_DAMAGED");
        fixture.assert_holds("web", "web");
        assert_recovered_offline(&fixture, &devices);
        assert_eq!(fixture.refused("disk create new --domain san --size 1MiB").reason(), "LUN_DAMAGED");
        let check = fixture.sdm.run(&split_arguments("domain check san"));
        assert!(check.code == 8 && check.stdout.contains("has lost its label"), "{check:?}");

        follow(&fixture.sdm, text_of(&warning, "hint"), "sdm domain repair");
        fixture.done("domain check san --hash");
        fixture.check();
        until("the warning has ended", || match fixture.done("status")["checks"].to_string() {
            checks if checks.contains("LUN_DAMAGED") => Err(checks),
            _ => Ok(()),
        });
    }
    fixture.done("snapshot create web later");
}

#[test]
fn disk_on_a_restored_lun_is_erased_only_on_request() {
    let fixture = Fixture::start(8);
    // The rule protects the disk until the check has noticed the restore.
    fixture.done("settings set lun_check_interval 0s");
    fixture.import("web", 2);
    let (lun, snapshot) = (text(&fixture.lun), fixture.cluster.path("array-snapshot"));
    run("cp", &[lun, text(&snapshot)]);
    fixture.done("disk delete web");
    fixture.check();
    run("dd", &[&format!("if={}", text(&snapshot)), &format!("of={lun}"), "bs=1M", "conv=notrunc,sparse"]);

    assert_eq!(
        fixture.refused("disk create other --domain san --size 8MiB --format raw").reason(),
        "EVIDENCE_MISMATCH"
    );
    assert_eq!(fixture.done("gc run")["items"], serde_json::json!([]));
    let warning = await_warning(&fixture, "EVIDENCE_MISMATCH");
    fixture.done("gc run");
    assert_recovered_offline(&fixture, &format!("--device {lun}"));

    let held = text_of(&list(&fixture.sdm, "gc")[0], "id").to_owned();
    assert!(text_of(&warning, "hint").ends_with(&format!("sdm gc unhold {held}")), "{warning}");
    fixture.done(&format!("gc unhold {held} --yes"));
    assert_eq!(fixture.check().free.len(), 8);
    fixture.import("new", 8);
}

#[test]
fn domain_without_its_label_is_collected_but_deleted_only_after_a_repair() {
    let fixture = Fixture::start(4);
    fixture.import("web", 2);
    File::options().write(true).open(&fixture.lun).unwrap().write_all_at(&[0; 20 << 10], 0).unwrap();
    await_warning(&fixture, "LUN_DAMAGED");
    fixture.done("disk delete web");
    fixture.done("gc run");
    assert_eq!(fixture.free_extents(), 4);
    fixture.done("domain maintenance san");
    let refused = fixture.refused("domain delete san --yes");
    follow(&fixture.sdm, refused.says(5, "LUN_DAMAGED", &["label"]).hint(), "sdm domain repair");
    until("the domain is deleted", || match fixture.sdm.run(&split_arguments("domain delete san --yes")) {
        ended if ended.code == 0 => Ok(()),
        ended => Err(ended.stderr),
    });
}

#[test]
fn first_lun_from_before_an_extension_is_extended_again() {
    let fixture = Fixture::start(4);
    // The periodic check would report the old header as a restore.
    fixture.done("settings set lun_check_interval 0s");
    let (lun, snapshot) = (text(&fixture.lun), fixture.cluster.path("array-snapshot"));
    run("cp", &[lun, text(&snapshot)]);
    fixture.add_lun(4);
    run("dd", &[&format!("if={}", text(&snapshot)), &format!("of={lun}"), "bs=1M", "conv=notrunc"]);
    fixture.done("domain repair san");
    follow(&fixture.sdm, text_of(&finding_of_check(&fixture), "hint"), "sdm domain extend");
    fixture.done("domain check san");
}
