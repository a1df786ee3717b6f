//! Tests hot-plugging, stopping, and the restart of a VM after its host has failed.

use crate::commands::hints::follow;
use sdm_test_cluster::items;
use sdm_test_cluster::rig::DOMAIN_1;
use sdm_test_cluster::rig::DOMAIN_2;
use sdm_test_cluster::rig::HOST_1;
use sdm_test_cluster::rig::HOST_2;
use sdm_test_cluster::rig::Layout;
use sdm_test_cluster::rig::Rig;
use sdm_test_cluster::rig::Vm;
use sdm_test_cluster::text_of;
use sdm_test_processes::until;
use serde_json::Value;

/// Makes the worker wait 3 s for a guest instead of minutes.
const NO_GUEST_WAIT: &str = "live.guest.timeout=skip";

#[track_caller]
fn attachments(rig: &Rig, disk: &str) -> Vec<Value> {
    items(&rig.cluster.sdm().done(&["disk", "attachments", disk]))
}

/// The line of `virsh domblklist` for this device.
#[track_caller]
fn device(rig: &Rig, vm: &Vm, name: &str) -> Option<String> {
    let listed = rig.host(HOST_1).virsh(&["domblklist", vm.name()]);
    listed.lines().find(|line| line.trim_start().starts_with(name)).map(str::to_owned)
}

#[test]
fn a_plugged_disk_is_protected_until_qemu_has_released_it() {
    let Some(mut rig) = Rig::start(Layout::default()) else { return };
    let vm = rig.running_vm("web", &["root"]);
    let sdm = rig.cluster.sdm();
    sdm.done(&["disk", "create", "data", "--domain", DOMAIN_1, "--size", "8M"]);
    sdm.done(&["snapshot", "create", "data", "base"]);
    sdm.refused(&["vm", "attach", "web", "data", "--device", "vda"]).says(2, "BAD_VM_DEFINITION", &["vda"]);
    sdm.refused(&["vm", "attach", "web", "data", "--bus", "usb"]).says(5, "LIBVIRT_REFUSED", &[]);
    sdm.refused(&["vm", "attach", "db", "data"]).says(3, "VM_NOT_RUNNING", &["db"]);
    assert!(attachments(&rig, "data").is_empty());

    sdm.done(&["vm", "attach", "web", "data"]);
    let attached = attachments(&rig, "data").remove(0);
    let stable_path = text_of(&attached, "stable_path");
    assert!(attached["vm"] == "web" && device(&rig, &vm, "vdb").is_some_and(|line| line.contains(stable_path)));
    sdm.refused(&["disk", "delete", "data", "--yes"]).says(5, "ATTACHED", &["VM web"]);
    sdm.refused(&["disk", "detach", "data", "--stopped", "--reason", "a mistake"]).says(5, "VOLUME_IN_USE", &[]);
    let explained = sdm.done(&["explain", &format!("attachment/{}", text_of(&attached, "token"))]);
    assert!(explained.to_string().contains("vm/web"), "{explained}");
    assert!(sdm.done(&["explain", "vm/web"]).to_string().contains("disk/data"));

    // The old placement is collected while QEMU has its files open.
    sdm.done(&["vm", "snapshot", "web", "both"]);
    assert!(rig.collect_garbage().is_empty());

    rig.cluster.kill(HOST_1);
    rig.start_worker_with(HOST_1, NO_GUEST_WAIT);
    rig.host(HOST_1).virsh(&["suspend", "web"]);
    sdm.refused(&["vm", "detach", "web", "data"]).says(5, "GUEST_UNRESPONSIVE", &["vdb", "stays attached"]);
    assert_eq!(attachments(&rig, "data").len(), 1);
    rig.host(HOST_1).virsh(&["resume", "web"]);
    // If a second request arrives while QEMU deletes the device, libvirt fails to close the disk.
    until("the guest answers the first request", || device(&rig, &vm, "vdb").map_or(Ok(()), Err));
    assert_eq!(attachments(&rig, "data").len(), 1);
    let refused = sdm.refused(&["disk", "detach", "data"]);
    follow(&sdm, refused.says(5, "VM_RUNNING", &["VM web"]).hint(), "sdm vm detach");
    assert!(attachments(&rig, "data").is_empty() && device(&rig, &vm, "vdb").is_none());
    until("the link is removed", || {
        rig.host(HOST_1).path(stable_path).symlink_metadata().map_or(Ok(()), |found| Err(format!("{found:?}")))
    });

    let printed = sdm.run_for_people(&["disk", "attach", "data", "--host", HOST_1]).stdout;
    assert!(printed.contains(&format!("stable path: {stable_path}\n")), "{printed}");
    sdm.refused(&["vm", "attach", "web", "data"]).says(5, "ATTACHED", &["persistent"]);
    sdm.done(&["disk", "detach", "data"]);
    vm.await_writes(3);
    rig.verify(&[&vm]);
}

