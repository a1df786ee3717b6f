//! Stored definitions with real libvirt, OVMF and swtpm: what follows a VM to other hosts, and the commands for a whole VM.

use sdm_test_cluster::names;
use sdm_test_cluster::rig::DOMAIN_1;
use sdm_test_cluster::rig::DOMAIN_2;
use sdm_test_cluster::rig::HOST_1;
use sdm_test_cluster::rig::HOST_2;
use sdm_test_cluster::rig::Layout;
use sdm_test_cluster::rig::LibvirtHost;
use sdm_test_cluster::rig::Rig;
use sdm_test_cluster::split_arguments;
use sdm_test_cluster::text_of;
use sdm_test_processes::run;
use sdm_test_processes::text;
use sdm_test_processes::until;
use serde_json::Value;
use serde_json::json;
use std::collections::BTreeSet;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

#[track_caller]
fn done(host: &LibvirtHost, line: &str) -> Value {
    host.sdm.done(&split_arguments(line))
}

/// The lines by which a guest tells its devices apart.
fn identity(host: &LibvirtHost, vm: &str) -> Vec<String> {
    host.virsh(&["dumpxml", vm])
        .lines()
        .filter(|line| line.contains("<mac ") || line.contains("<serial>"))
        .map(str::to_owned)
        .collect()
}

fn devices(host: &LibvirtHost) -> Vec<String> {
    let mut disks: Vec<_> = done(host, "vm show web")["disks"]
        .as_array()
        .unwrap()
        .iter()
        .map(|disk| format!("{} {}", text_of(disk, "device"), text_of(disk, "disk")))
        .collect();
    disks.sort();
    disks
}

#[test]
fn a_defined_vm_keeps_its_devices_and_changes_as_a_whole() {
    let Some(rig) = Rig::start(Layout::two_hosts()) else { return };
    let (vm, first, second) = (rig.create_vm("web", &["root", "data"]), rig.host(HOST_1), rig.host(HOST_2));
    let more =
        "<disk device='cdrom'/><interface type='user'><model type='virtio'/><rom enabled='no'/></interface></devices>";
    done(
        first,
        &format!(
            "vm define {}",
            vm.write_file("web.xml", &vm.xml().replace("'pc'", "'q35'").replace("</devices>", more))
        ),
    );
    for disk in ["extra", "scratch", "iso"] {
        done(first, &format!("disk create {disk} --domain {DOMAIN_1} --size 1MiB --format qcow2"));
    }
    for line in
        ["start web", "attach web extra --persistent", "insert web iso", "eject web", "insert web iso --persistent"]
    {
        done(first, &format!("vm {line}"));
    }
    let before = identity(first, "web");
    first.sdm.refused(&["vm", "insert", "web", "scratch"]).says(5, "NO_EMPTY_DRIVE", &[]);
    done(first, "vm attach web scratch");
    assert_eq!(devices(first), ["sda iso", "vda root", "vdb data", "vdc extra", "vdd scratch"]);
    let stored = text_of(&done(first, "vm xml web"), "xml").replace(">16<", ">24<");
    let mistyped = vm.write_file("mistyped.xml", &stored.replace("enabled=", "enabeld="));
    first.sdm.refused(&["vm", "define", &mistyped, "--validate"]).says(2, "BAD_VM_DEFINITION", &["check <interface"]);
    assert!(first.sdm.run(&["vm", "define", &mistyped, "--dry-run"]).stderr.contains("schema"));
    done(first, &format!("vm define {} --validate", vm.write_file("larger.xml", &stored)));
    let shown = done(first, "vm show web");
    assert_eq!(shown["memory_bytes"], 16 << 20);
    assert_eq!(
        shown["pending"],
        json!(["memory changed from 16 MiB to 24 MiB", "disk scratch is not in the definition"])
    );
    vm.await_writes(3);
    for line in ["stop web --force", "snapshot web cold"] {
        done(first, &format!("vm {line}"));
    }
    let kept = vm.acknowledged().len();
    done(second, "vm start web");
    assert_eq!((identity(second, "web"), before.len()), (before, 4));
    assert_eq!(done(first, "vm show web")["pending"], json!([]));
    assert_eq!(devices(first), ["sda iso", "vda root", "vdb data", "vdc extra"]);
    vm.await_writes(3);
    second.virsh(&["suspend", "web"]);
    for line in ["resume web", "eject web --persistent", "snapshot web live"] {
        done(first, &format!("vm {line}"));
    }
    vm.await_writes(3);
    assert_eq!(names(done(first, "vm snapshots web")["items"].as_array().unwrap()), ["cold", "live"]);
    first.sdm.refused(&["vm", "revert", "web", "cold"]).says(5, "VM_RUNNING", &[]);
    let refused = first.sdm.refused(&["vm", "revert", "web", "cold", "--stop"]);
    assert!(refused.says(5, "NEWER_SNAPSHOTS", &[]).blockers().concat().contains("snapshot live"), "{refused:?}");
    let (uri, options) = rig.migration_settings();
    assert_eq!(done(first, &format!("vm migrate web --to {HOST_1} --uri {uri} -- {options}"))["vm"]["worker"], HOST_1);
    for line in ["delete-snapshot web live", &format!("move web --to {DOMAIN_2}")] {
        assert_eq!(done(first, &format!("vm {line}"))["transactions"].as_array().unwrap().len(), 3);
    }
    done(first, "vm revert web cold --stop");
    vm.forget_writes_after(kept);
    done(first, "vm start web");
    vm.await_writes(3);
    rig.verify(&[&vm]);
}

