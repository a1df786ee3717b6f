//! Nothing supersedes or deletes a volume that a QEMU has open.

use super::Site;
use crate::cluster::list;
use crate::host::open_in_qemu;
use crate::host::qemu_name;
use crate::host::until;

const WRITER: &[&str] = &["-f", "qcow2"];
const READER: &[&str] = &["-r", "-f", "qcow2"];

/// Waits until `gc status` says that garbage waits for this holder.
fn await_obstacle(site: &Site, holder: &str) {
    until("gc status names the holder", || {
        let status = site.done("gc status")["domains"].to_string();
        if status.contains(holder) && status.contains("stop the virtual machine") { Ok(()) } else { Err(status) }
    });
}

fn await_collection(site: &Site) {
    until("the garbage is collected", || match &list(&site.sdm, "gc")[..] {
        [] => Ok(()),
        left => Err(format!("{left:?}")),
    });
}

#[test]
fn a_disk_that_qemu_writes_is_not_detached_attached_superseded_or_deleted() {
    let Some(site) = Site::start() else { return };
    site.import("vm", "compat=1.1");
    site.done("snapshot create vm first");
    site.done("disk attach vm --host host-1");
    let (leaf, log) = (site.leaf("vm"), site.cluster.path("qemu.log"));
    let qemu = open_in_qemu(&leaf, WRITER, &log);
    for line in ["disk detach vm", "disk detach vm --stopped --reason mistaken"] {
        site.refused(line).says(5, "VOLUME_IN_USE", &[&qemu_name(&qemu), "host-1"]);
    }
    drop(qemu);
    site.done("disk detach vm");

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
        site.refused(line).says(5, "VOLUME_IN_USE", &[&qemu_name(&qemu)]);
    }
    assert_eq!(site.leaf("vm"), leaf);
    site.done("disk clone vm beside --snapshot first");
    drop(qemu);

    // A revert needs the leaf only to test its locks.
    std::fs::remove_file(&leaf).expect("the leaf is there");
    site.done("snapshot revert vm first");
    site.assert_holds("vm", "1 0 1M");
}

#[test]
fn garbage_in_use_waits_and_gc_status_names_the_holder() {
    let Some(site) = Site::start() else { return };
    site.done("domain set fast --retention 1h");
    for (disk, options) in [("written", WRITER), ("read", READER)] {
        site.import(disk, "compat=1.1");
        site.done(&format!("snapshot create {disk} first"));
        let files: Vec<_> = site.volumes(disk).iter().map(super::path_of).collect();
        site.done(&format!("disk delete {disk}"));
        let qemu = open_in_qemu(&files[1], options, &site.cluster.path("qemu.log"));
        site.done(&format!("gc trash purge {disk}"));
        await_obstacle(&site, &qemu_name(&qemu));
        assert!(files.iter().all(|file| file.is_file()), "the guest keeps its paths");
        drop(qemu);
        await_collection(&site);
        assert!(!files.iter().any(|file| file.exists()));
    }
}

#[test]
fn a_link_that_a_guest_uses_through_another_placement_does_not_block_collection() {
    let Some(site) = Site::start() else { return };
    site.import("source", "compat=1.1");
    site.done("template make source base");
    for clone in ["running", "deleted"] {
        site.done(&format!("disk clone base {clone}"));
    }
    site.done("disk attach running --host host-1");
    let _qemu = open_in_qemu(&site.leaf("running"), WRITER, &site.cluster.path("qemu.log"));
    site.done("snapshot create deleted first");
    site.done("disk delete deleted");
    site.done("gc run");
    await_collection(&site);
}

#[test]
fn a_disk_is_detached_from_a_lost_host_without_a_lock_test() {
    let Some(mut site) = Site::start() else { return };
    site.import("vm", "compat=1.1");
    site.done("disk attach vm --host host-1");
    let _qemu = open_in_qemu(&site.leaf("vm"), WRITER, &site.cluster.path("qemu.log"));
    site.cluster.kill("host-1");
    site.cluster.await_worker_state("host-1", "lost");
    site.refused("disk detach vm").says(5, "FENCE_REQUIRED", &["host-1"]);
    site.done("disk detach vm --stopped --reason checked");
}
