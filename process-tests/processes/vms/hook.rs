//! Tests libvirt's hook, the stable paths, and the worker's comparison of its runs with libvirt's VMs.

use crate::commands::confirmations::at_terminal;
use crate::membership::scheduled_backups::await_check;
use sdm_demo_support::guest::data_disk;
use sdm_test_cluster::Finished;
use sdm_test_cluster::rig::HOST_1;
use sdm_test_cluster::rig::HOST_2;
use sdm_test_cluster::rig::Layout;
use sdm_test_cluster::rig::LibvirtHost;
use sdm_test_cluster::rig::Rig;
use sdm_test_cluster::rig::Vm;
use sdm_test_cluster::text_of;
use sdm_test_processes::run;
use sdm_test_processes::text;
use sdm_test_processes::until;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

/// Checks that the command failed with the hook's line for this reason, and that the line has all `mentions`.
#[track_caller]
pub(super) fn assert_refused(finished: &Finished, reason: &str, mentions: &[&str]) {
    let line = finished.stderr.lines().find(|line| line.contains(&format!("sdm: {reason}: ")));
    let line = line.filter(|_| finished.code != 0).unwrap_or_else(|| panic!("no {reason}: {finished:?}"));
    for mention in mentions.iter().chain(&["; hint: "]) {
        assert!(line.contains(mention), "{mention:?} is missing: {finished:?}");
    }
}

/// Runs `action` while a second hook, which libvirt runs after sdm's, fails every start.
pub(super) fn with_failing_start(host: &LibvirtHost, action: impl FnOnce() -> Finished) {
    let hook = host.path("/etc/libvirt/hooks/qemu.d/test-failure");
    std::fs::write(&hook, "#!/bin/sh\n[ \"$2\" != start ]\n").expect("it is written");
    std::fs::set_permissions(&hook, PermissionsExt::from_mode(0o755)).expect("it is executable");
    let finished = action();
    assert!(finished.code != 0 && finished.stderr.contains("test-failure"), "{finished:?}");
    std::fs::remove_file(hook).expect("it is removed");
}

/// The link of a disk, as the test reaches it.
pub(super) fn link_of(rig: &Rig, host: &str, disk: &str) -> PathBuf {
    let shown = rig.cluster.sdm().done(&["disk", "show", disk]);
    rig.host(host).path(&format!("/run/sdm/{}/{}", text_of(&shown, "domain_id"), text_of(&shown, "id")))
}

#[track_caller]
pub(super) fn await_no_link(rig: &Rig, host: &str, disk: &str) {
    let link = link_of(rig, host, disk);
    until("the link is gone", || link.read_link().map_or(Ok(()), |target| Err(target.display().to_string())));
}

#[track_caller]
pub(super) fn await_log(rig: &Rig, host: &str, expected: &str) {
    until(
        expected,
        || if rig.cluster.read_log(host).contains(expected) { Ok(()) } else { Err("not logged".to_owned()) },
    );
}

fn create(host: &LibvirtHost, vm: &Vm, xml: &str) -> Finished {
    host.try_virsh(&["create", &vm.write_file("changed.xml", xml)])
}

#[test]
fn a_refused_start_beside_a_running_guest_names_the_holder_and_ends_no_run() {
    let Some(rig) = Rig::start(Layout::two_hosts()) else { return };
    let (first, second) = (rig.host(HOST_1), rig.host(HOST_2));
    let (vm, other) = (rig.create_vm("web", &["root"]), rig.create_vm("other", &["spare"]));
    first.start_vm_with_virsh(&vm);
    let attachments = rig.sdm.done(&["disk", "attachments", "root"])["items"].clone();

    assert_refused(&create(second, &vm, &vm.virsh_xml(&rig.sdm)), "VM_RUNNING", &["web", HOST_1]);
    let both = rig.vm("both", &["spare", "root"]);
    for host in [first, second] {
        assert_refused(&create(host, &both, &both.virsh_xml(&rig.sdm)), "VM_RUNNING", &["root", "web", HOST_1]);
    }

    assert_eq!(rig.sdm.done(&["disk", "attachments", "root"])["items"], attachments);
    assert!(link_of(&rig, HOST_1, "root").is_dir() && !link_of(&rig, HOST_2, "root").is_symlink());
    // The refused VM has kept none of its disks.
    second.start_vm_with_virsh(&other);
    vm.await_writes(3);
    first.virsh(&["destroy", "web"]);
    await_no_link(&rig, HOST_1, "root");
    second.start_vm_with_virsh(&vm);
    rig.verify(&[&vm, &other]);
}

