//! Growing the disks of running VMs.

use rustix::process::Signal;
use sdm_test_cluster::request_id;
use sdm_test_cluster::rig::DOMAIN_1;
use sdm_test_cluster::rig::DOMAIN_2;
use sdm_test_cluster::rig::HOST_1;
use sdm_test_cluster::rig::Layout;
use sdm_test_cluster::rig::Rig;
use sdm_test_cluster::rig::Vm;
use sdm_test_cluster::text_of;
use sdm_test_processes::send;
use sdm_test_processes::until;
use std::os::unix::fs::MetadataExt;

/// Checks that QEMU and the catalog both have this size.
#[track_caller]
fn has_size(rig: &Rig, vm: &Vm, (disk, device): (&str, &str), mib: u64) {
    let info = rig.host(HOST_1).virsh(&["domblkinfo", vm.name(), device]);
    assert_eq!(info.split_whitespace().nth(1), Some((mib << 20).to_string().as_str()), "{info}");
    assert_eq!(rig.sdm.done(&["disk", "show", disk])["virtual_size"], mib << 20);
}

#[test]
fn sparse_and_preallocated_disks_grow_under_a_guest_also_above_a_snapshot() {
    let Some(rig) = Rig::start(Layout::default()) else { return };
    let disks = [("sparse", "vda"), ("full", "vdb"), ("full-qcow2", "vdc")];
    for ((disk, _), options) in disks.iter().zip([&["raw"][..], &["raw", "--preallocate"], &["qcow2", "--preallocate"]])
    {
        rig.sdm.done(&[&["disk", "create", disk, "--domain", DOMAIN_1, "--size", "16M", "--format"], options].concat());
    }
    let vm = rig.vm("web", &disks.map(|(disk, _)| disk));
    rig.host(HOST_1).start_vm(&vm);
    for disk in disks {
        rig.sdm.done(&["disk", "resize", disk.0, "32M"]);
        has_size(&rig, &vm, disk, 32);
        let shown = rig.sdm.done(&["disk", "show", disk.0]);
        let allocated = std::fs::metadata(text_of(&shown["volumes"][0], "path")).expect("the leaf").blocks() * 512;
        assert_eq!(
            (allocated >= 32 << 20, shown["volumes"][0]["preallocated"] == true),
            (disk.0 != "sparse", disk.0 != "sparse"),
            "{shown}"
        );
    }
    assert_eq!(rig.sdm.refused(&["disk", "resize", "sparse", "24M"]).reason(), "NOT_LARGER");

    // The old placement still has a hard link of each frozen volume.
    rig.sdm.done(&["snapshot", "create", "sparse", "small"]);
    rig.sdm.done(&["disk", "resize", "sparse", "48M"]);
    has_size(&rig, &vm, disks[0], 48);

    // The catalog has not seen this growth, and a smaller new leaf would cut off the end of the disk.
    rig.host(HOST_1).virsh(&["blockresize", vm.name(), "vda", "64M"]);
    rig.sdm.done(&["snapshot", "create", "sparse", "large"]);
    has_size(&rig, &vm, disks[0], 64);
    vm.await_writes(3);
    rig.verify(&[&vm]);
}

#[test]
fn no_live_operation_hides_that_a_raw_volume_was_truncated() {
    let Some(rig) = Rig::start(Layout::default()) else { return };
    let disks = ["root", "flat", "layered"];
    for disk in disks {
        rig.sdm.done(&["disk", "create", disk, "--domain", DOMAIN_1, "--size", "16M", "--format", "raw"]);
    }
    rig.sdm.done(&["snapshot", "create", "layered", "first"]);
    let vm = rig.vm("web", &disks[..1]);
    rig.host(HOST_1).start_vm(&vm);
    for disk in &disks[1..] {
        rig.sdm.done(&["vm", "attach", "web", disk]);
        let shown = rig.sdm.done(&["disk", "show", disk]);
        let base = std::fs::OpenOptions::new().write(true).open(text_of(&shown["volumes"][0], "path")).unwrap();
        base.set_len(8 << 20).unwrap();
    }
    for command in [
        &["disk", "resize", "flat", "32M"][..],
        &["disk", "move", "flat", "--to", DOMAIN_2],
        &["snapshot", "delete", "layered", "first", "--yes"],
    ] {
        rig.sdm.refused(command).says(5, "SIZE_WRONG", &["truncated"]);
    }
    vm.await_writes(3);
}

#[test]
fn a_late_smaller_growth_does_not_shrink_the_disk() {
    let Some(mut rig) = Rig::start(Layout::default()) else { return };
    let (vm, id) = (rig.running_vm("web", &["root"]), request_id(&rig.sdm));
    let (gate, qemu) = (rig.host(HOST_1).gate("live.grow.reserved"), rig.idle_qemu(&vm));
    let smaller = rig.sdm.start(&["disk", "resize", "root", "96M", "--request-id", &id]);
    gate.await_reached();
    send(qemu, Signal::STOP);
    gate.open();
    until("libvirt has the call", || {
        let control = rig.host(HOST_1).virsh(&["domcontrol", vm.name()]);
        if control.starts_with("occupied") { Ok(()) } else { Err(control) }
    });
    rig.cluster.kill(HOST_1);
    rig.sdm.refused(&["txn", "abort", &id, "--reason", "impatient"]).says(5, "ABORT_RECORDED", &[&id]);
    rig.start_worker(HOST_1);
    let larger = ["disk", "resize", "root", "128M", "--wait-lock"];
    assert_eq!(rig.sdm.refused(&[&larger[..], &["0s"]].concat()).reason(), "LOCKED");
    let larger = rig.sdm.start(&[&larger[..], &["1m"]].concat());
    send(qemu, Signal::CONT);
    smaller.finish().result();
    larger.finish().result();
    has_size(&rig, &vm, ("root", "vda"), 128);
    vm.await_writes(3);
    rig.verify(&[&vm]);
}
