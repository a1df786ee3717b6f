//! `sdm vm start`, `list` and `show`, their bad input, and `sdm demo --vm`.

use sdm_test_cluster::program;
use sdm_test_cluster::rig::HOST_1;
use sdm_test_cluster::rig::Layout;
use sdm_test_cluster::rig::Rig;
use sdm_test_processes::text;
use sdm_test_support::skip;

#[test]
fn bad_definitions_are_refused_and_leave_a_running_guest_alone() {
    let Some(rig) = Rig::start(Layout::default()) else { return };
    let vm = rig.running_vm("web", &["root"]);
    let other = rig.create_vm("other", &["spare"]);
    let good = other.xml();
    let cases = [
        (good.replace("</devices>", ""), "BAD_VM_DEFINITION", "XML"),
        (good.clone() + &" ".repeat(5 << 20), "BAD_VM_DEFINITION", "larger than 4 MiB"),
        (String::new(), "BAD_VM_DEFINITION", "XML"),
        (other.guest.xml(&[]), "BAD_VM_DEFINITION", "no disk of the catalog"),
        (other.guest.xml(&["spare", "spare"]), "BAD_VM_DEFINITION", "twice"),
        (other.guest.xml(&["absent"]), "DISK_NOT_FOUND", "absent"),
        (other.guest.xml(&["spare", "root"]), "VM_RUNNING", "web"),
        (good.replace("model='none'", "model='absent'"), "LIBVIRT_REFUSED", "absent"),
        (vm.xml(), "VM_RUNNING", "web"),
    ];
    for (xml, reason, cause) in cases {
        let refused = rig.sdm.run_for_people(&["vm", "start", &other.write_file("bad.xml", &xml)]);
        assert!(refused.code != 0 && refused.stderr.contains(reason) && refused.stderr.contains(cause), "{refused:?}");
    }
    let refused = rig.sdm.run_for_people(&["vm", "start", &other.xml_file(), "--libvirt-socket", "/run/absent"]);
    assert!(refused.stderr.contains("LIBVIRT_UNAVAILABLE"), "{refused:?}");
    let hook = rig.host(HOST_1).path("/etc/libvirt/hooks/qemu.d/sdm");
    std::fs::remove_file(hook).unwrap();
    let refused = rig.sdm.run_for_people(&["vm", "start", &other.xml_file()]);
    assert!(refused.stderr.contains("HOOK_MISSING"), "{refused:?}");

    rig.await_run_ended(&other);
    vm.await_writes(3);
    rig.verify(&[&vm]);
}

#[test]
fn a_name_with_markup_stays_text_and_a_dumped_definition_starts_again() {
    let Some(rig) = Rig::start(Layout::default()) else { return };
    let (host, name) = (rig.host(HOST_1), "<b>Büro & 'co'");
    let vm = rig.running_vm(name, &["root"]);
    let shown = rig.sdm.done(&["vm", "show", name]);
    assert_eq!([&shown["name"], &shown["state"], &shown["worker"]], [name, "running", HOST_1]);
    let path = shown["disks"][0]["stable_path"].as_str().unwrap().to_owned();
    let dumped = vm.write_file("dumped.xml", &host.virsh(&["dumpxml", "--inactive", name]));

    rig.sdm.done(&["vm", "snapshot", name, "first"]);
    let disk = &rig.sdm.done(&["vm", "list", "--host", HOST_1])["items"][0]["disks"][0];
    assert_eq!((disk["stable_path"].as_str(), disk["chain"].as_array().unwrap().len()), (Some(&*path), 2));
    rig.sdm.done(&["vm", "stop", name]);
    assert!(rig.run_of(&vm).is_none());

    let planned = rig.sdm.done(&["vm", "start", &dumped, "--dry-run"]);
    assert!(planned["xml"].as_str().unwrap().contains(disk["chain"][1]["volume_id"].as_str().unwrap()));
    assert!(rig.run_of(&vm).is_none());
    rig.sdm.done(&["vm", "start", &dumped]);
    vm.await_writes(3);
    rig.verify(&[&vm]);
}

#[test]
fn the_hints_for_a_stale_definition_and_for_an_export_work() {
    let Some(rig) = Rig::start(Layout::default()) else { return };
    let (host, mut vm) = (rig.host(HOST_1), rig.create_vm("web", &["root"]));
    let without_uuid = vm.virsh_xml(&rig.sdm).replace(&format!("<uuid>{}</uuid>", vm.guest.id), "");
    let file = vm.write_file("defined.xml", &without_uuid);
    host.virsh(&["define", &file]);
    vm.guest.id = host.virsh(&["domuuid", "web"]).parse().unwrap();
    rig.sdm.done(&["snapshot", "create", "root", "cold"]);
    assert!(host.try_virsh(&["start", "web"]).stderr.contains("sdm vm start FILE"));
    assert_eq!(rig.sdm.done(&["vm", "start", &file])["id"], vm.guest.id.to_string());
    vm.await_writes(3);

    let image = rig.cluster.scratch().dir("export").join("root.raw");
    let refused = rig.sdm.run_for_people(&["disk", "export", "root", text(&image), "--format", "raw"]);
    assert!(refused.stderr.contains("sdm snapshot create root NAME"), "{refused:?}");
    rig.verify(&[&vm]);
}

#[test]
fn the_demo_verifies_a_guests_writes() {
    let Some(rig) = Rig::start(Layout::default()) else { return };
    let directory = rig.cluster.scratch().dir("demo");
    let arguments = ["demo", "--vm", "--size", "128M", "--dir", text(&directory)];
    let shown = rig.host(HOST_1).start_program("sdm", &arguments).finish();
    assert!(shown.code == 0 && shown.stdout.contains("[11/11]"), "{shown:?}");
    assert!(shown.stdout.contains("kill -9") && shown.stdout.contains("final.raw has all"), "{shown:?}");
}

#[test]
fn without_libvirt_the_demo_says_what_to_install() {
    // The demo also searches /usr/sbin, which some systems link to /usr/bin.
    if std::path::Path::new("/usr/sbin/unshare").exists() {
        skip::notice("/usr/sbin has all programs");
        return;
    }
    let output = program().args(["demo", "--vm"]).env("PATH", "/absent").output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(error.contains("LIBVIRT_UNAVAILABLE") && error.contains("apt install libvirt"), "{error}");
}

#[test]
fn a_vm_whose_files_libvirt_does_not_relabel_starts_and_changes() {
    let Some(rig) = Rig::start(Layout::default()) else { return };
    let vm = rig.create_vm("web", &["root"]);
    let label = "<seclabel type='static' model='dac' relabel='no'><label>+0:+0</label></seclabel></domain>";
    rig.sdm.done(&["snapshot", "create", "root", "before"]);
    rig.sdm.done(&["vm", "start", &vm.write_file("label.xml", &vm.xml().replace("</domain>", label))]);
    vm.await_writes(3);
    rig.sdm.done(&["vm", "snapshot", "web", "live"]);
    rig.sdm.done(&["disk", "move", "root", "--to", sdm_test_cluster::rig::DOMAIN_2]);
    rig.create_vm("unused", &["extra"]);
    rig.sdm.done(&["vm", "attach", "web", "extra"]);
    rig.verify(&[&vm]);
}