#[test]
fn a_stale_or_dangerous_definition_is_refused() {
    let Some(rig) = Rig::start(Layout::default()) else { return };
    let (host, vm) = (rig.host(HOST_1), rig.create_vm("-web; hint 'x'", &["root"]));
    let (id, stale) = (vm.guest.id.to_string(), vm.virsh_xml(&rig.sdm));
    host.virsh(&["define", &vm.write_file("stale.xml", &stale)]);
    rig.sdm.done(&["snapshot", "create", "root", "first"]);
    assert_refused(&host.try_virsh(&["start", &id]), "STALE_DEFINITION", &["root", "sdm disk xml root"]);
    host.virsh(&["undefine", &id]);

    let xml = vm.virsh_xml(&rig.sdm);
    let (start, end) = (xml.find("<backingStore").unwrap(), xml.rfind("</backingStore>").unwrap());
    let below = &xml[start..end + "</backingStore>".len()];
    let foreign = rig.cluster.path("foreign.qcow2");
    run("qemu-img", &["create", "-q", "-f", "qcow2", text(&foreign), "64M"]);
    let source = format!("<source file='{}'/>", text(&foreign));
    let overlay = format!("<disk><driver type='qcow2'/>{source}{below}<target dev='vda'/></disk>");
    let under = format!("<backingStore type='file'><format type='qcow2'/>{source}<backingStore/></backingStore>");
    for (changed, reason, mention) in [
        (xml.replace("'qcow2'", "'raw'").replace(below, ""), "STALE_DEFINITION", "format"),
        // Only `start` sees that libvirt has not opened the parent.
        (xml.replace(below, "<backingStore/>"), "STALE_DEFINITION", "libvirt found"),
        (xml.replace(below, &under), "BAD_VM_DEFINITION", "backing file"),
        (vm.guest.xml_with(&overlay), "BAD_VM_DEFINITION", "overlay"),
        (xml.replace(below, "<transient/>"), "BAD_VM_DEFINITION", "<transient/>"),
        (xml.replace("cache='none'", "cache='unsafe'"), "BAD_VM_DEFINITION", "unsafe"),
        (stale.replace("<boot order='2'/>", "<shareable/>"), "BAD_VM_DEFINITION", "<shareable/>"),
    ] {
        assert_refused(&create(host, &vm, &changed), reason, &[mention]);
    }
    rig.await_run_ended(&vm);

    // A definition may leave it to libvirt to find the backing chain.
    assert_eq!(create(host, &vm, &xml.replace(below, "")).code, 0);
    vm.await_writes(3);
    host.virsh(&["destroy", &id]);
    rig.verify(&[&vm]);
}

#[test]
fn a_vm_without_sdm_disks_is_not_affected_when_sdm_is_down_broken_or_removed() {
    let Some(mut rig) = Rig::start(Layout::default()) else { return };
    let vm = rig.create_vm("web", &["root"]);
    let xml = vm.virsh_xml(&rig.sdm);
    rig.host(HOST_1).start_vm_with_virsh(&vm);
    rig.cluster.kill(HOST_1);
    let host = rig.host(HOST_1);
    let (plain, image) = (rig.vm("plain", &[]), rig.cluster.path("plain.raw"));
    std::fs::File::create(&image).unwrap().set_len(64 << 20).unwrap();
    let disk = format!("<disk><source file='{}'/><target dev='vda' bus='virtio'/></disk>", text(&image));
    let described = "<description>not file='/run/sdm/x'</description><memory";
    let plain_xml = plain.guest.xml_with(&data_disk(0, &disk)).replace("<memory", described);
    let second = rig.vm("second", &[]);
    let second_xml = xml.replace("web", "second").replace(&vm.guest.id.to_string(), &second.guest.id.to_string());

    std::fs::create_dir(host.path("/etc/sdm")).unwrap();
    std::fs::write(host.path("/etc/sdm/sdm.toml"), "not = [toml").unwrap();
    assert_refused(&create(host, &second, &second_xml), "VMS_DISABLED", &["vms = true"]);
    let (installed, removed) = (host.path("/usr/bin/sdm"), host.path("/usr/bin/sdm.removed"));
    std::fs::rename(&installed, &removed).unwrap();
    assert_refused(&create(host, &second, &second_xml), "VMS_DISABLED", &["is missing"]);
    assert_eq!(create(host, &plain, &plain_xml).code, 0);
    host.restart_libvirtd();
    plain.await_writes(3);
    vm.await_writes(3);
    host.virsh(&["destroy", "plain"]);

    std::fs::rename(removed, installed).unwrap();
    std::fs::remove_file(host.path("/etc/sdm/sdm.toml")).unwrap();
    rig.start_worker(HOST_1);
    rig.verify(&[&vm]);
}

