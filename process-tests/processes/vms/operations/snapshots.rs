//! Snapshots of running VMs.

use rustix::process::Signal;
use sdm_test_cluster::list;
use sdm_test_cluster::names;
use sdm_test_cluster::request_id;
use sdm_test_cluster::rig::HOST_1;
use sdm_test_cluster::rig::Layout;
use sdm_test_cluster::rig::Rig;
use sdm_test_cluster::rig::done_unless_late;
use sdm_test_cluster::text_of;
use sdm_test_cluster::txn_history;
use sdm_test_processes::send;
use sdm_test_processes::until;

fn snapshots(rig: &Rig, disk: &str) -> Vec<String> {
    names(rig.sdm.done(&["disk", "show", disk])["snapshots"].as_array().expect("a list"))
}

#[test]
fn a_snapshot_has_the_earlier_writes_and_two_disks_are_frozen_at_one_instant() {
    let Some(rig) = Rig::start(Layout::default()) else { return };
    let vm = rig.running_vm("web", &["root", "data"]);
    let plan = rig.sdm.done(&["snapshot", "create", "root", "one", "--dry-run"]).to_string();
    assert!(plan.contains("switch VM web on host host-1"), "{plan}");

    let (before, id) = (vm.acknowledged(), request_id(&rig.sdm));
    rig.sdm.done(&["snapshot", "create", "root", "one", "--request-id", &id]);
    vm.await_writes(3);
    let history = txn_history(&rig.sdm, &id).1.join("\n");
    assert!(history.contains("without freezing the guest's file systems"), "{history}");
    assert_eq!(rig.missing_in_snapshot(&vm, "root", "one", &before), []);
    assert_ne!(rig.missing_in_snapshot(&vm, "root", "one", &vm.acknowledged()), []);

    rig.collect_garbage();
    let before = vm.acknowledged();
    rig.sdm.done(&["vm", "snapshot", "web", "both"]);
    vm.await_writes(3);
    let all = vm.acknowledged();
    let [root, data] = ["root", "data"].map(|disk| rig.missing_in_snapshot(&vm, disk, "both", &all));
    assert!(!root.is_empty() && before.iter().all(|write| !root.contains(write) && !data.contains(write)));
    // One write may have been in flight, and complete on only one disk.
    assert!(root.len().abs_diff(data.len()) <= 1, "root lacks {root:x?}, and data lacks {data:x?}");

    rig.sdm.refused(&["vm", "snapshot", "web", "one"]).says(4, "SNAPSHOT_EXISTS", &["root"]);
    assert_eq!(
        (snapshots(&rig, "root"), snapshots(&rig, "data")),
        (vec!["one".into(), "both".into()], vec!["both".into()])
    );
    let refused = rig.sdm.refused(&["snapshot", "revert", "root", "both", "--yes"]);
    assert!(refused.reason() == "ATTACHED" && refused.hint().contains("sdm vm stop web"), "{}", refused.hint());
    rig.verify(&[&vm]);
}

#[test]
fn a_late_snapshot_is_committed_although_its_worker_died_and_it_was_aborted() {
    let Some(mut rig) = Rig::start(Layout::default()) else { return };
    let (vm, id) = (rig.running_vm("web", &["root"]), request_id(&rig.sdm));
    let (gate, qemu) = (rig.host(HOST_1).gate("live.snapshot.checked"), rig.idle_qemu(&vm));
    let create = rig.sdm.start(&["snapshot", "create", "root", "late", "--request-id", &id]);
    gate.await_reached();
    send(qemu, Signal::STOP);
    gate.open();
    // libvirt waits for QEMU while it holds the VM's job, which makes a second caller wait too.
    until("libvirt has the call", || {
        let control = rig.host(HOST_1).virsh(&["domcontrol", vm.name()]);
        if control.starts_with("background job") { Ok(()) } else { Err(control) }
    });
    rig.cluster.kill(HOST_1);
    rig.sdm.refused(&["txn", "abort", &id, "--reason", "impatient"]).says(5, "ABORT_RECORDED", &[&id]);
    assert!(snapshots(&rig, "root").is_empty() && list(&rig.sdm, "gc").is_empty());
    rig.start_worker(HOST_1);
    send(qemu, Signal::CONT);
    create.finish().result();
    assert_eq!(snapshots(&rig, "root"), ["late"]);
    rig.collect_garbage();
    vm.await_writes(3);
    rig.verify(&[&vm]);
}

#[test]
fn a_snapshot_that_libvirtd_did_not_record_before_it_died_is_not_rolled_back() {
    let Some(rig) = Rig::start(Layout::default()) else { return };
    let (vm, host, id) = (rig.running_vm("web", &["root"]), rig.host(HOST_1), request_id(&rig.sdm));
    let record = std::fs::read(host.path("/run/libvirt/qemu/web.xml")).expect("libvirt has a record");
    let gate = host.gate("live.snapshot.taken");
    let create = rig.sdm.start(&["snapshot", "create", "root", "s", "--request-id", &id]);
    gate.await_reached();
    host.kill_libvirtd();
    std::fs::write(host.path("/run/libvirt/qemu/web.xml"), record).expect("the record is put back");
    host.restart_libvirtd();
    gate.open();
    until("the transaction needs an operator", || {
        let history = txn_history(&rig.sdm, &id).1.join("\n");
        if history.contains("that libvirt does not show") { Ok(()) } else { Err(history) }
    });
    vm.await_writes(3);
    host.kill_qemu(&vm);
    create.finish().result();
    assert_eq!(snapshots(&rig, "root"), ["s"]);
    rig.await_run_ended(&vm);
    rig.verify_writes(&vm);
}

