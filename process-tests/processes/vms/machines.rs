//! A guest sees the same machine at every start, and a snapshot has the machine that ran. With real libvirt.

use sdm_test_cluster::rig::DOMAIN_1;
use sdm_test_cluster::rig::HOST_1;
use sdm_test_cluster::rig::HOST_2;
use sdm_test_cluster::rig::Layout;
use sdm_test_cluster::rig::LibvirtHost;
use sdm_test_cluster::rig::Rig;
use sdm_test_cluster::split_arguments;
use sdm_test_cluster::text_of;
use sdm_test_processes::text;
use sdm_test_processes::until;
use serde_json::Value;
use serde_json::json;
use std::os::unix::fs::FileExt;

#[track_caller]
fn done(host: &LibvirtHost, line: &str) -> Value {
    host.sdm.done(&split_arguments(line))
}

fn layout(host: &LibvirtHost, vm: &str) -> sdm_proto::vm::MachineLayout {
    sdm_vm_xml::parse_vm(&host.virsh(&["dumpxml", vm])).unwrap().layout
}

/// In the order in which Linux names them.
fn disks(host: &LibvirtHost, vm: &str) -> Vec<String> {
    let devices = layout(host, vm).devices.into_iter();
    let mut disks: Vec<_> =
        devices.filter_map(|(name, device)| Some((device.address, name.strip_prefix("disk ")?.to_owned()))).collect();
    disks.sort();
    disks.into_iter().map(|(_, name)| name).collect()
}

#[test]
fn a_created_vm_keeps_its_machine_through_plugs_edits_and_hosts() {
    let Some(rig) = Rig::start(Layout::two_hosts()) else { return };
    let (first, second) = (rig.host(HOST_1), rig.host(HOST_2));
    for disk in ["image", "data", "scratch", "scsi"] {
        done(first, &format!("disk create {disk} --domain {DOMAIN_1} --size 1MiB --format qcow2"));
    }
    let networks = "--network user --network user,model=e1000 --network user";
    let created = done(first, &format!("vm create web --image image --memory 32 --vcpus 1 {networks} --start"));
    assert_eq!(created["started"], true);
    assert!(text_of(&done(first, "vm show web"), "addresses_note").contains("qemu-guest-agent"));
    done(first, "vm attach web data --persistent");
    let before = layout(first, "web");
    done(first, "vm stop web --force");
    assert!(text_of(&done(first, "vm xml web"), "xml").contains(&before.machine));
    let refused =
        first.sdm.refused(&["vm", "start", "web", "--host", HOST_2, "--uri", "qemu+unix:///system?socket=/absent"]);
    assert!(refused.says(5, "LIBVIRT_REFUSED", &[]).hint().contains("--uri"));
    let start = format!("vm start web --host {HOST_2} --uri {}", rig.migration_settings().0);
    done(first, &start);
    first.sdm.refused(&split_arguments(&start)).says(5, "VM_RUNNING", &[]);
    assert_eq!(layout(second, "web"), before);
    assert_eq!(done(first, "vm show web")["pending"], json!([]));

    done(first, "vm set web --network none");
    assert!(done(first, "vm reboot web")["notes"].to_string().contains("was removed"));
    done(first, "vm stop web --force");
    done(first, "vm clone web copy");
    done(first, "vm start web copy");
    let mut kept = before.clone();
    kept.devices.retain(|name, _| !name.starts_with("interface"));
    assert_eq!([layout(first, "web"), layout(first, "copy")], [kept.clone(), kept]);

    // The interfaces have left gaps before the disks.
    assert!(done(first, "vm attach web scratch")["notes"].to_string().contains("--persistent"));
    assert_eq!(disks(first, "web"), ["vda", "vdb", "vdc", "vdd"]);
    done(first, "vm snapshot web nightly");
    done(first, "vm attach copy scsi --bus scsi");
    done(first, "vm stop web copy --force");
    let ova = rig.cluster.path("web.ova");
    let exported = done(first, &format!("vm export web {} --snapshot nightly --format qcow2", text(&ova)));
    assert_eq!(exported["disks"], json!(["web-disk1", "web-seed", "data", "scratch"]));
    assert_eq!(
        done(first, "vm clone web old --snapshot nightly --full")["clones"][0]["disks"].as_array().unwrap().len(),
        3
    );
    assert!(done(first, "vm revert web nightly")["notes"].to_string().contains("not reverted: disk scratch"));
    done(first, "vm attach copy scratch");
    assert!(first.sdm.run(&["vm", "delete-snapshot", "web", "nightly"]).stderr.contains("stays on disk scratch"));
    done(first, "vm detach copy scratch");
    done(first, "vm delete-snapshot web nightly");
    assert_eq!(done(first, "snapshot list scratch")["items"], json!([]));
}

