//! Tests guests that are paused, above all by a full domain.

use rustix::fs::IFlags;
use rustix::fs::ioctl_getflags;
use rustix::fs::ioctl_setflags;
use sdm_test_cluster::rig::DISK_BYTES;
use sdm_test_cluster::rig::DOMAIN_1;
use sdm_test_cluster::rig::DOMAIN_2;
use sdm_test_cluster::rig::HOST_1;
use sdm_test_cluster::rig::Layout;
use sdm_test_cluster::rig::Rig;
use sdm_test_cluster::rig::Vm;
use sdm_test_cluster::text_of;
use sdm_test_processes::until;
use std::path::PathBuf;

fn small_domain() -> Layout {
    Layout { small_second_domain: Some(96 << 20), ..Layout::default() }
}

/// Starts a guest in the small domain, and fills that until the guest is paused. Also returns the file that fills it.
fn guest_without_space(rig: &Rig, format: &str) -> (Vm, PathBuf) {
    let size = DISK_BYTES.to_string();
    rig.sdm.done(&["disk", "create", "root", "--domain", DOMAIN_2, "--size", &size, "--format", format]);
    let (vm, filler) = (rig.vm("web", &["root"]), rig.cluster.path(DOMAIN_2).join("filler"));
    rig.host(HOST_1).start_vm(&vm);
    let mut file = std::fs::File::create(&filler).expect("it is created");
    // The file system frees its reservations when it writes the data out.
    for _ in 0..3 {
        assert!(std::io::copy(&mut std::io::repeat(1), &mut file).is_err());
        file.sync_all().expect("it is synced");
    }
    rig.await_shown(&vm, "paused", Some("no-space"));
    (vm, filler)
}

#[test]
fn a_paused_guest_is_shown_and_resumed_only_if_it_lacked_space() {
    let Some(rig) = Rig::start(small_domain()) else { return };
    let (host, other) = (rig.host(HOST_1), rig.running_vm("other", &["data"]));
    host.virsh(&["suspend", other.name()]);
    let (vm, filler) = guest_without_space(&rig, "raw");
    rig.await_shown(&other, "paused", Some("suspended"));
    assert!(rig.sdm.run_for_people(&["vm", "list"]).stdout.contains("paused (no-space)"));
    assert!(rig.sdm.run_for_people(&["vm", "show", "web"]).stdout.contains("no space left"));
    let status = rig.sdm.run_for_people(&["status"]).stdout;
    assert!(status.contains("GUEST_PAUSED") && status.contains("VM web on host host-1 is paused"), "{status}");
    let member = rig.cluster.leader();
    assert!(rig.cluster.get(&member, "/metrics").contains(r#"sdm_vms_halted{state="paused",reason="no-space"} 1"#));
    assert!(rig.cluster.get(&member, "/vms").contains("no space left"));

    std::fs::remove_file(filler).expect("it is removed");
    rig.await_shown(&vm, "running", None);
    vm.await_writes(3);
    assert_eq!(host.state(&other).as_deref(), Some("paused (user)"));
    host.virsh(&["resume", other.name()]);
    rig.await_shown(&other, "running", None);
    assert!(!rig.sdm.run_for_people(&["status"]).stdout.contains("GUEST_PAUSED"));
    let events = rig.sdm.run_for_people(&["events", "--kind", "vm"]).stdout;
    assert!(events.contains("vm-paused") && events.contains("vm-resumed"), "{events}");
    rig.verify(&[&vm, &other]);
}

fn move_off_full_domain(rig: &Rig, format: &str) {
    let (vm, filler) = guest_without_space(rig, format);
    rig.sdm.done(&["disk", "move", "root", "--to", DOMAIN_1]);
    vm.await_writes(3);
    rig.await_shown(&vm, "running", None);
    std::fs::remove_file(filler).expect("it is removed");
    rig.verify(&[&vm]);
}

#[test]
fn a_paused_guests_disk_moves_off_a_full_domain() {
    let Some(rig) = Rig::start(small_domain()) else { return };
    move_off_full_domain(&rig, "qcow2");
}

#[test]
fn a_paused_guests_disk_moves_off_a_full_domain_with_sanlock() {
    let Some(rig) = Rig::start(Layout { sanlock: true, ..small_domain() }) else { return };
    move_off_full_domain(&rig, "raw");
}

#[test]
fn a_paused_guest_stays_paused_until_an_interrupted_switch_has_its_mark() {
    let Some(mut rig) = Rig::start(small_domain()) else { return };
    let (vm, filler) = guest_without_space(&rig, "qcow2");
    let gate = rig.host(HOST_1).gate("live.switch.pivoted");
    rig.sdm.done(&["disk", "move", "root", "--to", DOMAIN_1, "--no-wait"]);
    gate.await_reached();
    rig.cluster.kill(HOST_1);
    gate.open();
    rig.await_shown(&vm, "unknown", Some("switch"));
    assert_eq!(rig.host(HOST_1).state(&vm).as_deref(), Some("paused (I/O error)"));
    rig.start_worker(HOST_1);
    rig.await_transactions();
    vm.await_writes(3);
    std::fs::remove_file(filler).expect("it is removed");
    rig.verify(&[&vm]);
}

#[test]
fn a_guest_resumes_when_its_storage_works_again() {
    let Some(rig) = Rig::start(small_domain()) else { return };
    let size = DISK_BYTES.to_string();
    rig.sdm.done(&["disk", "create", "root", "--domain", DOMAIN_2, "--size", &size, "--format", "raw"]);
    let vm = rig.vm("web", &["root"]);
    rig.host(HOST_1).start_vm(&vm);
    let shown = rig.sdm.done(&["disk", "show", "root"]);
    let volume = std::fs::File::open(text_of(&shown["volumes"][0], "path")).expect("the volume opens");
    let flags = ioctl_getflags(&volume).expect("it has flags");
    // This also fails the writes through descriptors that are open.
    ioctl_setflags(&volume, flags | IFlags::IMMUTABLE).expect("it is immutable");
    rig.await_shown(&vm, "paused", Some("io-error"));
    // libvirt loses the reason of a pause whose error follows another one within a second.
    let host = rig.host(HOST_1);
    until("libvirt has lost the reason", || {
        let state = host.virsh(&["domstate", "--reason", "web"]);
        if state.contains("unknown") { Ok(()) } else { Err(format!("{:?}", host.try_virsh(&["resume", "web"]))) }
    });
    ioctl_setflags(&volume, flags).expect("it is writable");
    vm.await_writes(3);
    rig.verify(&[&vm]);
}
