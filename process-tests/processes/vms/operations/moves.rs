//! Tests moves of disks under a writing guest. A move that starts at `SLOW` would take hours, so it is certain to be
//! mirroring until the test lifts the limit.

use crate::commands::hints::follow;
use crate::images::noise;
use sdm_test_cluster::Started;
use sdm_test_cluster::request_id;
use sdm_test_cluster::rig::DISK_BYTES;
use sdm_test_cluster::rig::DOMAIN_1;
use sdm_test_cluster::rig::DOMAIN_2;
use sdm_test_cluster::rig::HOST_1;
use sdm_test_cluster::rig::HOST_2;
use sdm_test_cluster::rig::Layout;
use sdm_test_cluster::rig::Rig;
use sdm_test_cluster::rig::Vm;
use sdm_test_cluster::text_of;
use sdm_test_cluster::txn_history;
use sdm_test_processes::run;
use sdm_test_processes::text;
use sdm_test_processes::until;
use serde_json::Value;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

const SLOW: &str = "1KiB/s";

/// More than QEMU copies in the first burst of a limited job.
const NOISE_MIB: u64 = 32;

fn running_vm_with_data(rig: &Rig) -> Vm {
    let file = noise(rig.cluster.scratch().path(), "noise", NOISE_MIB);
    rig.sdm.done(&["disk", "import", text(&file), "--name", "root", "--domain", DOMAIN_1, "--format", "raw"]);
    let vm = rig.vm("web", &["root"]);
    rig.host(HOST_1).start_vm(&vm);
    vm
}

/// Returns the command and its transaction's id.
fn start_move(rig: &Rig, disk: &str, to: &str, options: &[&str]) -> (Started, String) {
    let id = request_id(&rig.cluster.sdm());
    (rig.cluster.sdm().start(&[&["disk", "move", disk, "--to", to, "--request-id", &id], options].concat()), id)
}

#[track_caller]
fn domain_of(rig: &Rig, disk: &str) -> String {
    text_of(&rig.cluster.sdm().done(&["disk", "show", disk]), "domain").to_owned()
}

#[track_caller]
fn leaf_of(rig: &Rig, disk: &str) -> Value {
    let shown = rig.cluster.sdm().done(&["disk", "show", disk]);
    shown["volumes"].as_array().and_then(|volumes| volumes.last()).expect("a disk has a leaf").clone()
}

/// libvirt's line about the block job of vda; empty if there is none.
fn block_job(rig: &Rig, vm: &Vm) -> String {
    rig.host(HOST_1).virsh(&["blockjob", vm.name(), "vda", "--raw", "--bytes"])
}

#[track_caller]
fn await_speed(rig: &Rig, vm: &Vm, bytes_per_second: u64) {
    until(&format!("the block job runs at {bytes_per_second} B/s"), || {
        let job = block_job(rig, vm);
        if job.split_whitespace().any(|word| word == format!("bandwidth={bytes_per_second}")) {
            Ok(())
        } else {
            Err(job)
        }
    });
}

#[track_caller]
fn await_released(rig: &Rig, vm: &Vm) {
    until("libvirt has released the VM", || match rig.host(HOST_1).state(vm) {
        Some(state) if !state.starts_with("shut off") => Err(state),
        Some(_) | None => Ok(()),
    });
}

