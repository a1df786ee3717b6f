//! Tests guests on a block domain: thin growth, the live operations, and the loss of members, a mapper or a host.

use super::hook::assert_refused;
use crate::luns;
use crate::luns::MIB;
use sdm_test_cluster::rig::DOMAIN_1;
use sdm_test_cluster::rig::DOMAIN_2;
use sdm_test_cluster::rig::EXTENT_BYTES;
use sdm_test_cluster::rig::HEADROOM_EXTENTS;
use sdm_test_cluster::rig::HOST_1;
use sdm_test_cluster::rig::HOST_2;
use sdm_test_cluster::rig::Layout;
use sdm_test_cluster::rig::LibvirtHost;
use sdm_test_cluster::rig::Qemu;
use sdm_test_cluster::rig::RESERVE_EXTENTS;
use sdm_test_cluster::rig::Rig;
use sdm_test_cluster::rig::Vm;
use sdm_test_cluster::split_arguments;
use sdm_test_cluster::text_of;
use sdm_test_processes::run;
use sdm_test_processes::text;
use sdm_test_processes::until;
use serde_json::Value;
use std::ops::Range;

/// The guest stays below the MiB that a test fills.
const GUEST_BYTES: u64 = 16 * MIB;
/// The content of those MiB.
const PATTERN: u8 = 0x5a;
const CLUSTER_BYTES: u64 = 64 << 10;

#[track_caller]
fn done(rig: &Rig, line: &str) -> Value {
    rig.cluster.sdm().done(&split_arguments(line))
}

pub(super) fn thin_vm(rig: &Rig) -> Vm {
    done(rig, "disk create root --domain d1 --size 64M --format qcow2");
    let vm = rig.vm("web", &["root"]).confined_to(GUEST_BYTES);
    rig.host(HOST_1).start_vm(&vm);
    vm
}

fn volume_ids(rig: &Rig) -> Vec<String> {
    let volumes = done(rig, "disk show root")["volumes"].take();
    volumes.as_array().into_iter().flatten().map(|volume| text_of(volume, "id").to_owned()).collect()
}

/// The virtual size of a disk, the end of QEMU's highest write, and the size of its leaf's device.
#[track_caller]
pub(super) fn sizes(host: &LibvirtHost, vm: &Vm, device: &str) -> [u64; 3] {
    let info = host.virsh(&["domblkinfo", vm.name(), device]);
    let numbers: Vec<u64> = info.split_whitespace().filter_map(|word| word.parse().ok()).collect();
    numbers.try_into().unwrap_or_else(|_| panic!("{info}"))
}

fn unwritten(host: &LibvirtHost, vm: &Vm) -> u64 {
    let [_, written, device] = sizes(host, vm, "vda");
    device.saturating_sub(written)
}

/// Writes to vda through QEMU, much faster than the guest does. A failure neither shows nor pauses the guest.
fn write(host: &LibvirtHost, vm: &Vm, offset: u64, bytes: u64) {
    let backend = "/machine/peripheral/virtio-disk0/virtio-backend";
    let command = format!("qemu-io -d {backend} \"write -q -P {PATTERN} {offset} {bytes}\"");
    assert_eq!(host.virsh(&["qemu-monitor-command", "--hmp", vm.name(), &command]), "");
}

/// Writes each MiB as soon as the device has room for it.
#[track_caller]
pub(super) fn fill(host: &LibvirtHost, vm: &Vm, mibs: Range<u64>) {
    for mib in mibs {
        until(&format!("the device has room for MiB {mib}"), || match unwritten(host, vm) {
            bytes if bytes >= MIB * 3 / 2 => Ok(()),
            bytes => Err(format!("{bytes} bytes")),
        });
        write(host, vm, mib * MIB, MIB);
    }
}