#[test]
fn a_plug_whose_worker_dies_after_the_call_keeps_its_attachment() {
    let Some(mut rig) = Rig::start(Layout::default()) else { return };
    let vm = rig.running_vm("web", &["root"]);
    let sdm = rig.cluster.sdm();
    sdm.done(&["disk", "create", "data", "--domain", DOMAIN_1, "--size", "8M"]);
    for (verb, step, remaining) in [("attach", "live.plug.plugged", 1), ("detach", "live.unplug.asked", 0)] {
        let gate = rig.host(HOST_1).gate(step);
        let command = sdm.start(&["vm", verb, "web", "data"]);
        gate.await_reached();
        rig.cluster.kill(HOST_1);
        assert_eq!(attachments(&rig, "data").len(), 1);
        gate.open();
        rig.start_worker(HOST_1);
        command.finish().result();
        assert_eq!((attachments(&rig, "data").len(), device(&rig, &vm, "vdb").iter().len()), (remaining, remaining));
    }
    rig.verify(&[&vm]);
}

#[test]
fn a_stop_returns_when_the_disks_are_free_also_during_a_move() {
    let Some(rig) = Rig::start(Layout::default()) else { return };
    let (vm, host, sdm) = (rig.running_vm("web", &["root"]), rig.host(HOST_1), rig.cluster.sdm());
    host.virsh(&["suspend", "web"]);
    sdm.refused(&["vm", "stop", "web"]).says(5, "GUEST_PAUSED", &["web"]);
    host.virsh(&["resume", "web"]);
    sdm.done(&["vm", "stop", "web"]);
    assert!(rig.run_of(&vm).is_none() && host.qemu_pid(&vm).is_none() && attachments(&rig, "root").is_empty());
    sdm.refused(&["vm", "stop", "web"]).says(3, "VM_NOT_RUNNING", &["web"]);

    host.start_vm(&vm);
    let gate = host.gate("live.mirror.started");
    let moving = sdm.start(&["disk", "move", "root", "--to", DOMAIN_2]);
    gate.await_reached();
    sdm.done(&["vm", "stop", "web", "--force"]);
    assert!(rig.run_of(&vm).is_none() && host.qemu_pid(&vm).is_none());
    gate.open();
    assert_eq!(moving.finish().refusal().reason(), "VM_NOT_RUNNING");
    host.start_vm(&vm);
    rig.verify(&[&vm]);
}

#[test]
fn a_guest_that_ignores_a_shutdown_keeps_running_with_its_disks() {
    let Some(mut rig) = Rig::start(Layout::default()) else { return };
    rig.cluster.kill(HOST_1);
    rig.start_worker_with(HOST_1, NO_GUEST_WAIT);
    let vm = rig.create_vm("web", &["root"]);
    rig.sdm.done(&["vm", "start", &vm.write_file("no-acpi.xml", &vm.xml().replace("<acpi/>", ""))]);
    let refused = rig.sdm.refused(&["vm", "stop", "web"]);
    refused.says(5, "GUEST_UNRESPONSIVE", &["web"]);
    vm.await_writes(3);
    assert_eq!(attachments(&rig, "root").len(), 1);
    follow(&rig.sdm, refused.hint(), "sdm vm stop");
    assert!(rig.run_of(&vm).is_none());
    rig.verify(&[&vm]);
}

#[test]
fn a_vm_restarts_elsewhere_after_confirm_down_and_the_cluster_says_why_not_before() {
    let Some(mut rig) = Rig::start(Layout::two_hosts()) else { return };
    let vm = rig.running_vm("web", &["root", "data"]);
    let sdm = rig.cluster.sdm();
    sdm.done(&["vm", "snapshot", "web", "before"]);
    vm.await_writes(3);
    rig.crash_host(HOST_1);
    rig.cluster.await_worker_state(HOST_1, "lost");

    let refused = rig.host(HOST_2).sdm.refused(&["vm", "start", &vm.xml_file()]);
    refused.says(5, "VM_RUNNING", &["web", HOST_1, "not fenced"]);
    sdm.refused(&["vm", "stop", "web", "--force"]).says(5, "WORKER_LOST", &[HOST_1]);
    let status = sdm.done(&["status"]);
    let check = status["checks"].as_array().into_iter().flatten().find(|check| check["code"] == "VM_UNFENCED");
    follow(&sdm, text_of(check.unwrap_or_else(|| panic!("{status}")), "hint"), "sdm worker confirm-down");
    rig.host(HOST_2).start_vm(&vm);

    // Without libvirt, the end of a run needs an operator.
    rig.host(HOST_2).kill_libvirtd();
    sdm.refused(&["vm", "stop", "web"]).says(8, "LIBVIRT_UNAVAILABLE", &[]);
    rig.host(HOST_2).kill_qemu(&vm);
    follow(&sdm, sdm.refused(&["disk", "detach", "root"]).hint(), "sdm disk detach");
    assert!(rig.run_of(&vm).is_none() && attachments(&rig, "data").is_empty());
    rig.verify(&[&vm]);
}