#[test]
fn a_live_move_shows_progress_and_obeys_a_limit_a_pause_and_a_cancel() {
    let Some(mut rig) = Rig::start(Layout::default()) else { return };
    let (vm, sdm) = (running_vm_with_data(&rig), rig.cluster.sdm());

    let (command, id) = start_move(&rig, "root", DOMAIN_2, &["--limit", SLOW]);
    await_speed(&rig, &vm, 1024);
    sdm.done(&["job", "pause", &id]);
    await_speed(&rig, &vm, 1);
    sdm.done(&["job", "cancel", &id, "--reason", "wrong disk"]);
    command.finish().refusal().states(8, "ABORTED", &["wrong disk"]);
    assert_eq!((block_job(&rig, &vm).as_str(), domain_of(&rig, "root").as_str()), ("", DOMAIN_1));

    let (command, id) = start_move(&rig, "root", DOMAIN_2, &["--limit", SLOW]);
    await_speed(&rig, &vm, 1024);
    until("the job shows its progress", || {
        let progress = sdm.done(&["job", "show", &id])["progress"].clone();
        let bytes = |key: &str| progress[key].as_u64().unwrap_or(0);
        let is_shown = (1..bytes("total_bytes")).contains(&bytes("done_bytes"));
        if is_shown { Ok(()) } else { Err(progress.to_string()) }
    });
    // The next attempt finds the job of the first.
    rig.cluster.kill(HOST_1);
    await_speed(&rig, &vm, 1024);
    rig.start_worker(HOST_1);
    sdm.done(&["job", "limit", &id, "2KiB/s"]);
    await_speed(&rig, &vm, 2048);
    sdm.done(&["job", "limit", &id, "none"]);
    command.finish().result();
    assert_eq!(domain_of(&rig, "root"), DOMAIN_2);
    rig.collect_garbage();
    vm.await_writes(3);
    rig.verify(&[&vm]);
}

#[test]
fn a_live_move_keeps_snapshots_sizes_and_allocation() {
    let Some(rig) = Rig::start(Layout::default()) else { return };
    let (sdm, size) = (&rig.sdm, DISK_BYTES.to_string());
    let create = |name, more: &[&str]| sdm.done(&[&["disk", "create", name, "--domain", DOMAIN_1], more].concat());
    create("chain", &["--size", &size, "--format", "qcow2"]);
    create("thin", &["--size", &(DISK_BYTES + 512).to_string(), "--format", "raw"]);
    create("full", &["--size", &size, "--format", "raw", "--preallocate"]);
    let vm = rig.vm("web", &["chain", "thin", "full"]);
    rig.host(HOST_1).start_vm(&vm);
    let before = vm.acknowledged();
    sdm.done(&["snapshot", "create", "chain", "first"]);
    for disk in ["chain", "full"] {
        sdm.done(&["disk", "resize", disk, &(2 * DISK_BYTES).to_string()]);
    }
    let allocated = |disk| std::fs::metadata(text_of(&leaf_of(&rig, disk), "path")).expect("it exists").blocks() * 512;
    assert!(allocated("full") >= 2 * DISK_BYTES, "the growth reserved the new blocks");

    for disk in &vm.disks {
        let leaf = leaf_of(&rig, disk);
        sdm.done(&["disk", "move", disk, "--to", DOMAIN_2]);
        for key in ["id", "format", "virtual_size"] {
            assert!(!leaf[key].is_null() && leaf_of(&rig, disk)[key] == leaf[key], "{key} of {leaf}");
        }
    }
    assert!(allocated("thin") < DISK_BYTES / 2, "{} bytes", allocated("thin"));
    assert!(allocated("full") >= 2 * DISK_BYTES, "{} bytes", allocated("full"));
    assert_eq!(rig.missing_in_snapshot(&vm, "chain", "first", &before), []);
    rig.collect_garbage();
    vm.await_writes(3);
    assert_eq!(sdm.run(&["domain", "check", DOMAIN_2]).code, 0);
    rig.verify(&[&vm]);

    // oVirt cannot delete a directory that has a file of sdm.
    let mark = Path::new(text_of(&leaf_of(&rig, "thin"), "path")).with_file_name(".sdm.switch");
    assert!(mark.exists());
    sdm.done(&["domain", "maintenance", DOMAIN_2]);
    sdm.done(&["domain", "detach", DOMAIN_2, "--yes"]);
    assert!(!mark.exists());
}