/// Takes the space up to just before this offset of the device, so that the guest soon passes it.
#[track_caller]
pub(super) fn approach(host: &LibvirtHost, vm: &Vm, offset: u64, first_mib: u64) {
    vm.await_writes(2);
    let mut next = first_mib * MIB;
    // A write past the device's end would fail unnoticed.
    until("the device has grown to the offset", || {
        let [_, written, device] = sizes(host, vm, "vda");
        let bytes = (offset.min(device).saturating_sub(written) / CLUSTER_BYTES).saturating_sub(4) * CLUSTER_BYTES;
        write(host, vm, next, bytes);
        next += bytes;
        if device >= offset { Ok(()) } else { Err(format!("{device} bytes")) }
    });
}

fn start_members(rig: &mut Rig) {
    for member in rig.cluster.member_names() {
        rig.cluster.start_node(&member);
    }
    rig.cluster.await_members(1);
}

/// Ends the guest, and checks its writes, the filled MiB, and that the LUN has no spare extent and no old byte in a volume.
#[track_caller]
pub(super) fn verify(rig: &Rig, vm: &Vm, filled: Range<u64>) {
    rig.verify(&[vm]);
    let content = std::fs::read(rig.export("root")).expect("the export is readable");
    let expected = vec![PATTERN; MIB as usize];
    let lost: Vec<u64> = filled.filter(|mib| !content[(mib * MIB) as usize..].starts_with(&expected)).collect();
    assert!(lost.is_empty(), "these MiB are lost: {lost:?}");
    until("the hosts have let go of all extents", || match done(rig, "domain show d1")["block"].take() {
        block if block["reserve_bytes"] == 0 && block["blocked_bytes"] == 0 => Ok(()),
        block => Err(block.to_string()),
    });
    luns::collect_and_check(&rig.cluster.sdm(), DOMAIN_1, &rig.cluster.path(DOMAIN_1));
}

#[test]
fn a_thin_disk_grows_through_snapshots_and_their_deletion() {
    let Some(rig) = Rig::start(Layout { qemu: Qemu::Fixed, ..Layout::block() }) else { return };
    let (host, vm) = (rig.host(HOST_1), thin_vm(&rig));
    for (snapshot, mibs) in [("a", 16..36), ("b", 36..42), ("c", 42..43)] {
        fill(host, &vm, mibs);
        done(&rig, &format!("snapshot create root {snapshot}"));
        if snapshot == "a" {
            // The first commit then grows its base.
            done(&rig, "disk resize root 96M");
        }
        vm.await_writes(2);
    }
    let chain = volume_ids(&rig);
    // A commit, a pull, and an active commit.
    for (snapshot, left, mibs) in [("a", &[0, 2, 3][..], 43..48), ("c", &[0, 3], 48..49), ("b", &[0], 49..56)] {
        done(&rig, &format!("snapshot delete root {snapshot}"));
        assert_eq!(volume_ids(&rig), left.iter().map(|at| chain[*at].clone()).collect::<Vec<_>>(), "{snapshot}");
        fill(host, &vm, mibs);
    }
    vm.await_writes(2);
    done(&rig, "vm stop web");
    verify(&rig, &vm, 16..56);
    until("the devices are gone", || match host.mapper().tables() {
        tables if tables.is_empty() => Ok(()),
        tables => Err(format!("{tables:?}")),
    });
}

#[test]
fn a_raw_volume_grows_in_a_commit_after_an_earlier_pivot() {
    let Some(rig) = Rig::start(Layout { qemu: Qemu::Fixed, ..Layout::block() }) else { return };
    done(&rig, "disk create root --domain d1 --size 16M --format raw");
    let (host, vm) = (rig.host(HOST_1), rig.vm("web", &["root"]).confined_to(GUEST_BYTES));
    host.start_vm(&vm);
    done(&rig, "snapshot create root pivoted");
    done(&rig, "snapshot delete root pivoted");
    // The first growth is a commit between two snapshots, and the second an active commit.
    for (mib, snapshots) in [(20, &["a", "b"][..]), (24, &["c"])] {
        done(&rig, &format!("snapshot create root {}", snapshots[0]));
        done(&rig, &format!("disk resize root {mib}M"));
        fill(host, &vm, mib - 4..mib);
        for snapshot in &snapshots[1..] {
            done(&rig, &format!("snapshot create root {snapshot}"));
        }
        for snapshot in snapshots {
            done(&rig, &format!("snapshot delete root {snapshot}"));
            vm.await_writes(2);
        }
    }
    verify(&rig, &vm, 16..24);
}

