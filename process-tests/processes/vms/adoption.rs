//! `sdm vm adopt`, with real libvirt, OVMF and swtpm.

use sdm_test_cluster::rig::DOMAIN_1;
use sdm_test_cluster::rig::HOST_1;
use sdm_test_cluster::rig::Layout;
use sdm_test_cluster::rig::Rig;
use sdm_test_cluster::text_of;
use sdm_test_processes::run;
use sdm_test_processes::text;
use serde_json::json;
use std::os::unix::fs::FileExt;

const UUID: &str = "42000000-1111-2222-3333-444444444444";

/// A place in OVMF's variable store that the firmware reaches only when the store is nearly full.
const MARK_OFFSET: u64 = 0x3_f000;

#[test]
fn an_adopted_vm_has_the_data_of_its_original_which_stays_unchanged_and_does_not_start() {
    let Some(rig) = Rig::start(Layout::default()) else { return };
    let host = rig.host(HOST_1);
    let [base, top, data, shared, definition] =
        ["base.raw", "images/top.qcow2", "data.raw", "shared.raw", "old.xml"].map(|name| rig.cluster.path(name));
    std::fs::create_dir(top.parent().unwrap()).unwrap();
    std::fs::write(&base, "base".repeat(1 << 18)).unwrap();
    std::fs::write(&shared, [0; 4096]).unwrap();
    run("qemu-img", &["create", "-q", "-f", "qcow2", "-F", "raw", "-b", "../base.raw", text(&top)]);
    run("qemu-io", &["-c", "write -P 7 64k 4k", text(&top)]);
    // A guest may give its raw disk the header of another format.
    run("qemu-img", &["create", "-q", "-f", "qcow2", "-F", "raw", "-b", text(&base), text(&data)]);
    run("truncate", &["-s", "1M", text(&data)]);
    let disk = |path, format: &str, device: &str, more: &str| {
        format!(
            "<disk type='file'><driver type='{format}'/><source file='{}'/><target dev='{device}'/>{more}</disk>",
            text(path)
        )
    };
    let disks =
        [disk(&top, "qcow2", "vda", ""), disk(&data, "raw", "vdb", ""), disk(&shared, "raw", "vdc", "<shareable/>")];
    let image = rig.cluster.path("floppy.img");
    std::fs::write(&image, vec![0; 1440 << 10]).unwrap();
    let floppy = disk(&image, "raw", "fda", "").replace("<disk ", "<disk device='floppy' ");
    let xml = format!(
        "<domain type='qemu'><name>old vm</name><uuid>{UUID}</uuid><memory unit='MiB'>128</memory><features><acpi/></features>
        <os><type machine='q35'>hvm</type><loader readonly='yes' type='pflash'>/usr/share/OVMF/OVMF_CODE_4M.fd</loader>
        <nvram template='/usr/share/OVMF/OVMF_VARS_4M.fd'/></os><devices>{}{floppy}<interface type='user'/>
        <tpm><backend type='emulator' version='2.0'/></tpm></devices></domain>",
        disks.concat()
    );
    std::fs::write(&definition, xml).unwrap();
    host.virsh(&["define", text(&definition)]);
    host.virsh(&["start", UUID]);
    let adopt = ["vm", "adopt", "old vm", "--domain", DOMAIN_1];
    host.sdm.refused(&adopt).says(5, "VM_RUNNING", &[]);
    let layout = || sdm_vm_xml::parse_vm(&host.virsh(&["dumpxml", UUID])).unwrap().layout;
    let mut machine = layout();
    machine.devices.remove("disk vdc");
    host.virsh(&["destroy", UUID]);
    let variables = host.path("/var/lib/libvirt/qemu/nvram/old vm_VARS.fd");
    std::fs::File::options().write(true).open(&variables).unwrap().write_all_at(&[1], MARK_OFFSET).unwrap();
    let tpm = host.path(&format!("/var/lib/libvirt/swtpm/{UUID}/tpm2/tpm2-00.permall"));
    let files = || [&base, &top, &data, &variables, &tpm].map(|path| std::fs::read(path).unwrap());
    let (original, original_xml) = (files(), host.virsh(&["dumpxml", UUID]));
    let guard = host.path(&format!("/var/lib/libvirt/sdm-adopted/{UUID}"));

    let hook = host.path("/etc/libvirt/hooks/qemu.d/sdm");
    std::fs::write(&hook, std::fs::read(&hook).unwrap()).unwrap();
    host.sdm.refused(&adopt).says(5, "HOOK_MISSING", &["not loaded"]);
    host.restart_libvirtd();

    // Neither a dry run nor a copy that fails keeps the original from starting.
    host.sdm.done(&[&adopt[..], &["--dry-run"]].concat());
    std::fs::rename(&base, base.with_extension("away")).unwrap();
    assert!(host.sdm.run(&adopt).code != 0 && !guard.exists());
    std::fs::rename(base.with_extension("away"), &base).unwrap();

    let adopted = host.sdm.done(&adopt);
    assert_eq!(
        [&adopted["disks"], &adopted["firmware"]],
        [&json!(["old-vm-disk1", "old-vm-disk2", "old-vm-disk3"]), &json!(["tpm2", "uefi"])]
    );
    assert!(adopted["notes"].to_string().contains("left out: disk vdc"), "{adopted}");
    host.sdm.refused(&adopt).says(4, "VM_EXISTS", &[]);
    assert!(host.try_virsh(&["start", UUID]).stderr.contains("VM_ADOPTED"));
    for (disk, source, format) in [("old-vm-disk1", &top, "qcow2"), ("old-vm-disk2", &data, "raw")] {
        let copy = rig.cluster.path(disk);
        host.sdm.done(&["disk", "export", disk, text(&copy), "--format", "raw"]);
        run("qemu-img", &["compare", "-f", format, "-F", "raw", text(source), text(&copy)]);
    }

    assert_eq!(text_of(&host.sdm.done(&["vm", "start", "old vm"]), "id"), UUID);
    assert_eq!(layout(), machine);
    let own_variables = std::fs::read(variables.with_file_name(format!("{UUID}_VARS.fd"))).unwrap();
    assert_eq!(own_variables[MARK_OFFSET as usize], 1);
    host.sdm.done(&["vm", "stop", UUID, "--force"]);
    assert!(host.try_virsh(&["start", UUID]).stderr.contains("VM_ADOPTED"));
    // A TPM's counters change, but its seeds do not.
    let own_tpm = std::fs::read(&tpm).unwrap();
    let seeds: Vec<_> =
        original[4].chunks(32).filter(|chunk| std::collections::BTreeSet::from_iter(*chunk).len() >= 30).collect();
    assert!(seeds.iter().filter(|seed| own_tpm.windows(32).any(|window| window == **seed)).count() * 2 > seeds.len());

    // The way back. Neither the copy's start nor its deletion may touch the original's TPM afterwards.
    std::fs::remove_file(guard).unwrap();
    std::fs::rename(&shared, shared.with_extension("away")).unwrap();
    let return_to_original = || assert!(host.try_virsh(&["start", UUID]).stderr.contains("shared.raw"));
    return_to_original();
    host.sdm.done(&["vm", "start", UUID]);
    host.sdm.done(&["vm", "stop", UUID, "--force"]);
    host.sdm.done(&["vm", "delete", UUID]);
    return_to_original();
    host.start_vm(&rig.create_vm("other", &["other"]));
    assert!(files() == original && host.virsh(&["dumpxml", UUID]) == original_xml);
    std::fs::rename(shared.with_extension("away"), &shared).unwrap();
    host.virsh(&["start", UUID]);
}