#[test]
fn a_revert_to_before_the_first_start_resets_the_firmware_and_a_deletion_removes_the_keys() {
    let Some(rig) = Rig::start(Layout::default()) else { return };
    let (vm, other, host) = (rig.create_vm("web", &["root"]), rig.create_vm("other", &["data"]), rig.host(HOST_1));
    let os = "<loader readonly='yes' type='pflash'>/usr/share/OVMF/OVMF_CODE_4M.fd</loader><nvram template='/usr/share/OVMF/OVMF_VARS_4M.fd'/></os>";
    let tpm = "<tpm><backend type='emulator' version='2.0'/></tpm></devices>";
    let xml = vm.xml().replace("</os>", os).replace(">16<", ">128<").replace("</devices>", tpm);
    for line in [&format!("define {}", vm.write_file("uefi.xml", &xml)), "snapshot web fresh", "start web"] {
        done(host, &format!("vm {line}"));
    }
    let path = host.path("/var/lib/libvirt/qemu/nvram/web_VARS.fd");
    let variables = || std::fs::File::options().read(true).write(true).open(&path).unwrap();
    variables().write_all_at(&[1], 0x3_f000).unwrap();
    for line in ["revert web fresh --stop --dry-run", "revert web fresh --stop", "start web"] {
        done(host, &format!("vm {line}"));
    }
    let mut mark = [0];
    variables().read_exact_at(&mut mark, 0x3_f000).unwrap();
    assert_eq!(mark, [0xff]);

    let keys = host.path(&format!("/var/lib/libvirt/swtpm/{}", vm.guest.id));
    until("the cluster has the state", || {
        Some(done(host, "vm show web")).filter(|vm| vm["firmware"] == json!(["tpm2", "uefi"])).ok_or(String::new())
    });
    done(host, "vm stop web --force");
    assert!(done(host, "vm delete web")["notes"].to_string().contains("TPM") && keys.exists());
    host.start_vm(&other);
    assert!(!keys.exists());
}

#[test]
fn a_vm_and_its_clone_keep_their_firmware_when_the_host_prefers_another_one() {
    let Some(rig) = Rig::start(Layout::default()) else { return };
    let host = rig.host(HOST_1);
    for disk in ["iso", "drivers"] {
        done(host, &format!("disk create {disk} --domain {DOMAIN_1} --size 1MiB"));
    }
    let create_and_start = |vm: &str| {
        let options = "--cdrom iso --drivers drivers --boot secure --tpm --disk-bus sata --memory 128 --network none";
        done(host, &format!("vm create {vm} {options} --domain {DOMAIN_1} --virt-type qemu"));
        // The hosts of all tests share the ports of this machine.
        let xml = text_of(&done(host, &format!("vm xml {vm}")), "xml").replace("<graphics type='vnc'/>", "");
        let file = rig.cluster.path("vm.xml");
        std::fs::write(&file, xml).unwrap();
        done(host, &format!("vm define {}", text(&file)));
        done(host, &format!("vm start {vm}"));
    };
    create_and_start("web");
    let before = layout(host, "web").loader.unwrap();
    until("the cluster has the firmware", || {
        let xml = done(host, "vm xml web").to_string();
        if xml.contains(&before.path) { Ok(()) } else { Err(xml) }
    });
    assert_eq!(done(host, "vm show web")["pending"], json!([]));
    done(host, "vm stop web --force");
    done(host, "vm clone web copy");

    let descriptors = host.path("/usr/share/qemu/firmware");
    let texts = std::fs::read_dir(&descriptors).unwrap().map(|entry| std::fs::read_to_string(entry.unwrap().path()));
    let chosen = texts.flatten().find(|text| text.contains(&before.path) && text.contains(&before.template)).unwrap();
    let preferred = "/usr/share/OVMF/NEW_CODE.fd";
    std::fs::copy(host.path(&before.path), host.path(preferred)).unwrap();
    std::fs::write(descriptors.join("10-new.json"), chosen.replace(&before.path, preferred)).unwrap();
    done(host, "vm start web copy");
    for vm in ["web", "copy"] {
        assert_eq!(layout(host, vm).loader.unwrap(), before);
    }
    create_and_start("new");
    assert_eq!(layout(host, "new").loader.unwrap().path, preferred);
}