#[test]
fn disks_are_resized_plugged_and_moved_to_a_file_domain_and_back() {
    let Some(rig) = Rig::start(Layout::block()) else { return };
    done(&rig, "disk create root --domain d1 --size 64M --format qcow2");
    done(&rig, "disk create raw --domain d1 --size 16M --format raw");
    done(&rig, "disk create plugged --domain d1 --size 16M --format qcow2");
    let (host, vm) = (rig.host(HOST_1), rig.vm("web", &["root", "raw"]).confined_to(GUEST_BYTES));
    host.start_vm(&vm);
    for (disk, device, mib) in [("raw", "vdb", 24), ("root", "vda", 96)] {
        done(&rig, &format!("disk resize {disk} {mib}M"));
        assert_eq!(sizes(host, &vm, device)[0], mib * MIB);
    }
    rig.sdm.done(&["vm", "attach", "web", "plugged", "--device", "vdc"]);
    assert_eq!(sizes(host, &vm, "vdc")[0], 16 * MIB);
    fill(host, &vm, 16..22);
    done(&rig, "snapshot create root first");
    for domain in [DOMAIN_2, DOMAIN_1] {
        done(&rig, &format!("disk move root --to {domain}"));
        done(&rig, &format!("disk move raw --to {domain}"));
        vm.await_writes(2);
    }
    fill(host, &vm, 22..30);
    verify(&rig, &vm, 16..30);
}

#[test]
fn a_volume_grows_during_a_migration_and_a_target_that_missed_it_pauses_the_guest() {
    let Some(rig) = Rig::start(Layout { hosts: 2, ..Layout::block() }) else { return };
    let (source, target, vm) = (rig.host(HOST_1), rig.host(HOST_2), thin_vm(&rig));
    let mapped = |host: &LibvirtHost| -> u64 {
        host.mapper().tables().values().flat_map(|table| &table.segments).map(|segment| segment.bytes).sum()
    };
    // Only the guest can write during the migration.
    approach(source, &vm, mapped(source) - HEADROOM_EXTENTS * EXTENT_BYTES - 4 * CLUSTER_BYTES, 48);
    let gate = target.hook_gate("started");
    let migration = source.migrate(&vm, target, &[]);
    gate.await_reached();
    target.mapper().stop();
    let known = mapped(target);
    assert!(target.mapper().tables().values().all(|table| table.error_bytes > 0));
    until("the source has grown", || if mapped(source) > known { Ok(()) } else { Err(format!("{known} bytes")) });
    gate.open();
    let migrated = migration.finish();
    assert_eq!(migrated.code, 0, "{migrated:?}");

    approach(target, &vm, known, 56);
    target.await_state(&vm, "paused (I/O error)");
    target.mapper().start();
    rig.await_run_on(&vm, HOST_2);
    vm.await_writes(3);
    fill(target, &vm, 16..22);
    assert!(target.mapper().tables().values().all(|table| table.error_bytes == 0));
    verify(&rig, &vm, 16..22);
}

#[test]
fn without_members_a_guest_grows_until_the_reserve_is_empty_and_resumes_when_they_return() {
    let Some(mut rig) = Rig::start(Layout::block()) else { return };
    let vm = thin_vm(&rig);
    let [_, _, device] = sizes(rig.host(HOST_1), &vm, "vda");
    rig.cluster.kill_members();
    let (host, filled) = (rig.host(HOST_1), 16..16 + RESERVE_EXTENTS * EXTENT_BYTES / MIB);
    fill(host, &vm, filled.clone());
    let limit = device + RESERVE_EXTENTS * EXTENT_BYTES;
    approach(host, &vm, limit, 48);
    host.await_state(&vm, "paused (I/O error)");
    assert_eq!(sizes(host, &vm, "vda")[2], limit);
    start_members(&mut rig);
    vm.await_writes(3);
    verify(&rig, &vm, filled);
}

