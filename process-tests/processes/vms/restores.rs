//! Tests guests that run while the cluster is restored from a backup, or while their worker loses its data directory.

use super::block_domains::approach;
use super::block_domains::fill;
use super::block_domains::sizes;
use super::block_domains::thin_vm;
use super::block_domains::verify;
use super::hook::await_log;
use super::leases::confirm_down;
use crate::membership::backup::await_worker;
use sdm_test_cluster::Sdm;
use sdm_test_cluster::rig::DOMAIN_1;
use sdm_test_cluster::rig::DOMAIN_2;
use sdm_test_cluster::rig::EXTENT_BYTES;
use sdm_test_cluster::rig::HOST_1;
use sdm_test_cluster::rig::HOST_2;
use sdm_test_cluster::rig::Layout;
use sdm_test_cluster::rig::Rig;
use sdm_test_cluster::text_of;
use sdm_test_processes::run;
use sdm_test_processes::text;
use sdm_test_processes::until;
use std::ops::Range;
use std::path::Path;
use std::path::PathBuf;

fn directory_of(rig: &Rig, disk: &str) -> PathBuf {
    let shown = rig.sdm.done(&["disk", "show", disk]);
    Path::new(text_of(&shown["volumes"][0], "path")).parent().expect("a directory").to_owned()
}

/// The targets of the host's stable paths.
fn links(rig: &Rig) -> String {
    let found = rig.host(HOST_1).command("find").args(["/run/sdm", "-type", "l", "-printf", "%l\\n"]).output();
    let found = String::from_utf8(found.expect("it starts").stdout).expect("text");
    let mut targets: Vec<&str> = found.lines().collect();
    targets.sort_unstable();
    targets.join("\n")
}

/// Replaces the only member, which must be down, and starts the worker again.
fn restore(rig: &mut Rig, file: &Path) {
    let member = rig.cluster.member_names().remove(0);
    let (dir, address) = (rig.cluster.path(&member), rig.cluster.address_of(&member).to_owned());
    std::fs::rename(&dir, rig.cluster.path("lost")).expect("it is renamed");
    let line = ["backup", "restore", text(file), "--data-dir", text(&dir), "--name", &member, "--advertise", &address];
    let restored = Sdm::default().done(&line);
    rig.cluster.start_node(&member);
    rig.cluster.await_members(1);
    rig.cluster.readmit(HOST_1, &member, text_of(&restored, "cluster_id"));
    rig.cluster.start_node(HOST_1);
    await_worker(&rig.sdm, HOST_1);
}

#[test]
fn guests_run_through_a_restore_and_the_switch_mark_decides_between_placements() {
    let Some(mut rig) = Rig::start(Layout::default()) else { return };
    let (web, db) = (rig.running_vm("web", &["same", "snap", "merged"]), rig.create_vm("db", &["moved", "stuck"]));
    rig.sdm.done(&["snapshot", "create", "merged", "old"]);
    rig.collect_garbage();
    let file = rig.cluster.path("state.backup");
    rig.sdm.done(&["backup", "create", text(&file)]);

    rig.host(HOST_1).start_vm(&db);
    // The cluster is lost before it has collected these two directories.
    let uncollected = ["merged", "moved"].map(|disk| (directory_of(&rig, disk), rig.cluster.path(disk)));
    for (old, saved) in &uncollected {
        run("cp", &["-al", text(old), text(saved)]);
    }
    rig.sdm.done(&["snapshot", "create", "snap", "new"]);
    rig.sdm.done(&["snapshot", "delete", "merged", "old"]);
    rig.sdm.done(&["disk", "move", "moved", "--to", DOMAIN_2]);
    rig.collect_garbage();
    for (old, saved) in &uncollected {
        std::fs::rename(saved, old).expect("it is put back");
    }
    assert!(directory_of(&rig, "merged").join(".sdm.switch").exists(), "it was an active commit");
    let disks = ["same", "snap", "merged", "moved", "stuck"];
    let directories = disks.map(|disk| directory_of(&rig, disk));
    let gate = rig.host(HOST_1).gate("live.mirror.ready");
    let command = rig.sdm.start(&["disk", "move", "stuck", "--to", DOMAIN_2]);
    gate.await_reached();
    command.kill();
    let before = links(&rig);
    assert_eq!(before.lines().count(), 6, "{before}");
    rig.cluster.kill(HOST_1);
    rig.cluster.kill_members();
    gate.open();
    restore(&mut rig, &file);

    let planned = rig.sdm.done(&["backup", "reconcile", "--dry-run"]);
    let mut found = planned["disks"].as_array().into_iter().flatten();
    let target = &found.find(|disk| disk["name"] == "stuck").expect("it is listed")["candidates"][1];
    let adopt = ["backup", "reconcile", "--adopt", text_of(target, "placement_id")];
    rig.sdm.refused(&adopt).says(5, "NOT_ADOPTABLE", &["never switched"]);
    assert_eq!(rig.sdm.done(&["backup", "reconcile"])["illegal_disks"], 0);
    assert_eq!((disks.map(|disk| directory_of(&rig, disk)), links(&rig)), (directories.clone(), before));

    rig.host(HOST_1).virsh(&["blockjob", "db", "vdb", "--abort"]);
    rig.sdm.done(&["backup", "reconcile", "--release"]);
    for domain in [DOMAIN_1, DOMAIN_2] {
        rig.cluster.await_reach(domain, &[HOST_1]);
    }
    until("both VMs are registered, and the link to the target of the move is gone", || {
        let links = links(&rig);
        let is_current = links.lines().count() == 5 && directories.iter().all(|at| links.contains(text(at)));
        if is_current && rig.run_of(&db).is_some() { Ok(()) } else { Err(links) }
    });
    assert_eq!(rig.collect_garbage().len(), 3, "the placements that lost are held");
    for vm in [&web, &db] {
        vm.await_writes(3);
        rig.sdm.done(&["vm", "snapshot", vm.name(), "after"]);
        vm.await_writes(3);
    }
    define_later_vm(&rig, "db");
    rig.verify(&[&web, &db]);
}

