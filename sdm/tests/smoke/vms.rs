//! The capabilities that need libvirt and QEMU.

use sdm_test_cluster::rig::DOMAIN_1;
use sdm_test_cluster::rig::DOMAIN_2;
use sdm_test_cluster::rig::HOST_1;
use sdm_test_cluster::rig::HOST_2;
use sdm_test_cluster::rig::Layout;
use sdm_test_cluster::rig::Rig;
use sdm_test_cluster::split_arguments;
use sdm_test_processes::text;

#[test]
fn a_guest_loses_no_write_in_a_snapshot_a_resize_and_a_move_from_a_thin_disk_on_a_lun() {
    let Some(rig) = Rig::start(Layout::block()) else { return };
    rig.sdm.done(&["disk", "create", "root", "--domain", DOMAIN_1, "--size", "64M", "--format", "qcow2"]);
    let vm = rig.vm("web", &["root"]).confined_to(16 << 20);
    rig.host(HOST_1).start_vm(&vm);
    for line in ["vm snapshot web first", "disk resize root 128MiB", &format!("disk move root --to {DOMAIN_2}")] {
        rig.sdm.done(&split_arguments(line));
        vm.await_writes(2);
    }
    assert_eq!(rig.sdm.done(&["disk", "show", "root"])["domain"], DOMAIN_2);
    rig.verify(&[&vm]);
}

#[test]
fn a_stored_vm_starts_on_a_second_host_only_after_it_has_stopped() {
    let Some(rig) = Rig::start(Layout::two_hosts()) else { return };
    let vm = rig.create_vm("web", &["root"]);
    rig.sdm.done(&["vm", "define", &vm.xml_file()]);
    rig.host(HOST_1).sdm.done(&["vm", "start", "web"]);
    vm.await_writes(2);
    rig.host(HOST_2).sdm.refused(&["vm", "start", "web"]).says(5, "VM_RUNNING", &[HOST_1]);

    rig.sdm.done(&["vm", "stop", "web", "--force"]);
    rig.host(HOST_2).sdm.done(&["vm", "start", "web"]);
    rig.await_run_on(&vm, HOST_2);
}

#[test]
fn a_vm_of_libvirt_is_taken_over() {
    let Some(rig) = Rig::start(Layout::default()) else { return };
    let host = rig.host(HOST_1);
    let (image, definition) = (rig.cluster.path("old.raw"), rig.cluster.path("old.xml"));
    let content = "data".repeat(1 << 18);
    std::fs::write(&image, &content).expect("the image is written");
    let xml = format!(
        "<domain type='qemu'><name>old</name><memory unit='MiB'>32</memory><os><type>hvm</type></os><devices>
        <disk type='file'><driver type='raw'/><source file='{}'/><target dev='vda'/></disk></devices></domain>",
        text(&image)
    );
    std::fs::write(&definition, xml).expect("the definition is written");
    host.virsh(&["define", text(&definition)]);

    host.sdm.done(&["vm", "adopt", "old", "--domain", DOMAIN_1]);
    let copy = std::fs::read(rig.export("old-disk1")).expect("the export exists");
    assert!(copy == content.as_bytes(), "the disk has other data");
    assert!(host.try_virsh(&["start", "old"]).stderr.contains("VM_ADOPTED"));
}
