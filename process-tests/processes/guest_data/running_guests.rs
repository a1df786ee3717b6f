//! Nothing supersedes or deletes a volume that a QEMU has open.

use super::Fixture;
use sdm_test_cluster::list;
use sdm_test_processes::open_in_qemu;
use sdm_test_processes::qemu_name;
use sdm_test_processes::until;

const WRITER: &[&str] = &["-f", "qcow2"];
const READER: &[&str] = &["-r", "-f", "qcow2"];

/// Waits until `gc status` says that garbage waits for this holder.
fn await_obstacle(fixture: &Fixture, holder: &str) {
    until("gc status names the holder", || {
        let status = fixture.done("gc status")["domains"].to_string();
        if status.contains(holder) && status.contains("stop the virtual machine") { Ok(()) } else { Err(status) }
    });
}

fn await_collection(fixture: &Fixture) {
    until("the garbage is collected", || match &list(&fixture.sdm, "gc")[..] {
        [] => Ok(()),
        left => Err(format!("{left:?}")),
    });
}

#[test]
fn a_disk_that_qemu_writes_is_not_detached_attached_superseded_or_deleted() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.import("vm", "compat=1.1");
    fixture.done("snapshot create vm first");
    fixture.done("disk attach vm --host host-1");
    let (leaf, log) = (fixture.leaf("vm"), fixture.cluster.path("qemu.log"));
    let qemu = open_in_qemu(&leaf, WRITER, &log);
    for line in ["disk detach vm", "disk detach vm --stopped --reason mistaken"] {
        fixture.refused(line).says(5, "VOLUME_IN_USE", &[&qemu_name(&qemu), "host-1"]);
    }
    drop(qemu);
    fixture.done("disk detach vm");

    // This guest was started without an attachment.
    let qemu = open_in_qemu(&leaf, WRITER, &log);
    for line in [
        "disk attach vm --host host-1",
        "disk attach vm --host host-1 --read-only",
        "disk delete vm",
        "snapshot revert vm first",
        "snapshot create vm second",
        "snapshot delete vm first",
        "snapshot delete vm first --in-place",
        "disk clone vm other --linked",
        "disk move vm --to bulk",
        "disk resize vm +1MiB",
    ] {
        fixture.refused(line).says(5, "VOLUME_IN_USE", &[&qemu_name(&qemu)]);
    }
    assert_eq!(fixture.leaf("vm"), leaf);
    fixture.done("disk clone vm beside --snapshot first");
    drop(qemu);

    // A revert needs the leaf only to test its locks.
    std::fs::remove_file(&leaf).expect("the leaf is there");
    fixture.done("snapshot revert vm first");
    fixture.assert_holds("vm", "1 0 1M");
}

#[test]
fn garbage_in_use_waits_and_gc_status_names_the_holder() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.done("domain set fast --retention 1h");
    for (disk, options) in [("written", WRITER), ("read", READER)] {
        fixture.import(disk, "compat=1.1");
        fixture.done(&format!("snapshot create {disk} first"));
        let files: Vec<_> = fixture.volumes(disk).iter().map(super::path_of).collect();
        fixture.done(&format!("disk delete {disk}"));
        let qemu = open_in_qemu(&files[1], options, &fixture.cluster.path("qemu.log"));
        fixture.done(&format!("gc trash purge {disk}"));
        await_obstacle(&fixture, &qemu_name(&qemu));
        assert!(files.iter().all(|file| file.is_file()), "the guest keeps its paths");
        drop(qemu);
        await_collection(&fixture);
        assert!(!files.iter().any(|file| file.exists()));
    }
}

#[test]
fn a_link_that_a_guest_uses_through_another_placement_does_not_block_collection() {
    let Some(fixture) = Fixture::start() else { return };
    fixture.import("source", "compat=1.1");
    fixture.done("template make source base");
    for clone in ["running", "deleted"] {
        fixture.done(&format!("disk clone base {clone}"));
    }
    fixture.done("disk attach running --host host-1");
    let _qemu = open_in_qemu(&fixture.leaf("running"), WRITER, &fixture.cluster.path("qemu.log"));
    fixture.done("snapshot create deleted first");
    fixture.done("disk delete deleted");
    fixture.done("gc run");
    await_collection(&fixture);
}

#[test]
fn a_disk_is_detached_from_a_lost_host_without_a_lock_test() {
    let Some(mut fixture) = Fixture::start() else { return };
    fixture.import("vm", "compat=1.1");
    fixture.done("disk attach vm --host host-1");
    let _qemu = open_in_qemu(&fixture.leaf("vm"), WRITER, &fixture.cluster.path("qemu.log"));
    fixture.cluster.kill("host-1");
    fixture.cluster.await_worker_state("host-1", "lost");
    fixture.refused("disk detach vm").says(5, "FENCE_REQUIRED", &["host-1"]);
    fixture.done("disk detach vm --stopped --reason checked");
}