#[test]
fn a_target_that_fills_up_ends_the_move_and_leaves_nothing() {
    let Some(rig) = Rig::start(Layout { small_second_domain: Some(96 << 20), ..Layout::default() }) else { return };
    let (vm, host) = (running_vm_with_data(&rig), rig.host(HOST_1));
    // The worker must not look at the target before it is full for good, or free space while it is being filled.
    let started = host.gate("live.mirror.started");
    let (command, id) = start_move(&rig, "root", DOMAIN_2, &["--limit", SLOW]);
    started.await_reached();
    await_speed(&rig, &vm, 1024);
    let filler = rig.cluster.path(DOMAIN_2).join("filler");
    let fill = || {
        let mut file = std::fs::File::create(&filler).expect("it is created");
        // The file system frees its reservations when it writes the data out.
        for _ in 0..3 {
            assert!(std::io::copy(&mut std::io::repeat(1), &mut file).is_err());
            file.sync_all().expect("it is synced");
        }
    };
    fill();
    rig.sdm.done(&["job", "limit", &id, "none"]);
    started.open();

    let refused = command.finish().refusal();
    assert_eq!(refused.reason(), "NO_SPACE", "{}", refused.message());
    assert_eq!((block_job(&rig, &vm).as_str(), domain_of(&rig, "root").as_str()), ("", DOMAIN_1));
    assert_eq!(rig.collect_garbage(), [] as [Value; 0]);
    host.await_state(&vm, "running");
    vm.await_writes(3);
    std::fs::remove_file(&filler).expect("it is removed");

    // A full target does not keep a dead VM's disk locked.
    let gate = host.gate("live.switch.suspended");
    // A report of the full domain can still arrive, even after a dry run has passed.
    let command = until("the domain's space is known again", || {
        let (mut command, _) = start_move(&rig, "root", DOMAIN_2, &[]);
        until("the move reaches its switch or ends", || {
            if gate.is_reached() || !command.is_running() { Ok(()) } else { Err("it runs".to_owned()) }
        });
        if gate.is_reached() {
            return Ok(command);
        }
        let refused = command.finish().refusal();
        assert_eq!(refused.reason(), "NO_SPACE", "{}", refused.message());
        Err(refused.message().to_owned())
    });
    fill();
    host.kill_qemu(&vm);
    // As long as libvirt shows the VM, the worker may blame the full target for the end of the job.
    await_released(&rig, &vm);
    gate.open();
    assert_eq!(command.finish().refusal().reason(), "VM_NOT_RUNNING");
    std::fs::remove_file(&filler).expect("it is removed");
    rig.verify(&[&vm]);
}

#[test]
fn a_guest_does_not_switch_to_a_copy_that_another_program_has_changed() {
    let Some(rig) = Rig::start(Layout::default()) else { return };
    let (vm, host) = (rig.running_vm("web", &["root"]), rig.host(HOST_1));
    rig.sdm.done(&["snapshot", "create", "root", "first"]);
    let volumes = rig.sdm.done(&["disk", "show", "root"])["volumes"].take();
    let replace = r#"cp "$1" "$1.new" && mv "$1.new" "$1""#;
    let overwrite = r#"dd if=/dev/urandom of="$1" bs=512 count=1 conv=notrunc status=none"#;
    for (volume, script) in [(0, overwrite), (1, replace), (1, overwrite)] {
        let gate = host.gate("live.mirror.ready");
        let (command, _) = start_move(&rig, "root", DOMAIN_2, &[]);
        gate.await_reached();
        let copy = run("find", &[text(&rig.domain_dir(DOMAIN_2)), "-name", text_of(&volumes[volume], "id")]);
        run("sh", &["-c", script, "sh", copy.trim()]);
        gate.open();
        let refused = command.finish().refusal();
        assert!(refused.message().contains("another program has changed"), "{script}: {}", refused.message());
        assert_eq!(rig.collect_garbage(), [] as [Value; 0]);
        vm.await_writes(3);
    }
    assert_eq!(domain_of(&rig, "root"), DOMAIN_1);
    rig.verify(&[&vm]);
}

#[test]
fn a_foreign_block_job_refuses_every_operation_and_is_not_touched() {
    let Some(rig) = Rig::start(Layout::default()) else { return };
    let (vm, host) = (running_vm_with_data(&rig), rig.host(HOST_1));
    let copy = rig.cluster.path("copy.raw");
    host.virsh(&["blockcopy", vm.name(), "vda", text(&copy), "--transient-job", "--bandwidth", "777", "--bytes"]);
    for line in [
        &["disk", "move", "root", "--to", DOMAIN_2][..],
        &["snapshot", "create", "root", "first"],
        &["disk", "resize", "root", "1G"],
    ] {
        let refused = rig.sdm.refused(line);
        assert_eq!(refused.reason(), "BLOCK_JOB_ACTIVE", "{line:?}: {}", refused.message());
        assert!(refused.hint().contains("virsh blockjob web vda --abort"), "{}", refused.hint());
        await_speed(&rig, &vm, 777);
    }
    host.virsh(&["blockjob", "web", "vda", "--abort"]);
    rig.sdm.done(&["disk", "move", "root", "--to", DOMAIN_2]);
    vm.await_writes(3);
    rig.verify(&[&vm]);
}

