//! Tests the guard against a QEMU whose mirror misses writes: its warnings, scans that are interrupted or too slow, and the
//! comparison after a sync's commit. `lost_writes` has the operations that nothing disturbs.

use rustix::process::Signal;
use sdm_test_cluster::rig::BYTES_PER_TABLE;
use sdm_test_cluster::rig::DOMAIN_2;
use sdm_test_cluster::rig::HOST_1;
use sdm_test_cluster::rig::HOST_2;
use sdm_test_cluster::rig::Layout;
use sdm_test_cluster::rig::Qemu;
use sdm_test_cluster::rig::Rig;
use sdm_test_cluster::rig::Vm;
use sdm_test_cluster::rig::pauses_ms;
use sdm_test_cluster::text_of;
use sdm_test_processes::run;
use sdm_test_processes::send;
use sdm_test_processes::until;
use sdm_test_processes::within;
use serde_json::Value;
use std::time::Duration;

/// QEMU needs about half a second to read them, which is long enough to miss writes.
const TABLES: u64 = 200;

/// More than QEMU's cache holds, so that no scan of them ends within the guest's pause.
const MANY_TABLES: u64 = 2_000;

/// A deletion first commits `MANY_TABLES` cold tables, and only then scans the added leaf.
const COLD_COMMIT_TIMEOUT: Duration = Duration::from_mins(15);

const MOVE: &[&str] = &["disk", "move", "root", "--to", DOMAIN_2];

fn slow_rig() -> Option<Rig> {
    Rig::start(Layout { qemu: Qemu::Faulty, slow_first_domain: true, ..Layout::default() })
}

/// A running guest whose raw disk has the snapshot `top`, and a leaf with these cold tables.
fn guest_on_cold_tables(rig: &Rig, tables: u64) -> Vm {
    let vm = rig.create_vm_with_size("web", &["root"], tables * BYTES_PER_TABLE);
    rig.sdm.done(&["snapshot", "create", "root", "top"]);
    rig.add_cold_tables(&vm);
    rig.host(HOST_1).start_vm(&vm);
    vm
}

fn checks(rig: &Rig, code: &str) -> Vec<Value> {
    let status: Value = serde_json::from_str(&rig.sdm.run(&["status"]).stdout).expect("the status is JSON");
    status["checks"].as_array().into_iter().flatten().filter(|check| check["code"] == code).cloned().collect()
}

fn await_faults(rig: &Rig, faults: &[&str]) {
    until("the worker has reported the VM's QEMU", || match rig.sdm.done(&["vm", "show", "web"]) {
        shown if shown["qemu"].is_string() && shown["qemu_faults"] == Value::from(faults) => Ok(()),
        shown => Err(shown.to_string()),
    });
}

/// Follows the hint of the warning about the mirror, although this QEMU has no backport.
fn declare_backport(rig: &mut Rig) {
    await_faults(rig, &["mirror-misses-writes", "discard-corrupts-qcow2"]);
    let warning = checks(rig, "QEMU_FAULT").remove(0);
    let entry = text_of(&warning, "hint").split('"').nth(1).expect("the hint quotes the entry");
    rig.cluster.add_options(HOST_1, &["--qemu-backports", entry]);
    rig.restart_worker(HOST_1);
    await_faults(rig, &["discard-corrupts-qcow2"]);
}

fn await_volumes(rig: &Rig, count: usize) -> Value {
    until("the added leaf is merged", || match rig.sdm.done(&["disk", "show", "root"]) {
        disk if disk["volumes"].as_array().is_some_and(|volumes| volumes.len() == count) => Ok(disk),
        disk => Err(disk.to_string()),
    })
}

#[test]
fn the_start_and_the_status_name_the_needed_version_only_for_a_faulty_qemu() {
    for (qemu, needed) in [(Qemu::Faulty, &["10.0.11"; 2][..]), (Qemu::Fixed, &[])] {
        let Some(rig) = Rig::start(Layout { qemu, ..Layout::default() }) else { return };
        let vm = rig.create_vm("web", &["root"]);
        let started = rig.sdm.run_for_people(&["vm", "start", &vm.xml_file(), "--verbose"]);
        assert_eq!((started.code, started.stderr.matches("upgrade QEMU").count()), (0, needed.len()), "{started:?}");
        await_faults(&rig, &["mirror-misses-writes", "discard-corrupts-qcow2"][..needed.len()]);
        let warnings = checks(&rig, "QEMU_FAULT");
        assert_eq!(warnings.len(), needed.len(), "{warnings:?}");
        for (warning, version) in warnings.iter().zip(needed) {
            assert!(text_of(warning, "hint").contains(version) && started.stderr.contains(version), "{warning}");
        }
        rig.sdm.done(&["vm", "stop", "web", "--force"]);
        assert_eq!(checks(&rig, "QEMU_FAULT"), [] as [Value; 0]);
    }
}