#[test]
fn the_unreported_extensions_of_a_dead_host_are_recovered_before_a_restart() {
    let Some(mut rig) = Rig::start(Layout { hosts: 2, ..Layout::block() }) else { return };
    let vm = thin_vm(&rig);
    rig.cluster.kill_members();
    fill(rig.host(HOST_1), &vm, 16..26);
    // The guest's flushes also store the tables of the filled MiB.
    vm.await_writes(3);
    rig.crash_host(HOST_1);
    start_members(&mut rig);
    rig.cluster.await_worker_state(HOST_1, "lost");
    let second = rig.host(HOST_2);
    assert_eq!(second.sdm.refused(&["vm", "start", &vm.xml_file()]).reason(), "VM_RUNNING");
    let worker = done(&rig, "worker show host-1");
    done(&rig, &format!("worker confirm-down host-1 --session {} --reason off", text_of(&worker, "session_id")));
    second.start_vm(&vm);
    fill(second, &vm, 26..32);
    vm.await_writes(2);
    verify(&rig, &vm, 16..32);
}

#[test]
fn qemu_holds_the_lease_of_the_leaf_on_the_lun() {
    let Some(rig) = Rig::start(Layout { sanlock: true, hosts: 2, ..Layout::block() }) else { return };
    let (first, second, vm) = (rig.host(HOST_1), rig.host(HOST_2), thin_vm(&rig));
    super::leases::await_leased(&rig, &vm);
    for line in ["snapshot create root first", "snapshot delete root first"] {
        done(&rig, line);
        super::leases::assert_holds_leaves(&rig, first, &vm);
    }
    let migrated = first.migrate(&vm, second, &[]).finish();
    assert_eq!(migrated.code, 0, "{migrated:?}");
    rig.await_run_on(&vm, HOST_2);
    super::leases::assert_holds_leaves(&rig, second, &vm);
    verify(&rig, &vm, 0..0);
}

#[test]
fn a_start_is_refused_with_an_unsafe_definition_or_without_a_mapper() {
    let Some(rig) = Rig::start(Layout::block()) else { return };
    done(&rig, "disk create root --domain d1 --size 64M --format qcow2");
    let (host, vm) = (rig.host(HOST_1), rig.vm("web", &["root"]));
    let xml = vm.virsh_xml(&rig.sdm);
    let create = |xml: &str| host.try_virsh(&["create", &vm.write_file("changed.xml", xml)]);
    for (changed, mention) in [
        (xml.replace("cache='none'", "cache='writeback'").replace(" io='native'", ""), "cache"),
        (xml.replace("error_policy='stop'", "error_policy='report'"), "error_policy"),
    ] {
        assert_refused(&create(&changed), "BAD_VM_DEFINITION", &[mention]);
    }
    host.mapper().stop();
    let refused = create(&xml);
    assert!(refused.code != 0 && refused.stderr.contains("sdm-mapper"), "{refused:?}");
    host.mapper().start();
    host.start_vm_with_virsh(&vm);
    verify(&rig, &vm, 0..0);
}

#[test]
fn an_idle_disk_holds_only_its_headroom_also_after_the_deletion_of_a_snapshot() {
    let Some(rig) = Rig::start(Layout { qemu: Qemu::Fixed, ..Layout::block() }) else { return };
    let (host, vm) = (rig.host(HOST_1), thin_vm(&rig));
    vm.await_writes(2);
    host.make_idle(&vm);
    for commands in [&[][..], &["snapshot create root a", "snapshot delete root a"]] {
        for line in commands {
            done(&rig, line);
        }
        let [_, _, device] = sizes(host, &vm, "vda");
        // The image's tables and the guest's sectors take less than two extents, and so does the estimate of a merge.
        assert!(device <= (HEADROOM_EXTENTS + 4) * EXTENT_BYTES, "{device} bytes after {commands:?}");
    }
}