#[test]
fn a_snapshot_that_loses_the_quorum_keeps_the_guest_running_and_is_committed_later() {
    let Some(mut rig) = Rig::start(Layout::default()) else { return };
    let (vm, id) = (rig.running_vm("web", &["root"]), request_id(&rig.sdm));
    let gate = rig.host(HOST_1).gate("live.snapshot.taken");
    let create = rig.sdm.start(&["snapshot", "create", "root", "s", "--request-id", &id]);
    gate.await_reached();
    assert!(text_of(&txn_history(&rig.sdm, &id).0, "phase_reason").starts_with("switching VM web"));
    create.kill();
    rig.cluster.kill_members();
    gate.open();
    vm.await_writes(10);
    for member in &rig.cluster.member_names() {
        rig.cluster.start_node(member);
    }
    rig.cluster.await_members(1);
    rig.await_transactions();
    assert_eq!(snapshots(&rig, "root"), ["s"]);
    rig.verify(&[&vm]);
}

#[test]
fn without_libvirtd_each_operation_fails_at_once_and_the_guest_runs_on() {
    let Some(rig) = Rig::start(Layout::default()) else { return };
    let vm = rig.running_vm("web", &["root"]);
    let before = rig.sdm.done(&["disk", "show", "root"]);
    rig.host(HOST_1).kill_libvirtd();
    for line in [
        &["vm", "snapshot", "web", "s"][..],
        &["disk", "resize", "root", "1G"],
        &["disk", "move", "root", "--to", "d2"],
    ] {
        let refused = rig.sdm.refused(line);
        assert!(
            refused.reason() == "LIBVIRT_UNAVAILABLE" && !refused.hint().is_empty(),
            "{line:?}: {}",
            refused.message()
        );
    }
    assert_eq!(rig.sdm.done(&["disk", "show", "root"])["placement_id"], before["placement_id"]);
    vm.await_writes(3);
    rig.host(HOST_1).restart_libvirtd();
    rig.sdm.done(&["vm", "snapshot", "web", "s"]);
    rig.verify(&[&vm]);
}

#[test]
fn a_layer_that_another_program_adds_fails_a_snapshot_at_once_or_makes_it_wait_for_an_operator() {
    let Some(rig) = Rig::start(Layout::default()) else { return };
    let (vm, host, id) = (rig.running_vm("web", &["root"]), rig.host(HOST_1), request_id(&rig.sdm));
    let add_layer = |file: &str| {
        let layer = format!("vda,file={}", rig.cluster.path(file).display());
        let only_vda = ["--diskspec", &layer, "--diskspec", "vdz,snapshot=no"];
        host.virsh(&[&["snapshot-create-as", vm.name(), "--disk-only", "--no-metadata"][..], &only_vda].concat());
    };
    let remove_layer = || host.virsh(&["blockcommit", vm.name(), "vda", "--active", "--shallow", "--pivot"]);
    add_layer("before.qcow2");
    assert_eq!(rig.sdm.refused(&["snapshot", "create", "root", "s"]).reason(), "CHAIN_UNKNOWN");
    remove_layer();

    let gate = host.gate("live.snapshot.taken");
    let create = rig.sdm.start(&["snapshot", "create", "root", "s", "--request-id", &id]);
    gate.await_reached();
    add_layer("during.qcow2");
    gate.open();
    until("the transaction needs an operator", || {
        let standing = txn_history(&rig.sdm, &id).0["standing"].to_string();
        if standing.contains("chain_unknown") && standing.contains("sdm vm stop web") { Ok(()) } else { Err(standing) }
    });
    let status = rig.sdm.run(&["status"]).stdout;
    assert!(status.contains("CHAIN_UNKNOWN") && status.contains(&format!("sdm txn retry {id}")), "{status}");
    remove_layer();
    // An automatic attempt may come first.
    done_unless_late(&rig.sdm, &["txn", "retry", &id], &["TXN_RUNNING", "TXN_FINAL"]);
    create.finish().result();
    assert_eq!(snapshots(&rig, "root"), ["s"]);
    rig.verify(&[&vm]);
}

#[test]
fn a_disk_that_is_attached_without_a_run_is_refused() {
    let Some(rig) = Rig::start(Layout::default()) else { return };
    rig.create_vm("web", &["root"]);
    rig.sdm.done(&["disk", "attach", "root", "--host", HOST_1]);
    for line in [
        &["snapshot", "create", "root", "s"][..],
        &["disk", "resize", "root", "1G"],
        &["disk", "move", "root", "--to", "d2"],
    ] {
        let refused = rig.sdm.refused(line);
        assert!(
            refused.reason() == "ATTACHED" && refused.hint().contains("sdm disk detach root"),
            "{}",
            refused.hint()
        );
    }
}