#[test]
fn discards_are_the_default_only_on_a_qemu_without_their_fault() {
    for (qemu, expected) in [(Qemu::Faulty, 0), (Qemu::Fixed, 1)] {
        let Some(rig) = Rig::start(Layout { qemu, ..Layout::two_hosts() }) else { return };
        let (host, mut vm) = (rig.host(HOST_1), rig.create_vm_with_size("web", &["root"], 2 << 30));
        vm.sparse_disks.clear();
        let discards = |xml: &str| xml.matches("discard='unmap'").count();
        let started = host.sdm.run_for_people(&["vm", "start", &vm.xml_file()]);
        assert_eq!((started.code, started.stderr.as_str()), (0, ""));
        assert_eq!(discards(&host.virsh(&["dumpxml", "web"])), expected);

        rig.idle_qemu(&vm);
        let plan = rig.sdm.done(&[MOVE, &["--dry-run"]].concat()).to_string();
        assert_eq!(plan.contains("sdm snapshot create root"), expected == 0, "{plan}");

        rig.sdm.done(&["disk", "create", "data", "--domain", DOMAIN_2, "--size", "1M"]);
        assert_eq!(discards(&host.sdm.done(&["disk", "xml", "data"]).to_string()), expected);
        rig.sdm.done(&["vm", "attach", "web", "data"]);
        assert_eq!(discards(&host.virsh(&["dumpxml", "web"])), 2 * expected);

        rig.sdm.done(&["vm", "stop", "web", "--force"]);
        host.sdm.done(&["vm", "start", &vm.xml_file(), "--host", HOST_2, "--uri", &rig.migration_settings().0]);
        assert_eq!(discards(&rig.host(HOST_2).virsh(&["dumpxml", "web"])), expected);
    }
}

#[test]
fn a_job_is_not_pivoted_if_the_guest_was_resumed_and_paused_by_hand_during_its_scan() {
    let Some(rig) = slow_rig() else { return };
    let (host, vm) = (rig.host(HOST_1), guest_on_cold_tables(&rig, TABLES));
    let gate = host.gate("live.scan.started");
    let moving = rig.sdm.start(MOVE);
    gate.await_reached();
    host.virsh(&["resume", "web"]);
    vm.await_writes(10);
    host.virsh(&["suspend", "web"]);
    let second_start = host.gate("live.scan.noted");
    gate.open();
    second_start.await_reached();
    second_start.open();
    moving.finish().result();
    vm.await_writes(3);
    rig.verify(&[&vm]);
}

#[test]
fn a_commit_that_the_guard_cancels_leaves_no_lock_on_its_qcow2_base() {
    let Some(rig) = Rig::start(Layout { qemu: Qemu::Faulty, ..Layout::default() }) else { return };
    // A thin volume would be pulled.
    rig.sdm.done(&["disk", "create", "root", "--domain", "d1", "--size", "64M", "--format", "qcow2", "--preallocate"]);
    rig.sdm.done(&["snapshot", "create", "root", "top"]);
    let (host, vm) = (rig.host(HOST_1), rig.vm("web", &["root"]));
    host.start_vm(&vm);
    let mut gate = host.gate("live.scan.started");
    let deleting = rig.sdm.start(&["snapshot", "delete", "root", "top", "--yes"]);
    for _ in 0..2 {
        gate.await_reached();
        host.virsh(&["resume", "web"]);
        vm.await_writes(10);
        let resumed = host.gate("live.scan.resumed");
        gate.open();
        resumed.await_reached();
        gate = host.gate("live.scan.started");
        resumed.open();
    }
    assert_eq!(deleting.finish().refusal().reason(), "QEMU_FAULT");
    let disk = rig.sdm.done(&["disk", "show", "root"]);
    run("qemu-img", &["info", text_of(&disk["volumes"][0], "path")]);
    rig.verify(&[&vm]);
}

#[test]
fn an_upgraded_worker_does_not_pivot_the_job_of_one_without_the_guard() {
    let Some(mut rig) = slow_rig() else { return };
    let vm = guest_on_cold_tables(&rig, TABLES);
    // The first job is started again. The second is ready, so its move ends.
    for (step, to, is_moved) in [("live.mirror.started", DOMAIN_2, true), ("live.switch.noted", "d1", false)] {
        rig.cluster.kill(HOST_1);
        rig.start_worker_with(HOST_1, "live.unguarded-scan=skip");
        let gate = rig.host(HOST_1).gate(step);
        let moving = rig.sdm.start(&["disk", "move", "root", "--to", to]);
        gate.await_reached();
        vm.await_writes(10);
        rig.restart_worker(HOST_1);
        gate.open();
        let finished = moving.finish();
        assert_eq!(finished.code == 0, is_moved, "{finished:?}");
        vm.await_writes(3);
    }
    rig.verify(&[&vm]);
}

