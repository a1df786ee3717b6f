//! Tests `virsh migrate`: both hosts hold the disks meanwhile, and exactly one does afterwards.

use super::hook::assert_refused;
use super::hook::await_no_link;
use super::hook::link_of;
use super::hook::with_failing_start;
use sdm_test_cluster::Started;
use sdm_test_cluster::items;
use sdm_test_cluster::names;
use sdm_test_cluster::rig::Gate;
use sdm_test_cluster::rig::HOST_1;
use sdm_test_cluster::rig::HOST_2;
use sdm_test_cluster::rig::Layout;
use sdm_test_cluster::rig::Rig;
use sdm_test_cluster::rig::Vm;
use sdm_test_cluster::split_arguments;

#[track_caller]
fn assert_only_holder(rig: &Rig, vm: &Vm, holder: &str) {
    rig.await_run_on(vm, holder);
    assert_eq!(items(&rig.sdm.done(&["disk", "attachments", "root"])).len(), 1);
    await_no_link(rig, if holder == HOST_1 { HOST_2 } else { HOST_1 }, "root");
    assert!(link_of(rig, holder, "root").is_dir());
    vm.await_writes(3);
}

/// Starts a migration to the second host, and holds it when that host's QEMU has started.
fn hold_migration(rig: &Rig, vm: &Vm) -> (Started, Gate) {
    let gate = rig.host(HOST_2).hook_gate("started");
    let migration = rig.host(HOST_1).migrate(vm, rig.host(HOST_2), &[]);
    gate.await_reached();
    (migration, gate)
}

#[test]
fn a_drained_hosts_vms_are_listed_and_migrated_and_those_that_stay_are_named() {
    let Some(mut rig) = Rig::start(Layout::two_hosts()) else { return };
    // No VM can migrate to this worker, which has no libvirt.
    rig.cluster.add_worker("plain", &[]);
    rig.cluster.start_node("plain");
    rig.cluster.await_worker("plain");
    let db = rig.running_vm("db", &["data"]);
    let web = rig.running_vm("web", &["root"]);
    let sdm = &rig.host(HOST_1).sdm;
    assert_eq!(names(sdm.done(&["worker", "drain", HOST_1])["vms"].as_array().unwrap()), ["db", "web"]);
    let drained = sdm.run_for_people(&["worker", "drain", HOST_1]).stdout;
    assert!(drained.contains("  web (running)\nnext: sdm vm migrate --from"), "{drained}");

    sdm.refused(&["vm", "migrate", "--from", HOST_1, "--to", HOST_1]).states(2, "USAGE", &[HOST_1]);
    sdm.refused(&["vm", "migrate", "web", "--to", "a,b"]).states(2, "USAGE", &["--from"]);
    let (uri, options) = rig.migration_settings();
    let line = format!("vm migrate --from {HOST_1} --to plain,{HOST_2} --uri {uri} -- {options}");
    let arguments = split_arguments(&line);
    let without_virsh =
        rig.cluster.sdm().start_with(&["-o", "json"], &arguments, |sdm| _ = sdm.env("PATH", "/missing"));
    without_virsh.finish().refusal().says(5, "LIBVIRT_UNAVAILABLE", &["needs virsh"]);

    // libvirt refuses a VM whose name is taken on the target.
    let namesake = "<domain type='qemu'><name>db</name><memory>32768</memory><os><type>hvm</type></os></domain>";
    rig.host(HOST_2).virsh(&["define", &db.write_file("namesake.xml", namesake)]);
    let partial = sdm.run_for_people(&arguments);
    assert_eq!(partial.code, 5, "{partial:?}");
    for part in [&format!("VM web is running on host {HOST_2}"), "VM db has not left", "to plain:", "already"] {
        assert!(partial.stdout.contains(part), "{partial:?}");
    }
    rig.host(HOST_2).virsh(&["undefine", "db"]);
    rig.host(HOST_1).virsh(&["suspend", "db"]);
    rig.await_shown(&db, "paused", Some("suspended"));
    let rest = sdm.done(&arguments);
    assert_eq!(names(rest["migrated"].as_array().unwrap()), ["db"]);
    assert_eq!(rest["migrated"][0]["state"], "paused");
    rig.host(HOST_2).virsh(&["resume", "db"]);
    assert!(items(&sdm.done(&["vm", "list", "--host", HOST_1])).is_empty());
    rig.verify(&[&db, &web]);
}

