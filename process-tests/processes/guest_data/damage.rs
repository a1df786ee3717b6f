//! Damage that any reader finds is reported for all users of the volume, until its remedy is followed.

use super::Fixture;
use crate::membership::scheduled_backups::await_check;
use sdm_test_cluster::items;
use sdm_test_cluster::text_of;
use sdm_test_processes::run;
use sdm_test_processes::text;
use serde_json::Value;
use std::fs;
use std::os::unix::fs::FileExt;

const CODE: &str = "VOLUME_DAMAGED";

/// The disk vm with a snapshot, whose file has one wrong byte of data. Returns that volume and its sound contents.
fn damage_snapshot(fixture: &Fixture) -> (Value, Vec<u8>) {
    fixture.import("vm", "compat=1.1");
    fixture.done("snapshot create vm first");
    let volume = fixture.volumes("vm").remove(0);
    let sound = fs::read(text_of(&volume, "path")).unwrap();
    let at = sound.windows(4096).position(|block| block.iter().all(|byte| *byte == 1)).expect("the data");
    overwrite(&volume, &[2], at);
    (volume, sound)
}

/// Keeps the inode, which clones share.
fn overwrite(volume: &Value, bytes: &[u8], at: usize) {
    let file = fs::OpenOptions::new().write(true).open(text_of(volume, "path")).unwrap();
    file.write_all_at(bytes, at as u64).unwrap();
    file.sync_all().unwrap();
}

/// Runs the verification that the status names.
fn follow_hint(fixture: &Fixture) {
    let check = await_check(&fixture.sdm, CODE, true);
    let command =
        text_of(&check, "hint").split("sdm ").nth(1).and_then(|rest| rest.split(';').next()).expect("a command");
    let verified = fixture.sdm.run(&command.split(' ').collect::<Vec<_>>());
    // A leaf without a checksum gives 10.
    assert!([0, 10].contains(&verified.code), "{verified:?}");
}

#[track_caller]
fn assert_all_disks(fixture: &Fixture, state: &str, after: &str) {
    for disk in items(&fixture.done("disk list")).iter().filter(|disk| text_of(disk, "name") != "nightly.vm") {
        assert_eq!(disk["health"]["state"], state, "after `{after}`: {disk}");
    }
    await_check(&fixture.sdm, CODE, state == "bad");
}

#[test]
fn each_reader_records_damage_and_a_verification_of_the_restored_file_ends_it() {
    let Some(fixture) = Fixture::start() else { return };
    let (volume, sound) = damage_snapshot(&fixture);
    let damaged = fs::read(text_of(&volume, "path")).unwrap();
    // A sync gives the disk a new directory, and the collector then removes this path.
    let file = fs::OpenOptions::new().write(true).open(text_of(&volume, "path")).unwrap();
    let write = |bytes: &[u8]| file.write_all_at(bytes, 0).and_then(|()| file.sync_all()).unwrap();
    fixture.done("disk clone vm linked --snapshot first");
    fixture.done("replica create nightly --disks vm --to bulk");
    assert_all_disks(&fixture, "ok", "the clone");
    for line in [
        "disk verify vm",
        "domain check fast --hash",
        "disk copy vm other --collapse",
        "disk flatten linked",
        "template make vm other",
        "disk move linked --to bulk --keep-sharing",
        &format!("disk export vm {} --collapse", text(&fixture.cluster.path("exported"))),
        "replica sync nightly",
    ] {
        write(&damaged);
        let failed = fixture.sdm.run(&line.split(' ').collect::<Vec<_>>());
        assert_ne!(failed.code, 0, "{line}");
        assert_all_disks(&fixture, "bad", &format!("{failed:?}"));
        let refused = fixture.refused("snapshot revert vm first --yes --discard-newer");
        assert!(refused.says(5, CODE, &["first"]).hint().contains("sdm d"), "{refused:?}");
        write(&sound);
        follow_hint(&fixture);
        assert_all_disks(&fixture, "ok", line);
    }
}