/// A place in OVMF's variable store that the firmware reaches only when the store is nearly full.
const MARK_OFFSET: u64 = 0x3_f000;

fn variables(host: &LibvirtHost, vm: &str) -> std::fs::File {
    std::fs::File::options()
        .read(true)
        .write(true)
        .open(host.path(&format!("/var/lib/libvirt/qemu/nvram/{vm}_VARS.fd")))
        .unwrap()
}

fn tpm_state(host: &LibvirtHost, vm: &str) -> Vec<u8> {
    std::fs::read(
        host.path(&format!("/var/lib/libvirt/swtpm/{}/tpm2/tpm2-00.permall", host.virsh(&["domuuid", vm]).trim())),
    )
    .unwrap()
}

#[test]
fn firmware_state_survives_a_stop_a_crash_a_revert_a_copy_a_rename_and_a_restore() {
    let Some(mut rig) = Rig::start(Layout::two_hosts()) else { return };
    let vm = rig.create_vm("web", &["root"]);
    let os = "<loader readonly='yes' type='pflash'>/usr/share/OVMF/OVMF_CODE_4M.fd</loader><nvram template='/usr/share/OVMF/OVMF_VARS_4M.fd'/></os>";
    let file = vm.write_file(
        "uefi.xml",
        &vm.xml()
            .replace("</os>", os)
            .replace(">16<", ">128<")
            .replace("</devices>", "<tpm><backend type='emulator' version='2.0'/></tpm></devices>"),
    );
    let (first, second) = (rig.host(HOST_1), rig.host(HOST_2));
    assert!(first.sdm.run(&["vm", "start", &file]).stderr.contains("UEFI"));
    done(first, &format!("vm define {file}"));
    // A TPM's counters change, but its random seeds and keys do not.
    let is_random = |chunk: &&[u8]| BTreeSet::from_iter(*chunk).len() >= 30;
    let original = tpm_state(first, "web");
    let start = |host: &LibvirtHost, name: &str| {
        done(host, &format!("vm start {name}"));
        let (mut mark, tpm) = ([0], tpm_state(host, name));
        variables(host, name).read_exact_at(&mut mark, MARK_OFFSET).unwrap();
        let kept: Vec<_> =
            original.chunks(32).filter(is_random).map(|chunk| tpm.windows(32).any(|window| window == chunk)).collect();
        (mark[0], kept.iter().filter(|is_kept| **is_kept).count() * 2 > kept.len())
    };
    let mark = |host, byte| variables(host, "web").write_all_at(&[byte], MARK_OFFSET).unwrap();
    until("the cluster has the state", || {
        Some(done(first, "vm show web")).filter(|vm| vm["firmware"] == json!(["tpm2", "uefi"])).ok_or(String::new())
    });
    mark(first, 1);
    first.kill_qemu(&vm);
    rig.await_run_ended(&vm);
    done(first, "vm snapshot web one");
    assert_eq!(start(second, "web"), (1, true));

    // The second host reports while the guest runs. A refused start must not replace that with the first host's files.
    mark(second, 2);
    done(first, &format!("replica create r --vm web --to {DOMAIN_2}"));
    until("a point has the new variables", || {
        done(first, "replica sync r");
        let directory = PathBuf::from(text_of(&done(first, "disk show r.root"), "path"));
        let script = "import base64, json, sys, zlib; print(zlib.decompress(base64.b64decode(json.load(open(sys.argv[1]))['vm']['firmware']['uefi']))[int(sys.argv[2])])";
        let found = run("python3", &["-c", script, text(&directory.join("replica.json")), &MARK_OFFSET.to_string()]);
        if found.trim() == "2" { Ok(()) } else { Err(found) }
    });
    first.sdm.refused(&["vm", "start", "web"]).says(5, "VM_RUNNING", &[]);
    rig.crash_host(HOST_2);
    let first = rig.host(HOST_1);
    done(first, &format!("worker fence {HOST_2} --reason off"));
    assert_eq!(start(first, "web"), (2, true));
    done(first, "vm revert web one --stop --discard-newer");
    assert_eq!(start(first, "web"), (1, true));
    first.sdm.refused(&["vm", "clone", "web", "clone"]).says(5, "VM_RUNNING", &[]);
    done(first, "vm clone web clone --snapshot one --cloud-init");
    assert_eq!(start(first, "clone"), (1, false));
    variables(first, "clone").write_all_at(&[3], MARK_OFFSET).unwrap();
    for line in ["stop clone --force", "stop web --force", "undefine clone", "rename web clone"] {
        done(first, &format!("vm {line}"));
    }
    assert_eq!(start(first, "clone"), (1, true));
    done(first, "vm stop clone --force");

    // A copy that is started from a file writes the original's variables on this host, but not those in the cluster.
    let original_xml = text_of(&done(first, "vm xml clone"), "xml").to_owned();
    let copy = original_xml
        .replace(text_of(&done(first, "vm show clone"), "id"), "00000000-0000-4000-8000-000000000001")
        .replace("<name>clone", "<name>copy")
        .replace("VARS_4M.fd'/>", "VARS_4M.fd'>/var/lib/libvirt/qemu/nvram/clone_VARS.fd</nvram>");
    done(first, &format!("vm start {}", vm.write_file("copy.xml", &copy)));
    variables(first, "clone").write_all_at(&[4], MARK_OFFSET).unwrap();
    done(first, "vm stop copy --force");
    assert_eq!(start(first, "clone"), (1, true));
    done(first, "vm stop clone --force");

    // Another path for the variables leads to an old file of this VM.
    variables(first, "web").write_all_at(&[5], MARK_OFFSET).unwrap();
    let moved = original_xml.replace("VARS_4M.fd'/>", "VARS_4M.fd'>/var/lib/libvirt/qemu/nvram/web_VARS.fd</nvram>");
    done(first, &format!("vm define {}", vm.write_file("moved.xml", &moved)));
    done(first, "vm start clone");
    done(first, "vm stop clone --force");
    done(first, "vm rename clone web");
    assert_eq!(start(first, "web"), (1, true));
    done(first, "vm stop web --force");
    done(first, &format!("vm define {file} --reset-firmware"));
    assert_eq!(start(first, "web"), (0xff, false));
    done(first, "vm stop web --force");
    let from_directory = format!("restore r --to {DOMAIN_1} --suffix -2 --dir {}", text(&rig.cluster.path(DOMAIN_2)));
    for line in [&format!("restore r --to {DOMAIN_1}"), &from_directory, "promote r"] {
        let restored = done(first, &format!("replica {line}"));
        assert_eq!(start(first, text_of(&restored, "vm")), (2, true), "{line}");
        first.virsh(&["destroy", text_of(&restored, "vm")]);
    }
}