#[test]
fn a_vm_migrates_there_and_back_with_the_chain_of_its_live_snapshots() {
    let Some(rig) = Rig::start(Layout::two_hosts()) else { return };
    let vm = rig.running_vm("web", &["root", "data"]);
    for (from, to) in [(HOST_1, HOST_2), (HOST_2, HOST_1)] {
        rig.sdm.done(&["snapshot", "create", "root", from]);
        rig.collect_garbage();
        let migrated = rig.host(from).migrate(&vm, rig.host(to), &[]).finish();
        assert_eq!(migrated.code, 0, "{migrated:?}");
        assert_only_holder(&rig, &vm, to);
    }
    rig.verify(&[&vm]);
}

#[test]
fn a_failed_or_cancelled_migration_leaves_exactly_one_holder() {
    let Some(mut rig) = Rig::start(Layout::two_hosts()) else { return };
    let vm = rig.running_vm("web", &["root"]);
    let (source, target) = (rig.host(HOST_1), rig.host(HOST_2));

    with_failing_start(target, || source.migrate(&vm, target, &[]).finish());
    assert_only_holder(&rig, &vm, HOST_1);

    // This migration fails after its announcement, and libvirt does not tell the hook.
    let namesake = "<domain type='qemu'><name>web</name><memory>32768</memory><os><type>hvm</type></os></domain>";
    target.virsh(&["define", &vm.write_file("namesake.xml", namesake)]);
    assert_ne!(source.migrate(&vm, target, &[]).finish().code, 0);
    target.virsh(&["undefine", "web"]);
    let file = vm.write_file("second.xml", &vm.virsh_xml(&rig.sdm));
    assert_refused(&target.try_virsh(&["create", &file]), "VM_RUNNING", &[HOST_1]);

    let (migration, gate) = hold_migration(&rig, &vm);
    assert_eq!(rig.run_of(&vm).expect("it runs")["incoming_worker"], HOST_2);
    assert_eq!(items(&rig.sdm.done(&["disk", "attachments", "root"])).len(), 2);
    rig.sdm.refused(&["snapshot", "create", "root"]).says(5, "VM_MIGRATING", &[HOST_1, HOST_2]);
    source.virsh(&["domjobabort", "web"]);
    gate.open();
    assert_ne!(migration.finish().code, 0);
    assert_only_holder(&rig, &vm, HOST_1);

    // The target's worker misses the end of its QEMU.
    let (migration, gate) = hold_migration(&rig, &vm);
    rig.cluster.kill(HOST_2);
    rig.host(HOST_2).kill_qemu(&vm);
    gate.open();
    assert_ne!(migration.finish().code, 0);
    assert_refused(&rig.host(HOST_1).migrate(&vm, rig.host(HOST_2), &[]).finish(), "VMS_DISABLED", &[]);
    rig.start_worker(HOST_2);
    assert_only_holder(&rig, &vm, HOST_1);
    rig.verify(&[&vm]);
}

#[test]
fn a_migration_that_succeeded_despite_an_error_allows_no_second_start_and_no_deletion() {
    let Some(mut rig) = Rig::start(Layout::two_hosts()) else { return };
    let vm = rig.running_vm("web", &["root"]);
    let file = vm.virsh_xml_file(&rig.sdm);
    let (source, target) = (rig.host(HOST_1), rig.host(HOST_2));
    // The source's libvirtd dies in the last phase, before `release`.
    let held = source.hook_gate("stopped");
    let migration = source.migrate(&vm, target, &[]);
    held.await_reached();
    source.kill_libvirtd();
    held.open();
    // virsh may take an error in the last phase for a warning, so its exit code says nothing. The target's state does.
    eprintln!("{:?}", migration.finish());
    target.await_state(&vm, "running");
    assert_eq!(items(&rig.sdm.done(&["disk", "attachments", "root"])).len(), 2);
    assert_eq!(rig.sdm.refused(&["disk", "delete", "root"]).code, 5);

    rig.cluster.kill(HOST_1);
    rig.host(HOST_1).restart_libvirtd();
    rig.start_worker(HOST_1);
    assert_refused(&rig.host(HOST_1).try_virsh(&["create", &file]), "VM_RUNNING", &["web", HOST_2]);
    assert_eq!(rig.sdm.refused(&["disk", "delete", "root"]).code, 5);
    assert_only_holder(&rig, &vm, HOST_2);
    rig.verify(&[&vm]);
}