#[test]
fn a_suspended_guest_holds_up_neither_an_abort_nor_a_drain() {
    let Some(rig) = Rig::start(Layout::default()) else { return };
    let (vm, host) = (rig.running_vm("web", &["root"]), rig.host(HOST_1));
    rig.sdm.done(&["disk", "create", "spare", "--domain", DOMAIN_1, "--size", "8MiB"]);
    host.virsh(&["suspend", "web"]);
    let (command, id) = start_move(&rig, "root", DOMAIN_2, &[]);
    until("the mirror is ready", || {
        let xml = host.virsh(&["dumpxml", "web"]);
        if xml.contains("ready='yes'") { Ok(()) } else { Err(xml) }
    });
    rig.sdm.done(&["txn", "abort", &id]);
    assert_eq!(command.finish().refusal().reason(), "ABORTED");

    let drain = rig.sdm.run(&["domain", "drain", DOMAIN_1, "--to", DOMAIN_2]);
    assert!(drain.code == 5 && drain.stdout.contains("GUEST_PAUSED"), "{drain:?}");
    assert_eq!([domain_of(&rig, "root"), domain_of(&rig, "spare")], [DOMAIN_1, DOMAIN_2]);
    host.virsh(&["resume", "web"]);
    vm.await_writes(3);
    rig.verify(&[&vm]);
}

#[test]
fn a_migration_does_not_wait_for_a_move_that_needs_its_vm() {
    let Some(rig) = Rig::start(Layout::two_hosts()) else { return };
    let (vm, host) = (running_vm_with_data(&rig), rig.host(HOST_1));
    // While the move copies the snapshot, libvirt has no block job for which it would refuse the migration itself.
    rig.sdm.done(&["snapshot", "create", "root", "first"]);
    let (command, id) = start_move(&rig, "root", DOMAIN_2, &["--limit", SLOW]);
    until(
        "the move copies",
        || if rig.sdm.run(&["job", "show", &id]).code == 0 { Ok(()) } else { Err("no job".into()) },
    );
    let migration = host.migrate(&vm, rig.host(HOST_2), &[]).finish();
    assert!(migration.stderr.contains("LOCKED"), "{migration:?}");
    assert!(!rig.cluster.read_log(HOST_2).contains("the start of a VM waits"));
    rig.sdm.done(&["job", "limit", &id, "none"]);
    command.finish().result();
    rig.verify(&[&vm]);
}

#[test]
fn ten_disks_of_one_vm_move_at_once() {
    let Some(rig) = Rig::start(Layout::default()) else { return };
    let disks = ["d-0", "d-1", "d-2", "d-3", "d-4", "d-5", "d-6", "d-7", "d-8", "d-9"];
    let vm = rig.create_vm("web", &disks);
    // The BIOS needs more memory for so many disks.
    rig.sdm.done(&["vm", "start", &vm.write_file("large.xml", &vm.xml().replace(">16</memory>", ">64</memory>"))]);
    vm.await_writes(3);
    let commands = disks.map(|disk| rig.sdm.start(&["disk", "move", disk, "--to", DOMAIN_2]));
    for (command, disk) in commands.into_iter().zip(disks) {
        command.finish().result();
        assert_eq!(domain_of(&rig, disk), DOMAIN_2);
    }
    vm.await_writes(3);
    rig.verify(&[&vm]);
}