#[test]
fn firmware_files_that_are_not_the_vms_own_are_neither_used_nor_removed() {
    let Some(rig) = Rig::start(Layout::default()) else { return };
    let (host, vm) = (rig.host(HOST_1), rig.create_vm("web", &["root"]));
    let os = "<loader readonly='yes' type='pflash'>/usr/share/OVMF/OVMF_CODE_4M.fd</loader><nvram template='/usr/share/OVMF/OVMF_VARS_4M.fd'/></os>";
    let xml = vm.xml().replace("</os>", os).replace(">16<", ">128<");
    let mark = |name: &str| {
        let mut byte = [0];
        variables(host, name).read_exact_at(&mut byte, MARK_OFFSET).unwrap();
        byte[0]
    };

    // libvirt's rename keeps the file, whose name is that of sdm's VM.
    let plain = format!(
        "<domain type='qemu'><name>shop</name><memory unit='MiB'>128</memory><os><type machine='q35'>hvm</type>{os}\
         <features><acpi/></features></domain>"
    );
    host.virsh(&["define", &vm.write_file("plain.xml", &plain)]);
    host.virsh(&["start", "shop", "--paused"]);
    host.virsh(&["destroy", "shop"]);
    host.virsh(&["domrename", "shop", "shop-old"]);
    variables(host, "shop").write_all_at(&[1], MARK_OFFSET).unwrap();
    done(host, &format!("vm define {} --reset-firmware", vm.write_file("uefi.xml", &xml)));
    done(host, "vm rename web shop");
    host.sdm.refused(&["vm", "start", "shop"]).says(5, "FIRMWARE_SHARED", &["shop-old"]);
    assert_eq!(mark("shop"), 1);
    host.virsh(&["undefine", "shop-old", "--keep-nvram"]);
    done(host, "vm start shop");
    assert_eq!(mark("shop"), 0xff);
    let kept = std::fs::read(host.path("/var/lib/libvirt/qemu/nvram/shop_VARS.fd.before-sdm")).unwrap();
    assert_eq!(kept[MARK_OFFSET as usize], 1);

    // The TPM state under a deleted VM's UUID is not sdm's, because the VM had no TPM here.
    let id = text_of(&done(host, "vm show shop"), "id").to_owned();
    let tpm = host.path(&format!("/var/lib/libvirt/swtpm/{id}/tpm2"));
    std::fs::create_dir_all(&tpm).unwrap();
    variables(host, "shop").write_all_at(&[2], MARK_OFFSET).unwrap();
    done(host, "vm stop shop --force");
    done(host, "vm delete shop");
    let other = rig.create_vm("shop", &["other"]);
    let xml = other.xml().replace("</os>", os).replace(">16<", ">128<");
    done(host, &format!("vm define {}", other.write_file("other.xml", &xml)));
    done(host, "vm start shop");
    assert_eq!(mark("shop"), 0xff, "a new VM gets no variables of the VM that had its name");
    assert!(tpm.exists());
}