#[test]
fn an_adopted_disk_lacks_the_internal_snapshots_of_its_original() {
    let Some(rig) = Rig::start(Layout::default()) else { return };
    let host = rig.host(HOST_1);
    let [image, definition, copy] = ["old.qcow2", "old.xml", "copy.raw"].map(|name| rig.cluster.path(name));
    run("qemu-img", &["create", "-q", "-f", "qcow2", text(&image), "4M"]);
    let xml = format!(
        "<domain type='qemu'><name>old</name><memory unit='MiB'>32</memory><os><type>hvm</type></os><devices>
        <disk type='file'><driver type='qcow2'/><source file='{}'/><target dev='vda'/></disk></devices></domain>",
        text(&image)
    );
    std::fs::write(&definition, xml).unwrap();
    host.virsh(&["define", text(&definition)]);
    host.virsh(&["snapshot-create-as", "old", "earlier"]);
    run("qemu-io", &["-c", "write -P 7 64k 4k", text(&image)]);

    let notes = host.sdm.done(&["vm", "adopt", "old", "--domain", DOMAIN_1])["notes"].to_string();
    assert!(notes.contains("snapshot earlier") && notes.contains("--keep-nvram --keep-tpm"), "{notes}");
    // A merge refuses a volume with internal snapshots.
    host.sdm.done(&["snapshot", "create", "old-disk1", "s"]);
    host.sdm.done(&["snapshot", "delete", "old-disk1", "s", "--yes"]);
    host.sdm.done(&["disk", "export", "old-disk1", text(&copy), "--format", "raw"]);
    run("qemu-img", &["compare", "-f", "qcow2", "-F", "raw", text(&image), text(&copy)]);
}