#[test]
fn libvirtd_and_the_worker_restart_without_quorum_and_the_guest_continues() {
    let Some(mut rig) = Rig::start(Layout::default()) else { return };
    let (vm, other) = (rig.create_vm("web", &["root"]), rig.create_vm("other", &["spare"]));
    let (link, other_xml) = (link_of(&rig, HOST_1, "root"), other.virsh_xml(&rig.sdm));
    rig.host(HOST_1).start_vm_with_virsh(&vm);
    let since = rig.run_of(&vm).expect("it runs")["since_ms"].clone();

    rig.cluster.kill_members();
    rig.cluster.kill(HOST_1);
    rig.cluster.start_node(HOST_1);
    let host = rig.host(HOST_1);
    host.restart_libvirtd();
    until("the worker answers the hook", || match create(host, &other, &other_xml) {
        refused if refused.stderr.contains("VMS_DISABLED") => Err(refused.stderr),
        _ => Ok(()),
    });
    assert_refused(&create(host, &other, &other_xml), "NO_QUORUM", &["sdm status"]);
    vm.await_writes(3);
    assert!(link.is_dir());

    for member in rig.cluster.member_names() {
        rig.cluster.start_node(&member);
    }
    rig.cluster.await_members(1);
    await_log(&rig, HOST_1, "connected to a member");
    rig.cluster.await_worker(HOST_1);
    assert_eq!(rig.run_of(&vm).expect("it runs")["since_ms"], since);
    rig.verify(&[&vm]);
}

#[test]
fn a_run_ends_after_libvirtd_or_the_worker_has_missed_the_end() {
    let Some(mut rig) = Rig::start(Layout::default()) else { return };
    let (host, vm) = (rig.host(HOST_1), rig.create_vm("web", &["root"]));
    host.start_vm_with_virsh(&vm);
    host.kill_libvirtd();
    host.kill_qemu(&vm);
    // A new worker compares at once.
    rig.restart_worker(HOST_1);
    await_log(&rig, HOST_1, "libvirt does not answer");
    assert!(rig.run_of(&vm).is_some(), "only libvirt can tell that the VM has stopped");
    let check = await_check(&rig.sdm, "LIBVIRT_UNAVAILABLE", true);
    assert_eq!(rig.sdm.done(&["vm", "show", "web"])["health"]["message"], check["message"]);
    rig.host(HOST_1).restart_libvirtd();
    rig.await_run_ended(&vm);
    await_check(&rig.sdm, "LIBVIRT_UNAVAILABLE", false);

    rig.host(HOST_1).start_vm_with_virsh(&vm);
    rig.cluster.kill(HOST_1);
    rig.host(HOST_1).virsh(&["destroy", "web"]);
    assert!(rig.run_of(&vm).is_some());
    rig.start_worker(HOST_1);
    await_no_link(&rig, HOST_1, "root");
    rig.verify(&[&vm]);
}

#[test]
fn a_start_waits_for_a_lock_and_survives_a_restart_of_the_worker() {
    let Some(mut rig) = Rig::start(Layout::default()) else { return };
    let vm = rig.create_vm("web", &["root"]);
    let (file, flag) = (vm.virsh_xml_file(&rig.sdm), rig.cluster.path("locked"));
    let script = ": >\"$0\"; while [ -e \"$0\" ]; do sleep 0.05; done";
    let holder = rig.cluster.sdm().start(&["lock", "acquire", "disk/root", "--", "sh", "-c", script, text(&flag)]);
    until("the lock is held", || if flag.exists() { Ok(()) } else { Err("it is not".to_owned()) });

    let held = rig.host(HOST_1).hook_gate("prepare");
    let starting = rig.host(HOST_1).start_program("virsh", &["create", &file]);
    await_log(&rig, HOST_1, "the start of a VM waits");
    std::fs::remove_file(&flag).unwrap();
    assert_eq!(holder.finish().code, 0);
    held.await_reached();
    assert!(link_of(&rig, HOST_1, "root").is_dir());
    rig.restart_worker(HOST_1);
    held.open();
    let started = starting.finish();
    assert_eq!(started.code, 0, "{started:?}");
    vm.await_writes(3);
    rig.verify(&[&vm]);
}