#[test]
fn a_snapshot_that_was_deleted_under_the_guest_does_not_return_with_later_data() {
    let Some(mut rig) = Rig::start(Layout::default()) else { return };
    let web = rig.running_vm("web", &["data"]);
    // The second snapshot is empty, so its commit does not make the first one grow.
    rig.host(HOST_1).virsh(&["suspend", "web"]);
    for name in ["first", "second"] {
        rig.sdm.done(&["snapshot", "create", "data", name]);
    }
    rig.host(HOST_1).virsh(&["resume", "web"]);
    rig.collect_garbage();
    let file = rig.cluster.path("state.backup");
    rig.sdm.done(&["backup", "create", text(&file)]);
    rig.sdm.done(&["snapshot", "delete", "data", "first"]);
    rig.sdm.done(&["snapshot", "create", "data", "third"]);
    rig.collect_garbage();
    rig.cluster.kill(HOST_1);
    rig.cluster.kill_members();
    restore(&mut rig, &file);

    rig.sdm.done(&["backup", "reconcile"]);
    let snapshots = rig.sdm.done(&["snapshot", "list", "data"]).to_string();
    assert!(snapshots.contains("was snapshot first") && !snapshots.contains("\"first\""), "{snapshots}");
    web.await_writes(3);
}

#[test]
fn a_thin_guest_that_pauses_during_a_restore_resumes_after_the_release() {
    let Some(mut rig) = Rig::start(Layout::block()) else { return };
    let vm = thin_vm(&rig);
    let file = rig.cluster.path("state.backup");
    rig.sdm.done(&["backup", "create", text(&file)]);
    rig.cluster.kill(HOST_1);
    rig.cluster.kill_members();
    let host = rig.host(HOST_1);
    let [_, _, device] = sizes(host, &vm, "vda");
    approach(host, &vm, device, 48);
    host.await_state(&vm, "paused (I/O error)");
    restore(&mut rig, &file);

    rig.sdm.done(&["backup", "reconcile"]);
    rig.sdm.done(&["backup", "reconcile", "--release"]);
    vm.await_writes(3);
    verify(&rig, &vm, 0..0);
}

#[test]
fn a_thin_guest_that_has_outlived_its_run_stays_paused_after_a_restore() {
    // The second host seals the volume.
    let Some(mut rig) = Rig::start(Layout { hosts: 2, ..Layout::block() }) else { return };
    let vm = thin_vm(&rig);
    let file = rig.cluster.path("state.backup");
    rig.sdm.done(&["backup", "create", text(&file)]);
    rig.cluster.kill(HOST_1);
    let [_, _, device] = sizes(rig.host(HOST_1), &vm, "vda");
    approach(rig.host(HOST_1), &vm, device, 48);
    rig.host(HOST_1).await_state(&vm, "paused (I/O error)");
    rig.cluster.await_worker_state(HOST_1, "lost");
    confirm_down(&rig, HOST_1);
    rig.start_worker(HOST_1);
    await_log(&rig, HOST_1, "suspending a VM that has no run");
    rig.cluster.kill(HOST_2);
    rig.cluster.kill(HOST_1);
    rig.cluster.kill_members();
    restore(&mut rig, &file);

    rig.sdm.done(&["backup", "reconcile"]);
    rig.sdm.done(&["backup", "reconcile", "--release"]);
    // The worker compares its VMs with the runs several times while another VM starts and writes.
    rig.cluster.await_reach(DOMAIN_2, &[HOST_1]);
    rig.sdm.done(&["disk", "create", "other", "--domain", DOMAIN_2, "--size", "16M", "--format", "qcow2"]);
    let other = rig.vm("other", &["other"]);
    rig.host(HOST_1).start_vm(&other);
    other.await_writes(3);
    rig.sdm.refused(&["vm", "snapshot", "web", "after"]).says(5, "RESTORED", &[]);
    assert_eq!(rig.host(HOST_1).state(&vm).as_deref(), Some("paused (I/O error)"));
}

