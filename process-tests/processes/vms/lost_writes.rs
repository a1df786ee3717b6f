//! Tests the operations that mirror a leaf, on both QEMUs, where a faulty one misses the guest's writes: the leaf has
//! many tables that QEMU has not cached, and each read is slow.

use sdm_test_cluster::rig::BYTES_PER_TABLE;
use sdm_test_cluster::rig::DOMAIN_2;
use sdm_test_cluster::rig::HOST_1;
use sdm_test_cluster::rig::Layout;
use sdm_test_cluster::rig::Qemu;
use sdm_test_cluster::rig::Rig;
use sdm_test_cluster::rig::Vm;
use sdm_test_cluster::text_of;

/// QEMU needs about half a second to read them.
const TABLES: u64 = 200;

/// A rig with slow storage, and a VM that is off. Its disk `root` is raw.
fn rig_and_vm(qemu: Qemu) -> Option<(Rig, Vm)> {
    let rig = Rig::start(Layout { qemu, slow_first_domain: true, ..Layout::default() })?;
    let vm = rig.create_vm_with_size("web", &["root"], TABLES * BYTES_PER_TABLE);
    Some((rig, vm))
}

/// Starts the guest on a leaf with cold tables, runs the command, and verifies every write.
fn run_under_the_guest(rig: &Rig, vm: &Vm, command: &[&str]) {
    rig.add_cold_tables(vm);
    rig.host(HOST_1).start_vm(vm);
    rig.sdm.done(command);
    vm.await_writes(3);
    rig.verify(&[vm]);
}

fn move_the_disk(qemu: Qemu) {
    let Some((rig, vm)) = rig_and_vm(qemu) else { return };
    rig.sdm.done(&["snapshot", "create", "root", "old"]);
    run_under_the_guest(&rig, &vm, &["disk", "move", "root", "--to", DOMAIN_2]);
}

fn sync_a_replica(qemu: Qemu) {
    let Some((rig, vm)) = rig_and_vm(qemu) else { return };
    rig.sdm.done(&["replica", "create", "r", "--disks", "root", "--to", DOMAIN_2]);
    rig.sdm.done(&["replica", "sync", "r"]);
    rig.add_cold_tables(&vm);
    rig.host(HOST_1).start_vm(&vm);
    let before = vm.acknowledged();
    let point = rig.sdm.done(&["replica", "sync", "r"])["point"].take();
    vm.await_writes(3);
    rig.verify_writes(&vm);
    rig.compare_with_anchors(&["root"], text_of(&point, "name"));
    assert_eq!(rig.missing_in_snapshot(&vm, "r.root", text_of(&point, "name"), &before), []);
    rig.sdm.done(&["replica", "delete", "r", "--yes"]);
    rig.verify(&[&vm]);
}

/// A pull would make the disk qcow2, so this is an active commit on either QEMU.
fn delete_the_top_snapshot(qemu: Qemu) {
    let Some((rig, vm)) = rig_and_vm(qemu) else { return };
    rig.sdm.done(&["snapshot", "create", "root", "top"]);
    run_under_the_guest(&rig, &vm, &["snapshot", "delete", "root", "top", "--yes"]);
    assert_eq!(rig.sdm.done(&["disk", "show", "root"])["format"], "raw");
}

#[test]
fn a_move_loses_no_write_on_the_faulty_qemu() {
    move_the_disk(Qemu::Faulty);
}

#[test]
fn a_move_loses_no_write_on_the_fixed_qemu() {
    move_the_disk(Qemu::Fixed);
}

#[test]
fn a_sync_loses_no_write_on_the_faulty_qemu() {
    sync_a_replica(Qemu::Faulty);
}

#[test]
fn a_sync_loses_no_write_on_the_fixed_qemu() {
    sync_a_replica(Qemu::Fixed);
}

#[test]
fn the_deletion_of_the_top_snapshot_loses_no_write_on_the_faulty_qemu() {
    delete_the_top_snapshot(Qemu::Faulty);
}

#[test]
fn the_deletion_of_the_top_snapshot_loses_no_write_on_the_fixed_qemu() {
    delete_the_top_snapshot(Qemu::Fixed);
}
