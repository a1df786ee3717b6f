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
    done(second, "vm start web");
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
    done(first, "vm attach web scratch");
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