/// A guest's writes end the checksum, and a chain reads zeros behind the end of its base.
#[test]
fn no_reader_takes_zeros_for_the_lost_end_of_a_raw_volume() {
    let Some(fixture) = Fixture::start() else { return };
    let exported = fixture.cluster.path("exported");
    let exported = text(&exported);
    let refuse = |line: &str| {
        fixture.refused(line).says(5, "SIZE_WRONG", &["truncated", "8388608 bytes instead of 16777216"]);
    };
    let truncate = |disk: &str| {
        let file = fs::OpenOptions::new().write(true).open(text_of(&fixture.volumes(disk)[0], "path")).unwrap();
        file.set_len(8 << 20).unwrap();
        file
    };
    for disk in ["flat", "vm"] {
        fixture.done(&format!("disk create {disk} --domain fast --size 16MiB --format raw"));
    }
    truncate("flat");
    refuse("disk move flat --to bulk");
    refuse("disk resize flat 32M");
    refuse(&format!("disk export flat {exported}"));

    fixture.done("snapshot create vm first");
    let base = truncate("vm");
    fixture.done("replica create nightly --disks vm --to bulk");
    for line in [
        "disk copy vm other --collapse",
        "disk move vm --to bulk",
        "snapshot delete vm first --yes",
        "snapshot delete vm first --yes --in-place",
        &format!("disk export vm {exported} --collapse"),
        "replica sync nightly",
    ] {
        refuse(line);
    }
    await_check(&fixture.sdm, CODE, true);

    base.set_len(16 << 20).unwrap();
    assert_eq!(fixture.sdm.run(&["disk", "verify", "vm"]).code, 10);
    fixture.done("replica sync nightly");
    fixture.done("disk move vm --to bulk");
}

#[test]
fn damage_stays_while_anything_uses_the_file() {
    let Some(fixture) = Fixture::start() else { return };
    damage_snapshot(&fixture);
    fixture.done("domain set fast --retention 1d");
    assert_eq!(fixture.sdm.run(&["disk", "verify", "vm"]).code, 8);
    for line in [
        "disk clone vm linked --snapshot first",
        "snapshot create vm second",
        "disk resize vm 128M",
        "disk rename vm renamed",
        "disk attach linked --host host-1",
        "disk detach linked",
        "snapshot delete renamed second",
        "gc audit fast --grace 1s",
        "disk delete renamed --yes",
        "disk delete linked --yes",
        "gc trash restore linked",
        "disk delete linked --yes",
    ] {
        fixture.done(line);
        assert_all_disks(&fixture, "bad", line);
    }
    for _ in 0..2 {
        let trash = fixture.done("gc trash list");
        assert!(items(&trash).iter().all(|item| item["health"]["state"] == "bad"), "{trash}");
        let check = await_check(&fixture.sdm, CODE, true);
        let (_, purge) = text_of(&check, "hint").split_once(": sdm ").expect("a command");
        fixture.done(&format!("{purge} --yes"));
        fixture.done("gc run");
    }
    await_check(&fixture.sdm, CODE, false);
}

#[test]
fn an_operator_gets_the_readable_data_out_of_a_damaged_disk() {
    let Some(fixture) = Fixture::start() else { return };
    let (volume, _) = damage_snapshot(&fixture);
    assert_eq!(fixture.sdm.run(&["disk", "verify", "vm"]).code, 8);
    let attached = fixture.done("disk attach vm --host host-1 --read-only");
    let salvaged = fixture.cluster.path("salvaged");
    run("qemu-img", &["convert", "--salvage", "-O", "raw", text_of(&attached["attachment"], "path"), text(&salvaged)]);
    run("qemu-io", &["-f", "raw", "-c", "read -P 1 4k 1020k", text(&salvaged)]);
    fixture.done("disk detach vm");

    let check = await_check(&fixture.sdm, CODE, true);
    let accept = format!("volume accept {} --reason TEXT", text_of(&volume, "id"));
    assert!(text_of(&check, "hint").ends_with(&accept), "{check}");
    fixture.done(&accept);
    assert_all_disks(&fixture, "ok", &accept);
    fixture.done("disk copy vm other --collapse");
}

#[test]
fn a_missing_directory_concerns_only_its_own_disk() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.import("vm", "compat=1.1");
    fixture.done("disk clone vm linked --linked");
    let directory = text_of(&fixture.done("disk show linked"), "path").to_owned();
    let away = fixture.cluster.path("away");
    fs::rename(&directory, &away).unwrap();
    assert_eq!(fixture.sdm.run(&["disk", "verify", "linked"]).code, 8);
    let states = || ["vm", "linked"].map(|disk| fixture.done(&format!("disk show {disk}"))["health"]["state"].clone());
    assert_eq!(states(), ["ok", "bad"]);
    fs::rename(&away, &directory).unwrap();
    follow_hint(&fixture);
    assert_all_disks(&fixture, "ok", "the return");

    fs::rename(&directory, &away).unwrap();
    fixture.done("gc audit fast --grace 1s");
    assert_eq!(states(), ["unknown", "bad"]);
    fs::rename(&away, &directory).unwrap();
    follow_hint(&fixture);
    fixture.done("gc audit fast --grace 1s");
    assert_all_disks(&fixture, "ok", "the audit");
}
