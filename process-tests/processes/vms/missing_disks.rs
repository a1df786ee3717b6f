//! Tests a guest that ejects one of its disks.

use sdm_test_cluster::rig::DOMAIN_1;
use sdm_test_cluster::rig::DOMAIN_2;
use sdm_test_cluster::rig::HOST_1;
use sdm_test_cluster::rig::Layout;
use sdm_test_cluster::rig::Rig;
use sdm_test_cluster::rig::Vm;
use sdm_test_cluster::text_of;
use sdm_test_processes::text;
use sdm_test_processes::until;
use serde_json::Value;

/// The guest writes only its first disk, so the second one can go.
const XML_OF_SPARE: &str =
    "<disk><source sdm='spare'/><target dev='vdy' bus='virtio'/><address type='pci' slot='20'/></disk></devices>";

fn missing_disk_check(rig: &Rig) -> Option<Value> {
    let status = rig.sdm.done(&["status"]);
    status["checks"].as_array()?.iter().find(|check| check["code"] == "VM_DISK_MISSING").cloned()
}

fn running_vm_with_spare(rig: &Rig) -> Vm {
    let vm = rig.create_vm("web", &["root"]);
    rig.sdm.done(&["disk", "create", "spare", "--domain", DOMAIN_1, "--size", "8MiB"]);
    rig.sdm.done(&["vm", "define", &vm.write_file("spare.xml", &vm.xml().replace("</devices>", XML_OF_SPARE))]);
    rig.sdm.done(&["vm", "start", "web"]);
    vm.await_writes(3);
    vm
}

fn eject_spare(rig: &Rig) {
    let host = rig.host(HOST_1);
    // A guest's ACPI method writes the bit of the slot to this port.
    host.virsh(&["qemu-monitor-command", "web", "--hmp", &format!("o /w 0xae08 {}", 1 << 20)]);
    until("libvirt has removed the disk", || {
        let disks = host.virsh(&["domblklist", "web"]);
        if disks.contains("vdy") { Err(disks) } else { Ok(()) }
    });
}

fn await_check(rig: &Rig, words: &str) -> Value {
    until("the status names the disk", || {
        let check = missing_disk_check(rig).ok_or("no check")?;
        if text_of(&check, "message").contains(words) { Ok(check) } else { Err(check.to_string()) }
    })
}

#[test]
fn a_vm_whose_guest_ejects_a_disk_is_still_backed_up() {
    let Some(rig) = Rig::start(Layout::default()) else { return };
    let (vm, sdm) = (running_vm_with_spare(&rig), &rig.sdm);
    sdm.done(&["replica", "create", "nightly", "--vm", "web", "--to", DOMAIN_2]);
    eject_spare(&rig);
    let check = await_check(&rig, "given up disk spare");
    assert!(text_of(&check, "hint").contains("sdm vm detach web spare"), "{check}");
    sdm.done(&["replica", "sync", "nightly"]);
    sdm.done(&["vm", "snapshot", "web", "rest"]);
    assert!(sdm.run_for_people(&["vm", "snapshots", "web"]).stdout.contains("only root"));
    let ova = rig.cluster.path("rest.ova");
    let exported = sdm.done(&["vm", "export", "web", text(&ova), "--snapshot", "rest", "--dry-run"]);
    assert!(exported["notes"].to_string().contains("left out: disk spare"), "{exported}");
    sdm.done(&["vm", "detach", "web", "spare"]);
    assert_eq!(missing_disk_check(&rig), None);
    sdm.done(&["replica", "delete", "nightly", "--yes"]);
    rig.verify(&[&vm]);
}

#[test]
fn an_eject_ends_the_move_of_its_disk() {
    let Some(rig) = Rig::start(Layout::default()) else { return };
    let vm = running_vm_with_spare(&rig);
    let gate = rig.host(HOST_1).gate("live.mirror.ready");
    let command = rig.cluster.sdm().start(&["disk", "move", "spare", "--to", DOMAIN_2]);
    gate.await_reached();
    eject_spare(&rig);
    gate.open();
    assert_eq!(command.finish().refusal().reason(), "VM_DISK_MISSING");
    await_check(&rig, "given up disk spare");
    rig.sdm.done(&["vm", "snapshot", "web", "rest"]);
    rig.verify(&[&vm]);
    assert_eq!(rig.sdm.done(&["disk", "show", "spare"])["domain"], DOMAIN_1);
}