#[test]
fn a_full_preallocated_disk_keeps_its_bitmaps() {
    let Some(rig) = Rig::start(Layout::block()) else { return };
    done(&rig, "disk create root --domain d1 --size 24M --format qcow2 --preallocate");
    let (host, vm) = (rig.host(HOST_1), rig.vm("web", &["root"]).confined_to(GUEST_BYTES));
    host.start_vm(&vm);
    for day in 0..12 {
        host.virsh(&["checkpoint-create-as", vm.name(), &format!("day{day}")]);
    }
    write(host, &vm, 16 * MIB, 8 * MIB);
    vm.await_writes(2);
    done(&rig, "vm stop web");
    rig.await_transactions();
    let exported = rig.cluster.path("with-bitmaps");
    until("the disk is sealed", || match rig.sdm.run(&["disk", "export", "root", text(&exported)]) {
        ended if ended.code == 0 => Ok(()),
        ended => Err(ended.stderr),
    });
    let info = run("qemu-img", &["info", text(&exported)]);
    assert!(info.matches("name: day").count() == 12 && !info.contains("in-use"), "{info}");
}

#[test]
fn a_lun_is_drained_under_a_linked_clone_that_holds_a_lease() {
    let Some(rig) = Rig::start(Layout { sanlock: true, spare_lun: true, ..Layout::block() }) else { return };
    let lun = rig.spare_lun.as_deref().expect("a spare LUN");
    // While the first LUN is full, all volumes go to the second.
    let free_bytes = done(&rig, "domain show d1")["free_bytes"].take();
    done(&rig, &format!("disk create filler --domain d1 --size {free_bytes} --format raw"));
    done(&rig, &format!("domain extend d1 --device {lun}"));
    let image = rig.cluster.path("image.qcow2");
    run("qemu-img", &["create", "-q", "-f", "qcow2", text(&image), "64M"]);
    run("qemu-io", &["-c", &format!("write -P {PATTERN} 16M 2M"), text(&image)]);
    done(&rig, &format!("disk import {} --name image --domain d2 --format qcow2", text(&image)));
    done(&rig, "template make image base --to d1");
    done(&rig, "disk clone base root");
    let host = rig.host(HOST_1);
    // A mirror fails if it fills its target before the target grows. With the rig's tiny headroom, that takes milliseconds.
    done(&rig, "settings set thin_headroom 16");
    let vm = rig.vm("web", &["root"]).confined_to(2 * EXTENT_BYTES);
    host.start_vm(&vm);
    super::leases::await_leased(&rig, &vm);
    fill(host, &vm, 18..20);
    done(&rig, "snapshot create root first");
    fill(host, &vm, 20..22);
    done(&rig, "disk delete filler");
    done(&rig, "gc run");
    let before = volume_ids(&rig);

    let drained = done(&rig, &format!("domain drain d1 --device {lun}"));
    assert_eq!(drained["removed"], true, "{drained}");
    assert_eq!(volume_ids(&rig)[..2], before[..2]);
    super::leases::assert_holds_leaves(&rig, host, &vm);
    let tables = host.mapper().tables();
    assert!(tables.values().flat_map(|table| &table.segments).all(|segment| segment.lun != lun), "{tables:?}");
    // QEMU reopens the moved volumes for this merge.
    done(&rig, "snapshot delete root first");
    fill(host, &vm, 22..26);
    verify(&rig, &vm, 16..26);
    assert_eq!(luns::FoundDomain::read(&rig.cluster.path(DOMAIN_1)).volumes.len(), 2, "the base is still shared");
}