#[test]
fn the_pivot_decides_when_qemu_dies_in_the_switch() {
    let Some(rig) = Rig::start(Layout::default()) else { return };
    let (vm, host) = (rig.create_large_vm("web", &["root"]), rig.host(HOST_1));
    // A qcow2 target lacks writes until it is flushed.
    rig.sdm.done(&["snapshot", "create", "root", "first"]);
    rig.add_cold_tables(&vm);
    for (step, to, winner) in
        [("noted", DOMAIN_2, DOMAIN_1), ("pivoted", DOMAIN_2, DOMAIN_2), ("marked", DOMAIN_1, DOMAIN_1)]
    {
        host.start_vm(&vm);
        let gate = host.gate(&format!("live.switch.{step}"));
        let (command, _) = start_move(&rig, "root", to, &[]);
        gate.await_reached();
        host.kill_qemu(&vm);
        gate.open();
        let finished = command.finish();
        assert_eq!(
            (finished.code == 0, domain_of(&rig, "root").as_str()),
            (winner == to, winner),
            "{step}: {finished:?}"
        );
        rig.await_run_ended(&vm);
        rig.verify_writes(&vm);
    }
    rig.verify(&[&vm]);
}

#[test]
fn a_resume_by_hand_in_the_switch_loses_no_write() {
    let Some(rig) = Rig::start(Layout::default()) else { return };
    let (vm, host) = (rig.running_vm("web", &["root"]), rig.host(HOST_1));
    let resume_after = |step: &str, to: &str| {
        let gate = host.gate(&format!("live.switch.{step}"));
        let (command, _) = start_move(&rig, "root", to, &[]);
        gate.await_reached();
        host.virsh(&["resume", vm.name()]);
        vm.await_writes(3);
        (gate, command)
    };
    for (step, to) in [("suspended", DOMAIN_2), ("pivoted", DOMAIN_1)] {
        let (gate, command) = resume_after(step, to);
        gate.open();
        command.finish().result();
        vm.await_writes(3);
    }
    host.make_idle(&vm);
    rig.verify_writes(&vm);
    host.make_busy(&vm);

    let (gate, command) = resume_after("pivoted", DOMAIN_2);
    host.kill_qemu(&vm);
    gate.open();
    command.finish().result();
    rig.await_run_ended(&vm);
    rig.verify(&[&vm]);
}

#[test]
fn a_guest_that_is_resumed_and_stopped_while_its_worker_is_dead_loses_no_write() {
    let Some(mut rig) = Rig::start(Layout::fixed_qemu()) else { return };
    let vm = rig.create_vm_with_size("web", &["root"], DISK_BYTES);
    rig.sdm.done(&["snapshot", "create", "root", "first"]);
    let move_disk = ["disk", "move", "root", "--to", DOMAIN_2];
    let commit = ["snapshot", "delete", "root", "first", "--yes"];
    let sync = ["replica", "sync", "r"];
    for (command, step) in [(&move_disk[..], "switch"), (&commit, "switch"), (&sync, "leaves")] {
        rig.host(HOST_1).start_vm(&vm);
        if command == sync {
            rig.sdm.done(&["replica", "create", "r", "--disks", "root", "--to", DOMAIN_1]);
            rig.sdm.done(&sync);
        }
        let gate = rig.host(HOST_1).gate(&format!("live.{step}.pivoted"));
        let started = rig.sdm.start(command);
        gate.await_reached();
        started.kill();
        rig.cluster.kill(HOST_1);
        gate.open();
        rig.host(HOST_1).virsh(&["resume", vm.name()]);
        vm.await_writes(20);
        rig.host(HOST_1).kill_qemu(&vm);
        await_released(&rig, &vm);
        rig.start_worker(HOST_1);
        rig.await_run_ended(&vm);
        rig.await_transactions();
        rig.verify_writes(&vm);
    }
    assert_eq!(domain_of(&rig, "root"), DOMAIN_2);
    rig.sync_and_compare(&["root"]);
}