#[test]
fn a_restore_works_after_a_failed_one_but_not_after_a_revert_or_another_boot() {
    let Some(rig) = Rig::start(Layout::default()) else { return };
    let (host, vm) = (rig.host(HOST_1), rig.create_vm("web", &["root"]));
    let saved = rig.cluster.path("web.saved");
    rig.sdm.done(&["snapshot", "create", "root", "empty"]);
    host.start_vm_with_virsh(&vm);
    host.virsh(&["save", "web", text(&saved)]);
    rig.await_run_ended(&vm);
    with_failing_start(host, || host.try_virsh(&["restore", text(&saved)]));
    host.virsh(&["restore", text(&saved)]);
    vm.await_writes(3);
    host.virsh(&["destroy", "web"]);
    assert_refused(&host.try_virsh(&["restore", text(&saved)]), "SAVED_STATE_STALE", &["web", "root"]);
    rig.verify_writes(&vm);

    host.start_vm_with_virsh(&vm);
    host.virsh(&["save", "web", text(&saved)]);
    rig.await_run_ended(&vm);
    rig.sdm.done(&["snapshot", "revert", "root", "empty", "--yes", "--discard-saved"]);
    vm.forget_writes_after(0);
    assert_refused(&host.try_virsh(&["restore", text(&saved)]), "STALE_DEFINITION", &["root"]);
    let current = vm.virsh_xml_file(&rig.sdm);
    assert_refused(&host.try_virsh(&["restore", text(&saved), "--xml", &current]), "SAVED_STATE_STALE", &["root"]);
    host.start_vm_with_virsh(&vm);
    rig.verify(&[&vm]);
}

#[test]
fn a_saved_vm_is_shown_as_saved_and_its_start_asks_or_warns() {
    let Some(rig) = Rig::start(Layout::default()) else { return };
    let (host, vm) = (rig.host(HOST_1), rig.create_vm("web", &["root"]));
    rig.sdm.done(&["vm", "define", &vm.xml_file()]);
    host.start_vm(&vm);
    let file = rig.cluster.path("web.saved");
    let show = || rig.sdm.done(&["vm", "show", "web"]);
    let save = || {
        host.virsh(&["save", "web", text(&file)]);
        until("the VM is saved", || (show()["saved"] == true).then_some(()).ok_or_else(|| show().to_string()));
    };
    save();
    assert!(rig.sdm.run_for_people(&["vm", "list"]).stdout.contains("stopped (saved)"));

    let declined = at_terminal(&host.sdm, "vm start web", "n\n");
    assert!(declined.requested && declined.code == 2 && declined.screen.contains("virsh restore"), "{declined:?}");
    host.virsh(&["restore", text(&file)]);
    save();

    let started = host.sdm.run_for_people(&["vm", "start", "web"]);
    assert!(started.code == 0 && started.stderr.contains("discards that memory"), "{started:?}");
    host.virsh(&["destroy", "web"]);
    until("the VM has stopped", || (show()["state"] == "stopped").then_some(()).ok_or(String::new()));
    assert_eq!(show()["saved"], false);
}

#[test]
fn a_host_does_not_restore_its_managed_save_after_another_host_has_saved_the_vm() {
    let Some(rig) = Rig::start(Layout::two_hosts()) else { return };
    let vm = rig.create_vm("web", &["root"]);
    for host in [HOST_1, HOST_2].map(|name| rig.host(name)) {
        host.virsh(&["define", &vm.virsh_xml_file(&rig.sdm)]);
        host.virsh(&["start", "web"]);
        host.virsh(&["managedsave", "web"]);
        rig.await_run_ended(&vm);
    }
    assert_refused(&rig.host(HOST_1).try_virsh(&["start", "web"]), "SAVED_STATE_STALE", &["web", "root"]);
    rig.host(HOST_2).virsh(&["start", "web"]);
}