#[test]
fn firmware_state_beyond_the_limit_is_named_by_what_leaves_it_out() {
    let Some(rig) = Rig::start(Layout::default()) else { return };
    let (host, vm) = (rig.host(HOST_1), rig.create_vm("web", &["root"]));
    let os = "<loader readonly='yes' type='pflash'>/usr/share/OVMF/OVMF_CODE_4M.fd</loader><nvram template='/usr/share/OVMF/OVMF_VARS_4M.fd'/></os>";
    let file = vm.write_file("uefi.xml", &vm.xml().replace("</os>", os).replace(">16<", ">128<"));
    done(host, &format!("vm define {file}"));
    done(host, "vm start web");
    host.virsh(&["suspend", "web"]);
    let incompressible: Vec<u8> = (0..90_000).map(|_| rand::random()).collect();
    variables(host, "web").write_all_at(&incompressible, 100_000).unwrap();
    until("the cluster knows that its state is outdated", || {
        let shown = done(host, "vm show web").to_string();
        if shown.contains("newest firmware state") { Ok(()) } else { Err(shown) }
    });
    done(host, "vm stop web --force");
    let export = format!("vm export web {} --format qcow2", text(&rig.cluster.path("web.ova")));
    for line in [&export, "vm clone web copy", "vm snapshot web one"] {
        let result = done(host, line);
        assert!(result.to_string().contains("newest firmware state"), "{line}: {result}");
    }
}

#[test]
fn a_hot_plugged_disk_does_not_get_the_serial_number_of_another_disk() {
    let Some(rig) = Rig::start(Layout::default()) else { return };
    let (vm, host) = (rig.create_vm("web", &["root"]), rig.host(HOST_1));
    done(host, &format!("disk create original --domain {DOMAIN_1} --size 1MiB --format qcow2"));
    let serial = format!("<serial>{:.20}</serial>", text_of(&done(host, "disk show original"), "id"));
    let xml = vm.xml().replacen("</disk>", &format!("{serial}</disk>"), 1);
    done(host, &format!("vm start {}", vm.write_file("restored.xml", &xml)));
    done(host, "vm attach web original");
    assert_eq!(host.virsh(&["dumpxml", "web"]).matches(&serial).count(), 1);
}