#[test]
fn an_adoption_keeps_the_size_of_a_disk_and_refuses_firmware_that_it_cannot_store() {
    let Some(rig) = Rig::start(Layout::default()) else { return };
    let host = rig.host(HOST_1);
    let [image, definition] = ["old.raw", "old.xml"].map(|name| rig.cluster.path(name));
    std::fs::write(&image, vec![7; (1 << 20) + 512]).unwrap();
    let define = |loader: &str| {
        let xml = format!(
            "<domain type='qemu'><name>old</name><uuid>{UUID}</uuid><memory unit='MiB'>32</memory><os><type>hvm</type>{loader}</os>
            <features><acpi/></features><devices><disk type='file'><source file='{}'/><target dev='vda'/></disk></devices></domain>",
            text(&image)
        );
        std::fs::write(&definition, xml).unwrap();
        host.virsh(&["define", text(&definition)]);
    };
    let adopt = ["vm", "adopt", "old", "--domain", DOMAIN_1];
    define("<loader readonly='no' type='pflash'>/srv/own.fd</loader>");
    host.sdm.refused(&[&adopt[..], &["--dry-run"]].concat()).says(2, "BAD_VM_DEFINITION", &["/srv/own.fd"]);
    define("");
    host.sdm.done(&adopt);
    host.sdm.done(&["vm", "start", "old"]);
    let sizes = host.virsh(&["domblkinfo", "old", "vda"]);
    assert!(sizes.lines().any(|line| line.starts_with("Capacity") && line.ends_with(" 1049088")), "{sizes}");
}

#[test]
fn an_original_whose_copy_could_not_start_in_a_block_domain_is_not_blocked() {
    let Some(rig) = Rig::start(Layout::block()) else { return };
    let host = rig.host(HOST_1);
    let [image, definition] = ["old.raw", "old.xml"].map(|name| rig.cluster.path(name));
    std::fs::write(&image, vec![7; 1 << 20]).unwrap();
    let xml = format!(
        "<domain type='qemu'><name>old</name><memory unit='MiB'>32</memory><os><type>hvm</type></os><devices><disk type='file'>
        <driver error_policy='enospace'/><source file='{}'/><target dev='vda'/></disk></devices></domain>",
        text(&image)
    );
    std::fs::write(&definition, xml).unwrap();
    host.virsh(&["define", text(&definition)]);
    let adopt = ["vm", "adopt", "old", "--domain", DOMAIN_1];
    for line in [&[&adopt[..], &["--dry-run"]].concat()[..], &adopt] {
        assert!(host.sdm.refused(line).says(2, "BAD_VM_DEFINITION", &["vda"]).hint().contains("error_policy='stop'"));
    }
    host.virsh(&["start", "old"]);
}