#[test]
fn a_fenced_host_returns_and_only_one_guest_writes() {
    let Some(mut rig) = Rig::start(Layout::two_hosts()) else { return };
    let (vm, kept) = (rig.create_vm("web", &["root"]), rig.create_vm("kept", &["data"]));
    let xml = vm.virsh_xml(&rig.sdm);
    rig.host(HOST_1).start_vm_with_virsh(&vm);
    rig.host(HOST_1).start_vm_with_virsh(&kept);
    rig.host(HOST_1).make_idle(&vm);
    rig.cluster.kill(HOST_1);
    rig.cluster.await_worker_state(HOST_1, "lost");
    let second = rig.host(HOST_2);
    assert_refused(&create(second, &vm, &xml), "VM_RUNNING", &[HOST_1, "not fenced", "sdm worker confirm-down"]);

    // The operator is wrong: QEMU still runs, and its lock blocks the restart.
    let worker = rig.sdm.done(&["worker", "show", HOST_1]);
    rig.sdm.done(&["worker", "confirm-down", HOST_1, "--session", text_of(&worker, "session_id"), "--reason", "test"]);
    assert_refused(&create(second, &vm, &xml), "VOLUME_IN_USE", &["NFSv4"]);
    rig.await_run_ended(&vm);

    // An NFS server drops a silent client's locks. A copy of the idle guest's leaf has none either.
    let shown = rig.sdm.done(&["disk", "show", "root"]);
    let (leaf, copy) = (text_of(&shown["volumes"][0], "path"), rig.cluster.path("leaf"));
    run("cp", &["--preserve", leaf, text(&copy)]);
    std::fs::rename(copy, leaf).unwrap();
    second.start_vm_with_virsh(&vm);

    rig.start_worker(HOST_1);
    let first = rig.host(HOST_1);
    first.await_state(&vm, "paused (user)");
    await_log(&rig, HOST_1, "suspending a VM that has no run");
    first.virsh(&["resume", "web"]);
    first.await_state(&vm, "paused (user)");
    // Nobody has taken this VM's disk, so it gets a new run.
    rig.await_run_on(&kept, HOST_1);
    kept.await_writes(3);
    first.virsh(&["destroy", "web"]);
    rig.await_run_on(&vm, HOST_2);
    vm.await_writes(3);
    rig.verify(&[&vm, &kept]);
}

#[test]
fn bad_input_and_a_second_worker_get_clear_errors() {
    let Some(rig) = Rig::start(Layout::default()) else { return };
    let (host, vm) = (rig.host(HOST_1), rig.create_vm("web", &["root"]));
    host.start_vm_with_virsh(&vm);
    let hook = |operation: &str, xml: &str| {
        let line = "exec sdm hook -web \"$0\" begin - <\"$1\"";
        host.start_program("sh", &["-c", line, operation, &vm.write_file("input.xml", xml)]).finish()
    };
    let xml = vm.virsh_xml(&rig.sdm);
    let cut = &xml[..xml.find("<serial").unwrap()];
    let disk = rig.sdm.done(&["disk", "show", "root"]);
    let other = rig.vm("other", &[]).guest.id.to_string();
    let unknown = xml.replace(text_of(&disk, "id"), &other).replace(&vm.guest.id.to_string(), &other);
    assert_refused(&hook("prepare", cut), "BAD_VM_DEFINITION", &["line"]);
    assert_refused(&hook("prepare", &(xml.clone() + &" ".repeat(5 << 20))), "BAD_VM_DEFINITION", &["4 MiB"]);
    assert_refused(&hook("prepare", &unknown), "DISK_NOT_FOUND", &[&other]);
    // The last call is not libvirt's, and QEMU's lock shows that the VM still runs.
    for (operation, xml) in
        [("prepare", "<no"), ("future", cut), ("reconnect", cut), ("release", cut), ("release", &xml)]
    {
        let finished = hook(operation, xml);
        assert_eq!((finished.code, finished.stdout.as_str()), (0, ""), "{finished:?}");
    }
    assert_eq!(rig.sdm.done(&["disk", "attachments", "root"])["items"].as_array().map(Vec::len), Some(1));

    let mode = |path| std::fs::metadata(host.path(path)).unwrap().permissions().mode() & 0o777;
    assert_eq!(["/run/sdm", "/run/sdm/worker.sock", "/run/sdm/notes"].map(mode), [0o755, 0o600, 0o700]);
    let (directory, member) = (rig.cluster.path("second"), rig.sdm.endpoints.join(","));
    let options = ["--listen", "127.0.0.1:0", "--data-dir", text(&directory), "--coordinators", &member];
    let second = rig.sdm.run(&[&["worker", "--vms", "--name", "second"], &options[..]].concat());
    second.refusal().says(5, "FOLDER_UNUSABLE", &["another worker", "/run/sdm"]);
    vm.await_writes(3);
    rig.verify(&[&vm]);
}