#[test]
fn a_guest_is_not_resumed_after_a_pivot_that_libvirtd_did_not_record_before_it_died() {
    let Some(rig) = Rig::start(Layout::default()) else { return };
    let (vm, host) = (rig.running_vm("web", &["root"]), rig.host(HOST_1));
    let suspended = host.gate("live.switch.suspended");
    let (command, id) = start_move(&rig, "root", DOMAIN_2, &[]);
    suspended.await_reached();
    let record = std::fs::read(host.path("/run/libvirt/qemu/web.xml")).expect("libvirt has a record");
    let pivoted = host.gate("live.switch.pivoted");
    suspended.open();
    pivoted.await_reached();
    host.kill_libvirtd();
    std::fs::write(host.path("/run/libvirt/qemu/web.xml"), record).expect("the record is put back");
    host.restart_libvirtd();
    pivoted.open();
    until("the transaction needs an operator", || {
        let history = txn_history(&rig.sdm, &id).1.join("\n");
        if history.contains("that libvirt does not show") { Ok(()) } else { Err(history) }
    });
    assert_eq!(host.state(&vm).as_deref(), Some("paused (user)"));
    host.kill_qemu(&vm);
    assert_eq!(command.finish().refusal().reason(), "VM_NOT_RUNNING");
    assert_eq!(domain_of(&rig, "root"), DOMAIN_1);
    rig.await_run_ended(&vm);
    rig.verify_writes(&vm);
}

#[test]
fn a_worker_that_dies_in_the_switch_finishes_it_without_a_quorum() {
    let Some(mut rig) = Rig::start(Layout::default()) else { return };
    let vm = rig.running_large_vm("web", &["root"]);
    let member = rig.cluster.leader();
    for (step, to) in [("suspended", DOMAIN_2), ("pivoted", DOMAIN_1)] {
        let gate = rig.host(HOST_1).gate(&format!("live.switch.{step}"));
        let (command, _) = start_move(&rig, "root", to, &[]);
        gate.await_reached();
        command.kill();
        rig.cluster.kill(HOST_1);
        rig.cluster.kill_members();
        gate.open();
        rig.host(HOST_1).await_state(&vm, "paused (user)");

        rig.cluster.start_node(HOST_1);
        vm.await_writes(3);
        rig.cluster.start_node(&member);
        rig.cluster.await_members(1);
        rig.await_transactions();
        assert_eq!(domain_of(&rig, "root"), to);
        let directory = Path::new(text_of(&leaf_of(&rig, "root"), "path")).with_file_name("");
        let names = std::fs::read_dir(&directory).expect("it is listed").flatten().map(|entry| entry.file_name());
        assert_eq!(names.filter(|name| name.to_string_lossy().contains("switch")).collect::<Vec<_>>(), [".sdm.switch"]);
    }
    rig.verify(&[&vm]);
}

#[test]
fn a_switch_waits_for_a_guest_that_somebody_else_paused() {
    let Some(rig) = Rig::start(Layout::default()) else { return };
    let (vm, host) = (rig.running_vm("web", &["root"]), rig.host(HOST_1));
    host.virsh(&["suspend", vm.name()]);
    let (command, id) = start_move(&rig, "root", DOMAIN_2, &[]);
    until("the transaction says why it waits", || {
        let is_known = rig.sdm.run(&["txn", "show", &id]).code == 0;
        let history = if is_known { txn_history(&rig.sdm, &id).1.join("\n") } else { String::new() };
        if history.contains("VM web is paused") { Ok(()) } else { Err(history) }
    });
    assert_eq!(host.state(&vm).as_deref(), Some("paused (user)"));
    host.virsh(&["resume", vm.name()]);
    command.finish().result();
    vm.await_writes(3);
    rig.verify(&[&vm]);
}

#[test]
fn the_hint_moves_the_linked_clone_of_a_running_vm() {
    let Some(rig) = Rig::start(Layout::default()) else { return };
    let sdm = &rig.sdm;
    sdm.done(&["disk", "create", "gold", "--domain", DOMAIN_1, "--size", &DISK_BYTES.to_string()]);
    sdm.done(&["disk", "clone", "gold", "root", "--linked"]);
    let vm = rig.vm("web", &["root"]);
    rig.host(HOST_1).start_vm(&vm);

    let refused = sdm.refused(&["disk", "move", "root", "--to", DOMAIN_2]);
    refused.says(5, "SHARED_VOLUME", &["root", "gold"]);
    follow(sdm, refused.hint(), "sdm vm stop");
    follow(sdm, refused.hint(), "sdm disk flatten");
    rig.host(HOST_1).start_vm(&vm);
    follow(sdm, refused.hint(), "sdm disk move");
    assert_eq!(domain_of(&rig, "root"), DOMAIN_2);
    vm.await_writes(3);
    rig.verify(&[&vm]);
}