fn leaf_length(rig: &Rig) -> u64 {
    rig.sdm.done(&["disk", "show", "root"])["volumes"][0]["file_size"].as_u64().expect("a number")
}

/// Fills `before`, takes a backup, fills `after`, ends the guest and restores the backup. Returns the length of the
/// leaf in the backup and after its seal.
fn restore_before_seal(rig: &mut Rig, before: Range<u64>, after: Range<u64>) -> (u64, u64) {
    let vm = thin_vm(rig);
    fill(rig.host(HOST_1), &vm, before.clone());
    until("the catalog has the length of the device, with its headroom", || {
        // A preview measures the leaf.
        rig.sdm.done(&["snapshot", "create", "root", "preview", "--dry-run"]);
        let [_, _, device] = sizes(rig.host(HOST_1), &vm, "vda");
        if leaf_length(rig) == device { Ok(()) } else { Err(format!("{} and {device}", leaf_length(rig))) }
    });
    let (file, in_backup) = (rig.cluster.path("state.backup"), leaf_length(rig));
    rig.sdm.done(&["backup", "create", text(&file)]);
    fill(rig.host(HOST_1), &vm, after.clone());
    verify(rig, &vm, before.start..after.end);
    let sealed = leaf_length(rig);
    rig.cluster.kill(HOST_1);
    rig.cluster.kill_members();
    restore(rig, &file);
    (in_backup, sealed)
}

/// The second reconcile compares the LUN with the maps that the first one has stored.
fn assert_reconciled(rig: &Rig, length: u64) {
    for _ in 0..2 {
        let reconciled = rig.sdm.done(&["backup", "reconcile"]);
        assert_eq!(reconciled["illegal_disks"], 0, "{reconciled}");
        assert_eq!(leaf_length(rig), length);
    }
}

#[test]
fn a_thin_volume_that_lost_its_headroom_after_the_backup_is_not_damaged() {
    let Some(mut rig) = Rig::start(Layout::block()) else { return };
    let (in_backup, sealed) = restore_before_seal(&mut rig, 16..24, 24..24);
    assert!(sealed + EXTENT_BYTES < in_backup, "{sealed} and {in_backup}");
    assert_reconciled(&rig, sealed);
}

#[test]
fn a_thin_volume_that_was_extended_after_the_backup_gets_its_new_length() {
    let Some(mut rig) = Rig::start(Layout::block()) else { return };
    let (in_backup, sealed) = restore_before_seal(&mut rig, 16..24, 24..60);
    assert!(sealed > in_backup, "{sealed} and {in_backup}");
    assert_reconciled(&rig, sealed);
}

/// Follows the status's hint for a VM that was started after the backup, which must be the only one.
fn define_later_vm(rig: &Rig, name: &str) {
    let hints = || -> Vec<String> {
        let status = rig.sdm.done(&["status"]);
        let notices = status["notices"].as_array().into_iter().flatten();
        let later = notices.filter(|notice| notice["code"] == "CHANGED_SINCE_BACKUP");
        later.map(|notice| text_of(notice, "hint").to_owned()).collect()
    };
    let [hint] = &hints()[..] else { panic!("one VM must lack its definition: {:?}", hints()) };
    let id = hint.split_once("virsh dumpxml ").and_then(|(_, rest)| rest.strip_suffix(" | sdm vm define -"));
    let file = rig.cluster.path("later.xml");
    std::fs::write(&file, rig.host(HOST_1).virsh(&["dumpxml", id.expect("the command")])).expect("it is written");
    rig.sdm.done(&["vm", "define", text(&file)]);
    assert_eq!(rig.sdm.done(&["vm", "show", name])["state"], "running");
    assert_eq!(hints(), Vec::<String>::new());
}

#[test]
fn a_guest_keeps_running_when_its_workers_data_directory_is_replaced() {
    let Some(mut rig) = Rig::start(Layout::default()) else { return };
    let vm = rig.running_vm("web", &["root"]);
    rig.cluster.kill(HOST_1);
    std::fs::rename(rig.cluster.path(HOST_1), rig.cluster.path("lost")).expect("it is renamed");
    until("the old worker is lost", || {
        let shown = rig.sdm.done(&["worker", "show", HOST_1]);
        if shown["state"] == "live" { Err(shown.to_string()) } else { Ok(()) }
    });
    rig.cluster.start_node(HOST_1);
    until("the new worker has the VM", || {
        let taken = rig.sdm.run(&["snapshot", "create", "root", "first"]);
        if taken.code == 0 { Ok(()) } else { Err(format!("{taken:?}")) }
    });
    vm.await_writes(3);
    rig.verify(&[&vm]);
}
