//! Tests the writing guest itself, on which every other test of VMs relies.

use sdm_demo_support::batches::CLUSTER_BYTES;
use sdm_demo_support::batches::Kind;
use sdm_demo_support::batches::REQUESTS_PER_BATCH;
use sdm_demo_support::batches::SECTOR_BYTES;
use sdm_demo_support::guest::PROGRAM;
use sdm_demo_support::guest::data_disk;
use sdm_test_cluster::rig::HOST_1;
use sdm_test_cluster::rig::Layout;
use sdm_test_cluster::rig::Rig;
use sdm_test_processes::Need;
use sdm_test_processes::Scratch;
use sdm_test_processes::ready;
use sdm_test_processes::run;
use sdm_test_processes::text;
use sdm_test_processes::until;
use std::collections::BTreeSet;
use std::os::unix::fs::FileExt;

#[test]
#[cfg(target_arch = "x86_64")]
fn the_program_is_the_assembled_source() {
    if !ready("the_program_is_the_assembled_source", &[Need::Tool("as"), Need::Tool("ld")]) {
        return;
    }
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/../sdm/demo-support/src/guest");
    let scratch = Scratch::new("guest");
    let (object, program) = (scratch.join("guest.o"), scratch.join("guest.bin"));
    run("as", &["--32", "--fatal-warnings", &format!("{source}.S"), "-o", text(&object)]);
    run("ld", &["-m", "elf_i386", "-Ttext=0x7c00", "--oformat", "binary", text(&object), "-o", text(&program)]);
    let assembled = std::fs::read(program).expect("ld wrote it");
    if std::env::var_os("SDM_BLESS").is_some() {
        std::fs::write(format!("{source}.bin"), assembled).expect("it is written");
    } else {
        assert!(assembled == PROGRAM, "guest.bin is out of date; run this test with SDM_BLESS=1");
    }
}

#[test]
fn a_restart_does_not_hide_a_lost_write_and_the_guest_stops_at_the_end_of_the_disk() {
    // The smallest disk has four clusters, and each sector of the first is the witness of one batch.
    const DISK_BYTES: u64 = 4 * CLUSTER_BYTES;
    let Some(rig) = Rig::start(Layout::default()) else { return };
    let (host, vm) = (rig.host(HOST_1), rig.vm("plain", &[]));
    let path = rig.cluster.path("plain.raw");
    let image = std::fs::File::create(&path).expect("it is created");
    image.set_len(DISK_BYTES).expect("it grows");
    let disk = format!("<disk><source file='{}'/><target dev='vda' bus='virtio'/></disk>", path.display());
    let xml = vm.write_file("plain.xml", &vm.guest.xml_with(&data_disk(0, &disk)));

    host.virsh(&["create", &xml]);
    until("the guest writes", || if vm.acknowledged().len() >= 3 { Ok(()) } else { Err(vm.output()) });
    host.kill_qemu(&vm);
    let lost = vm.guest.batches().expect("the log is readable").remove(1);
    image.write_all_at(&[0; 512], lost.witness).expect("it is written");

    until("libvirt has noticed", || host.state(&vm).map_or(Ok(()), Err));
    host.virsh(&["create", &xml]);
    until("the disk is full", || if vm.output().ends_with("F\n") { Ok(()) } else { Err(vm.output()) });
    let batches = vm.guest.batches().expect("the log is readable");
    assert_eq!(batches.last().map(|batch| batch.witness), Some(CLUSTER_BYTES - SECTOR_BYTES));
    assert_eq!(vm.missing_writes(&path, &vm.acknowledged()), [lost.stamp]);

    for batch in &batches {
        assert_eq!(batch.clusters().collect::<BTreeSet<_>>().len() as u64, REQUESTS_PER_BATCH, "{batch:?}");
    }
    let kinds: Vec<Kind> = batches.iter().flat_map(|batch| &batch.requests).map(|request| request.kind).collect();
    for kind in [Kind::Write, Kind::Zero, Kind::Unmap, Kind::Trim] {
        assert!(kinds.contains(&kind), "no request is a {kind:?}");
    }
}
