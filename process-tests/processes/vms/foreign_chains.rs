//! Tests disks whose chain another program changes under a running guest.

use sdm_test_cluster::rig::DOMAIN_1;
use sdm_test_cluster::rig::DOMAIN_2;
use sdm_test_cluster::rig::HOST_1;
use sdm_test_cluster::rig::Layout;
use sdm_test_cluster::rig::Rig;
use sdm_test_cluster::rig::Vm;
use sdm_test_processes::run;
use sdm_test_processes::until;
use serde_json::Value;
use std::path::Path;

/// Without a file, libvirt puts the overlay beside the leaf.
fn add_overlay(rig: &Rig, vm: &Vm, name: &str, file: Option<&str>) {
    let file = file.map(|file| format!(",file={}", rig.cluster.path(file).display())).unwrap_or_default();
    let only_vda = ["--diskspec", &format!("vda{file}"), "--diskspec", "vdz,snapshot=no"];
    let create = ["snapshot-create-as", vm.name(), name, "--disk-only", "--no-metadata"];
    rig.host(HOST_1).virsh(&[&create[..], &only_vda].concat());
    vm.await_writes(3);
}

fn foreign_chain(rig: &Rig) -> Value {
    rig.sdm.done(&["disk", "show", "root"])["foreign_chain"].clone()
}

fn await_warning(rig: &Rig, is_wanted: bool) {
    until("the status follows the chain", || {
        let status = rig.sdm.run(&["status"]).stdout;
        if status.contains("FOREIGN_CHAIN") == is_wanted { Ok(()) } else { Err(status) }
    });
}

fn stop(rig: &Rig, vm: &Vm) {
    rig.sdm.done(&["vm", "stop", vm.name(), "--force"]);
}

#[test]
fn overlays_block_the_disk_until_they_are_committed() {
    let Some(rig) = Rig::start(Layout::default()) else { return };
    let (host, vm) = (rig.host(HOST_1), rig.running_vm("web", &["root"]));
    add_overlay(&rig, &vm, "finished", Some("finished.qcow2"));
    await_warning(&rig, true);
    assert_eq!(rig.sdm.refused(&["disk", "resolve", "root", "--commit"]).reason(), "ATTACHED");
    host.virsh(&["blockcommit", vm.name(), "vda", "--active", "--shallow", "--pivot"]);
    await_warning(&rig, false);

    add_overlay(&rig, &vm, "beside", None);
    add_overlay(&rig, &vm, "outside", Some("outside.qcow2"));
    stop(&rig, &vm);
    let chain = foreign_chain(&rig);
    assert_eq!((chain["overlays"].as_array().map(Vec::len), chain["at_end"].as_bool()), (Some(2), Some(true)));
    let (xml, file) = (vm.xml_file(), rig.cluster.path("root.raw").display().to_string());
    for line in [
        &["vm", "start", &xml][..],
        &["disk", "attach", "root", "--host", HOST_1],
        &["disk", "export", "root", &file],
        &["disk", "move", "root", "--to", DOMAIN_2],
    ] {
        let refused = rig.sdm.refused(line);
        assert_eq!(refused.reason(), "FOREIGN_CHAIN", "{line:?}");
        assert!(refused.hint().contains("sdm disk resolve root --commit"), "{}", refused.hint());
    }
    // An overlay that is made at the end of a live operation stays in the disk's former directory.
    let (overlay, former) =
        (Path::new(chain["overlays"][0].as_str().unwrap()), rig.domain_dir(DOMAIN_1).join("images/former"));
    std::fs::create_dir(&former).unwrap();
    std::fs::rename(overlay, former.join(overlay.file_name().unwrap())).unwrap();
    let refused = rig.sdm.refused(&["disk", "resolve", "root", "--commit"]);
    run("sh", &["-c", refused.hint().split_once(": ").expect("a command").1]);
    std::fs::remove_dir(former).unwrap();
    rig.sdm.done(&["disk", "resolve", "root", "--commit"]);
    host.start_vm(&vm);
    rig.verify(&[&vm]);
}

#[test]
fn a_discarded_overlay_leaves_the_disk_as_it_was() {
    let Some(rig) = Rig::start(Layout::default()) else { return };
    let vm = rig.running_vm("web", &["root"]);
    let kept = vm.acknowledged().len();
    add_overlay(&rig, &vm, "beside", None);
    stop(&rig, &vm);
    rig.sdm.done(&["disk", "resolve", "root", "--discard"]);
    assert_eq!(foreign_chain(&rig), Value::Null);
    vm.forget_writes_after(kept);
    rig.host(HOST_1).start_vm(&vm);
    rig.verify(&[&vm]);
}

#[test]
fn writes_survive_a_foreign_merge_of_the_disks_own_volumes() {
    let Some(rig) = Rig::start(Layout::default()) else { return };
    let (host, vm) = (rig.host(HOST_1), rig.running_vm("web", &["root"]));
    for merge in [&["blockcommit", "web", "vda", "--active", "--pivot"][..], &["blockpull", "web", "vda", "--wait"]] {
        rig.sdm.done(&["snapshot", "create", "root", "old"]);
        host.virsh(merge);
        await_warning(&rig, true);
        vm.await_writes(3);
        stop(&rig, &vm);
        assert_eq!(rig.sdm.refused(&["disk", "resolve", "root", "--discard"]).reason(), "FOREIGN_CHAIN");
        rig.sdm.done(&["disk", "resolve", "root", "--commit"]);
        rig.verify_writes(&vm);
        host.start_vm(&vm);
    }
    rig.verify(&[&vm]);
}