/// The guest writes during every scan, but is idle in between, where it would fill the added leaf's tables too.
fn run_with_an_added_leaf(command: &[&str], volumes: usize) -> Option<Value> {
    let rig = slow_rig()?;
    let (host, vm) = (rig.host(HOST_1), guest_on_cold_tables(&rig, MANY_TABLES));
    let events = host.start_program("virsh", &["event", "--event", "lifecycle", "--loop", "--timestamp"]);
    let added = host.gate("live.snapshot.taken");
    let running = rig.sdm.start(command);
    added.await_reached();
    vm.await_writes(3);
    host.make_idle(&vm);
    let scan = host.gate("live.scan.noted");
    added.open();
    within(COLD_COMMIT_TIMEOUT, "the scan of the added leaf", || {
        scan.is_reached().then_some(()).ok_or_else(String::new)
    });
    host.make_busy(&vm);
    scan.open();
    let result = running.finish().result();
    assert!(text_of(&result["transaction"]["outcome"], "warning").contains("leaf"), "{result}");
    let disk = await_volumes(&rig, volumes);
    send(events.pid(), Signal::INT);
    eprintln!("pauses in ms: {:?}", pauses_ms(&events.finish().stdout, "web"));
    vm.await_writes(3);
    rig.verify(&[&vm]);
    Some(disk)
}

#[test]
fn a_move_with_2000_cold_tables_adds_a_leaf_and_merges_it() {
    let Some(disk) = run_with_an_added_leaf(MOVE, 2) else { return };
    assert_eq!(disk["domain"], DOMAIN_2);
}

#[test]
#[ignore = "QEMU's commit reads the tables for minutes; .ci/long runs it"]
fn a_deletion_with_2000_cold_tables_adds_a_leaf_and_ends_as_the_raw_volume() {
    let Some(disk) = run_with_an_added_leaf(&["snapshot", "delete", "root", "top", "--yes"], 1) else { return };
    assert_eq!(disk["format"], "raw");
}

/// A running guest with the replica `r`, whose next sync loses writes because the guard trusts a faulty QEMU.
fn guest_with_an_unguarded_replica(rig: &mut Rig) -> Vm {
    let vm = rig.create_vm_with_size("web", &["root"], TABLES * BYTES_PER_TABLE);
    rig.sdm.done(&["replica", "create", "r", "--disks", "root", "--to", DOMAIN_2]);
    rig.sdm.done(&["replica", "sync", "r"]);
    rig.add_cold_tables(&vm);
    rig.host(HOST_1).start_vm(&vm);
    declare_backport(rig);
    vm
}

#[test]
fn a_sync_finds_lost_writes_although_the_vm_stops_and_the_worker_restarts_before_the_comparison() {
    let Some(mut rig) = slow_rig() else { return };
    guest_with_an_unguarded_replica(&mut rig);
    let gate = rig.host(HOST_1).gate("live.leaves.comparing");
    let syncing = rig.sdm.start(&["replica", "sync", "r"]);
    gate.await_reached();
    // A worker that sees the VM stop removes the note that its successor needs for the comparison; see limits.md.
    rig.cluster.kill(HOST_1);
    rig.host(HOST_1).virsh(&["destroy", "web"]);
    rig.start_worker(HOST_1);
    gate.open();
    assert_eq!(syncing.finish().refusal().reason(), "WRITES_LOST");
    assert_eq!(checks(&rig, "WRITES_LOST").len(), 1);
}

#[test]
fn a_sync_finds_the_writes_that_a_wrongly_trusted_qemu_has_lost_and_its_point_has_them() {
    let Some(mut rig) = slow_rig() else { return };
    let vm = guest_with_an_unguarded_replica(&mut rig);
    let gate = rig.host(HOST_1).gate("live.leaves.noted");
    let syncing = rig.sdm.start(&["replica", "sync", "r"]);
    gate.await_reached();
    let before = vm.acknowledged();
    gate.open();
    assert_eq!(syncing.finish().refusal().reason(), "WRITES_LOST");
    let point = text_of(&rig.sdm.done(&["replica", "show", "r"])["points"][1], "name").to_owned();
    assert_ne!(rig.missing_in_snapshot(&vm, "root", &format!("r.{point}"), &before), [], "QEMU has lost no write");
    assert_eq!(rig.missing_in_snapshot(&vm, "r.root", &point, &before), []);

    // The backport is still declared.
    let guarded = rig.host(HOST_1).gate("live.scan.noted");
    let other = rig.running_vm("other", &["data"]);
    let moving = rig.sdm.start(&["disk", "move", "data", "--to", DOMAIN_2]);
    guarded.await_reached();
    guarded.open();
    moving.finish().result();
    rig.verify_writes(&other);

    rig.sdm.done(&["gc", "run"]);
    let error = checks(&rig, "WRITES_LOST").pop().expect("an error");
    assert_eq!(error["severity"], "error");
    rig.sdm.done(&["vm", "stop", "web", "--force"]);
    let commands = text_of(&error, "hint").split('`').filter_map(|part| part.strip_prefix("sdm "));
    for command in commands.map(|command| command.replace("DOMAIN", "d1")) {
        let finished =
            rig.sdm.run(&command.split(' ').chain(command.contains("unhold").then_some("--yes")).collect::<Vec<_>>());
        assert_eq!(finished.code, 0, "{finished:?}");
    }
    rig.sdm.done(&["snapshot", "create", "root-restored", "restored"]);
    assert_eq!(rig.missing_in_snapshot(&vm, "root-restored", "restored", &before), []);
    assert_eq!(checks(&rig, "WRITES_LOST"), [] as [Value; 0]);
}
